"""What the other members report: what is wrong there, what their wall clocks say, where they reach others.

So every node's `aspen status` names a member in trouble, and not only that member's own. Belongs here:
asking, answering, and the last answers. Not here: what is wrong with this node (`daemon/troubles.py`), and
which clock is the wrong one (`wall_clocks.py`).

    member.report   nil   ->   map {time_ns: wall clock, problems: array of (cause, advice),
                                    reached: array of (node id, HOST:PORT), release}

A node of release 0.1.0 does not know the kind: nothing is known of it then.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import trio

from aspenfs import errors
from aspenfs.cluster.types import NodeId
from aspenfs.limits import (
    MEMBERS_MAX,
    RELEASE_CHARS_MAX,
    REPORT_PROBLEM_BYTES_MAX,
    REPORT_PROBLEMS_MAX,
    REPORT_S,
)
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.seams import Clock, PeerRequests

logger = logging.getLogger(__name__)

KIND: Final = "member.report"
_ANSWER_S: Final = 2.0  # a clock that was read longer ago tells nothing
_KEPT_S: Final = 3 * (REPORT_S + _ANSWER_S)


class Peers(PeerRequests, Protocol):
    """Requests, and the exchange of addresses between members; `peering.LatePeers` fits."""

    def reached_at(self) -> Mapping[int, str]:
        """The address at which each connected member answers."""

    def hear_of(self, reached_at: Mapping[int, str]) -> None:
        """The same of another member: who is not connected here may be found there."""


class Report(NamedTuple):
    problems: tuple[Problem, ...]
    ahead_ns: int  # its wall clock, of this node's; within a second or so
    release: str = ""  # that it runs; empty if it does not say


class Reports:
    """`run` as long as the node runs."""

    def __init__(self, requests: Peers, clock: Clock, own: Callable[[], Sequence[Problem]],
                 release: str = "") -> None:  # fmt: skip
        """`own`: what is wrong with this node. `release`: that it runs."""
        self._release = release
        self._requests, self._clock, self._own = requests, clock, own
        self._last: dict[int, tuple[float, Report]] = {}  # and when it came
        requests.handle(KIND, self._answer)

    @property
    def latest(self) -> Mapping[int, Report]:
        """By node; only of those that are connected."""
        since, connected = trio.current_time() - _KEPT_S, self._requests.connected()
        return {node: report for node, (at, report) in sorted(self._last.items())
                if at > since and node in connected}  # fmt: skip

    def causes(self, own: int) -> dict[int, str]:
        """The worst that is wrong with each member in trouble; this node is `own`."""
        found = {own: self._own(), **{node: report.problems for node, report in self.latest.items()}}
        return {node: problems[0].cause for node, problems in found.items() if problems}

    def releases(self, own: int) -> dict[int, str]:
        """That of each member that reports it; this node is `own`."""
        return {own: self._release, **{node: report.release for node, report in self.latest.items()}}

    async def _answer(self, sender: NodeId, body: Any) -> dict[str, Any]:
        problems = [[text.encode()[:REPORT_PROBLEM_BYTES_MAX].decode(errors="ignore") for text in problem]
                    for problem in self._own()[:REPORT_PROBLEMS_MAX]]  # fmt: skip
        reached = list(self._requests.reached_at().items())
        return {"time_ns": self._clock.time_ns(), "problems": problems, "reached": reached,
                "release": self._release}  # fmt: skip

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await self.collect()
            await trio.sleep(REPORT_S)

    async def collect(self) -> None:
        """Asks all who are connected, once."""
        async with trio.open_nursery() as nursery:
            for node in sorted(self._requests.connected()):
                nursery.start_soon(self._ask, NodeId(node))

    async def _ask(self, node: NodeId) -> None:
        sent_ns = self._clock.time_ns()
        try:
            told = await self._requests.request(node, KIND, None, timeout_s=_ANSWER_S)
            time_ns, problems, reached, release = _checked(told)
        except errors.AspenError as error:
            logger.debug("node=%d does not report: %s", node, error)
            return
        ahead_ns = time_ns - (sent_ns + self._clock.time_ns()) // 2
        self._requests.hear_of(reached)
        self._last[node] = trio.current_time(), Report(problems, ahead_ns, release)


def _checked(told: Any) -> tuple[int, tuple[Problem, ...], dict[int, str], str]:
    """ProtocolError."""
    match told:
        case {"time_ns": int(time_ns), "problems": tuple(problems), "reached": tuple(reached)}:
            if len(problems) <= REPORT_PROBLEMS_MAX and len(reached) <= MEMBERS_MAX:
                found = [Problem(*pair) for pair in problems if _is_pair(pair, str)]
                release = str(told.get("release", ""))[:RELEASE_CHARS_MAX]
                return time_ns, tuple(found), dict(pair for pair in reached if _is_pair(pair, int)), release
    raise errors.ProtocolError(f"not the report of a member: {str(told)[:80]}")


def _is_pair(value: Any, first: type) -> bool:
    return type(value) is tuple and len(value) == 2 and type(value[0]) is first and type(value[1]) is str
