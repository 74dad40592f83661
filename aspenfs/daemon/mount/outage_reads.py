"""Decides when a mount with `outage_reads=DURATION` answers reads from this node's copy.

One task keeps passing barriers. An outage begins when one of them gets no answer, and ends when one passes.
The duration counts from the start of the last barrier that passed, so it bounds the age of the copy. That
time is in the ledger, and a successor goes on with it.

Only `Coherence` asks this module. The store's own barrier never passes without a majority.
"""

import logging
from collections.abc import Awaitable, Callable, Set
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.cluster.members.overview import quorum
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.formats.display import utc
from aspenfs.monitoring import conditions
from aspenfs.seams import Clock
from aspenfs.vfs.ledger import Tables

log = logging.getLogger(__name__)

OUTAGE_TABLE: Final = "outage reads"  # of the ledger
_BARRIER_S: Final = 0.5  # between two barriers; more frequent ones would take a read lease
_POLL_S: Final = 0.1
# Polls without an answer that make an outage. They are counted, since a stall of this process is no outage.
_SILENT_POLLS: Final = 30  # an election takes less
_DISCONNECTED_POLLS: Final = 5  # without a leader, and without connections to enough voters to elect one


class OutageReads:
    """Implements `coherence.Outage`. `connected` returns the nodes to which this one has a connection."""

    def __init__(
        self,
        duration_s: float,
        store: NodeStore,
        clock: Clock,
        table: Tables,
        connected: Callable[[], Set[int]],
        is_removed: Callable[[], bool],
    ) -> None:
        self._duration_ns = int(duration_s * 10**9)
        self._store = store
        self._clock = clock
        self._connected = connected
        self._is_removed = is_removed
        # "current at" is the start of the last barrier that passed. In an outage, "revision" is the copy's.
        self._facts: dict[str, int] = table(OUTAGE_TABLE)
        self._polls = 0
        self._silent_leader = 0  # a leader whose heartbeats arrive, but which answers no barrier
        self._waiting: set[trio.CancelScope] = set()

    @property
    def has_begun(self) -> bool:
        return "revision" in self._facts

    @property
    def serves_copy(self) -> bool:
        """Whether reads may skip the barrier now, and use this node's copy."""
        store = self._store
        return (
            self.has_begun
            and self._left_ns() > 0
            and store.consensus.leader in (0, self._silent_leader)
            and store.health.is_sound
        )

    def _left_ns(self) -> int:
        """Returns how much longer the copy may be served."""
        if "current at" not in self._facts:
            return 0
        return max(0, self._facts["current at"] + self._duration_ns - self._clock.monotonic_ns())

    async def wait(self, barrier: Awaitable[object]) -> None:
        """Awaits `barrier`, but returns early once an outage lets reads use the copy."""
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            try:
                await barrier
            finally:
                self._waiting.remove(scope)

    def follow_crash(self) -> None:
        """After a crash, forbids reads from the copy unless it is as new as the one that was being served.

        An older copy could undo what the crashed daemon had shown, such as a revocation.
        """
        if not self.has_begun or self._store.revision < self._facts["revision"]:
            self._facts.pop("current at", None)

    async def run(self) -> None:
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                await self._pass_barrier()
                nursery.cancel_scope.cancel()
            await trio.sleep(_BARRIER_S)

    async def _pass_barrier(self) -> None:
        while True:
            started_ns = self._clock.monotonic_ns()
            with suppress(errors.AspenError):
                await self._store.barrier()
                break
            await trio.sleep(_POLL_S)
        self._facts["current at"] = started_ns
        self._polls = 0
        if self._facts.pop("revision", None) is not None:
            log.info("the quorum is back, and reads are current again")

    async def _watch(self) -> None:
        """Runs while a barrier waits, and lets the waiting reads go on once that is an outage."""
        consensus = self._store.consensus
        leader = consensus.leader
        while True:
            await trio.sleep(_POLL_S)
            with suppress(errors.Corrupt, errors.Diverged):  # such a state serves no reads
                if self._is_removed():
                    self._facts.pop("current at", None)
            previous, leader = leader, consensus.leader
            self._polls += 1
            if leader and (leader != previous or consensus.replica.reads.is_catching_up):
                self._polls = self._silent_leader = 0  # there is a majority
            elif self._polls >= (_SILENT_POLLS if leader or self._can_elect() else _DISCONNECTED_POLLS):
                if not self.has_begun:
                    log.info("no quorum: reads come from the copy for %d s", self._left_ns() // 10**9)
                self._facts["revision"] = self._store.revision
                self._silent_leader = leader
            if self.serves_copy:
                for scope in self._waiting:
                    scope.cancel()

    def _can_elect(self) -> bool:
        return quorum(self._store.consensus.configuration, {self._store.node_id, *self._connected()}).held

    # --- status ---

    def figures(self) -> dict[str, int]:
        left_s = self._left_ns() // 10**9
        return {"outage_reads_active": int(self.serves_copy), "outage_reads_left_seconds": left_s}

    def warnings(self) -> list[conditions.Finding]:
        """Returns a cause and advice during an outage."""
        if self.serves_copy:
            end = utc(self._clock.time_ns() + self._left_ns())
            cause = f"outage_reads: without a quorum, the mount reads from this node's copy until {end}"
            return [
                conditions.OUTAGE_READS(
                    cause, "restore the quorum; changes and revocations do not reach this host"
                )
            ]
        if not self.has_begun or self._left_ns():
            return []
        if "current at" in self._facts:
            advice = "restore the quorum, or allow more time: aspen restart -o outage_reads=DURATION"
            return [conditions.OUTAGE_READS("outage_reads: the duration has expired, so reads fail", advice)]
        cause = "outage_reads: no quorum has confirmed this node's copy, so reads fail"
        return [
            conditions.OUTAGE_READS(
                cause, "restore the quorum, or mount with -o consistency=stale,outage_reads="
            )
        ]
