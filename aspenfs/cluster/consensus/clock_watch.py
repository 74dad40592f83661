"""Samples the clocks of the other voters, to decide whether this node may use a lease when it leads.

Belongs here: the request, its answer, logging. Not here: judging the readings
(`cluster/raft/clock_rates.py`).

    clock.read   nil   ->   array of (number of the start, boot time in ns)

A node that is unreachable, or whose release lacks the request, yields no reading. Its clock is then assumed
to be within bounds, unless earlier readings showed otherwise.
"""

import logging
from collections.abc import Set
from typing import Any, Final, Protocol

import trio

from aspenfs import errors
from aspenfs.cluster.consensus.driver import Consensus
from aspenfs.cluster.raft.clock_rates import ClockRates, ClockReading
from aspenfs.cluster.raft.types import NodeId
from aspenfs.limits import CLOCK_CLEAN_S, CLOCK_DOUBT_PPM, CLOCK_READINGS, CLOCK_SAMPLE_S
from aspenfs.seams import PeerRequests

logger = logging.getLogger(__name__)

KIND: Final = "clock.read"
_ANSWER_S: Final = 2.0  # a longer round trip gives no useful bound within an hour
_NS_PER_S: Final = 1_000_000_000
_OWN: Final = 0  # no node's id: stands for the local clock


class HostClocks(Protocol):
    """The clocks of this host; `SystemClock` implements it."""

    def monotonic_ns(self) -> int:
        """Returns CLOCK_BOOTTIME, which counts suspend."""

    def awake_ns(self) -> int:
        """Returns CLOCK_MONOTONIC, which stands still while the machine sleeps."""


class ClockWatch:
    """Samples the other voters' clocks, and from its construction on disables leases while one is doubted."""

    def __init__(
        self,
        consensus: Consensus,
        requests: PeerRequests,
        clocks: HostClocks,
        incarnation: int,
        *,
        period_s: float = CLOCK_SAMPLE_S,
    ) -> None:
        """`incarnation`: greater with each start of this node."""
        self._consensus = consensus
        self._requests = requests
        self._incarnation = incarnation
        self._boot_ns = clocks.monotonic_ns
        self._period_s = period_s
        self.rates = ClockRates(clocks.monotonic_ns, clocks.awake_ns)
        self._logged: Set[int] = frozenset()  # nodes whose clocks were last logged as doubted
        consensus.replica.reads.guard_lease(self.rates.leases_allowed)
        requests.handle(KIND, self._answer)

    async def _answer(self, sender: NodeId, body: Any) -> tuple[int, int]:
        return self._incarnation, self._boot_ns()

    async def run(self) -> None:
        """Samples the clocks periodically, until cancelled."""
        while True:
            await self.sample_clocks()
            await trio.sleep(self._period_s)

    async def sample_clocks(self) -> None:
        """Samples all clocks once."""
        consensus = self._consensus
        configuration = consensus.configuration
        voters = {*configuration.voters, *configuration.outgoing} - {consensus.node_id}
        self.rates.check_own_clocks()
        self.rates.keep(voters)
        async with trio.open_nursery() as nursery:
            for node in sorted(voters & self._requests.connected()):
                nursery.start_soon(self._sample, NodeId(node))
        self._log_changes()

    async def _sample(self, node: NodeId) -> None:
        readings: list[ClockReading] = []
        incarnation = 0
        try:
            for _ in range(CLOCK_READINGS):
                sent_ns = self._boot_ns()
                answer = await self._requests.request(node, KIND, None, timeout_s=_ANSWER_S)
                received_ns = self._boot_ns()
                of_incarnation, peer_ns = _parse_answer(answer)
                if of_incarnation != incarnation:  # the first answer, or the peer has restarted
                    readings = []
                    incarnation = of_incarnation
                readings.append(ClockReading(sent_ns, peer_ns, received_ns))
        except errors.AspenError as error:
            logger.debug("node=%d does not report its clock: %s", node, error)
        if readings:
            self.rates.sampled(node, incarnation, readings)

    def _log_changes(self) -> None:
        """Logs each doubt that has begun or ended."""
        rates = self.rates
        doubts = rates.doubts
        for node in doubts.keys() - self._logged:
            rate = doubts[node]
            logger.warning(
                "node=%d clock drift is %+d to %+d ppm relative to this node (over %d s; the limit is %d): "
                "lease reads are disabled on this node until the drift has stayed within the limit for %d "
                "s; see aspen status",
                node,
                rate.low_ppm,
                rate.high_ppm,
                rate.over_ns // _NS_PER_S,
                CLOCK_DOUBT_PPM,
                CLOCK_CLEAN_S,
            )
        if rates.leap_ns and _OWN not in self._logged:
            logger.warning(
                "clock: this machine was suspended for %.3f s: lease reads are disabled on this node for %d "
                "s",
                rates.leap_ns / _NS_PER_S,
                CLOCK_CLEAN_S,
            )
        doubted = {*doubts, _OWN} if rates.leap_ns else set(doubts)
        for node in self._logged - doubted:
            logger.info("node=%d clock: doubted no more", node or self._consensus.node_id)
        self._logged = doubted


def _parse_answer(answer: Any) -> tuple[int, int]:
    """Returns the incarnation and boot time in an untrusted answer. Raises ProtocolError if it is
    malformed.
    """
    match answer:
        case (int(incarnation), int(boot_ns), *_) if 0 <= incarnation < 1 << 63 and 0 <= boot_ns < 1 << 63:
            return incarnation, boot_ns
    raise errors.ProtocolError(f"malformed clock reading: {str(answer)[:80]}")
