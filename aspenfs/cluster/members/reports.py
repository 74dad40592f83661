"""Polls the other members for their conditions, wall clocks, releases, peer addresses and links.

With these, `aspen status` on any node shows the problems of every member. Not here: finding this node's own
problems (`daemon/status/health_checks.py`), deciding which clock is wrong (`wall_clocks.py`).

    member.report   nil   ->   map {time_ns: wall clock, problems: array of (cause, advice),
                                    reached: array of (node id, HOST:PORT), release,
                                    links: array of (node id, state),
                                    conditions: array of `Condition`, failing, free_bytes}

A link's state is "connected", "hidden", or the seconds for which it is missed. `failing` has the names of the
failing checks of `monitoring/serving.py`, and `free_bytes` is the free space of the member's disk.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import trio

from aspenfs import errors
from aspenfs.cluster.members.reach import Reach
from aspenfs.cluster.peers.network import LinkStates
from aspenfs.cluster.raft.types import NodeId
from aspenfs.limits import (
    MEMBERS_MAX,
    RELEASE_CHARS_MAX,
    REPORT_PROBLEM_BYTES_MAX,
    REPORT_PROBLEMS_MAX,
    REPORT_S,
    WALL_CLOCKS_APART_S,
)
from aspenfs.monitoring.conditions import Condition
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.seams import Clock, PeerRequests

logger = logging.getLogger(__name__)

KIND: Final = "member.report"
_ANSWER_S: Final = 2.0  # a clock that was read longer ago tells nothing
_CONDITIONS_MAX: Final = 3 * REPORT_PROBLEMS_MAX
_SENT_FIELDS: Final = Condition._fields.index("node") + 1
_CONDITION_TYPES: Final = [*Condition.__annotations__.values()][:_SENT_FIELDS]
_KEPT_S: Final = 3 * (REPORT_S + _ANSWER_S)


class ReportTransport(PeerRequests, Protocol):
    """Requests to peers, and the exchange of addresses between members; `DeferredPeers` implements it."""

    def reached_at(self) -> Mapping[int, str]:
        """Returns the address at which each connected member answers."""

    def add_relayed_addresses(self, reached_at: Mapping[int, str]) -> None:
        """Records another member's `reached_at`, as addresses to try for members that are not connected."""

    def link_states(self) -> LinkStates: ...


class MemberReport(NamedTuple):
    problems: tuple[ClusterProblem, ...]
    ahead_ns: int  # how far its wall clock is ahead of this node's, to within about a second
    release: str = ""  # the version that it runs; empty if not reported
    links: LinkStates | None = None
    conditions: Sequence[Condition] = ()
    failing: Sequence[str] | None = None
    free_bytes: int | None = None


class MemberReports:
    """Collects the latest report of each connected member, and answers their requests for this node's."""

    def __init__(
        self,
        requests: ReportTransport,
        clock: Clock,
        own: Callable[[], Sequence[ClusterProblem]],
        release: str = "",
        conditions: Callable[[], Sequence[Condition]] = lambda: (),
        free_bytes: Callable[[], int | None] = lambda: None,
        note_clock: Callable[[int, int, int], None] = lambda node, ahead_ns, round_trip_ns: None,
    ) -> None:
        """`own()` returns this node's problems; `release` is the version that it runs."""
        self._note_clock = note_clock
        self._release = release
        self._conditions = conditions
        self._free_bytes = free_bytes
        self._requests = requests
        self._clock = clock
        self._own = own
        self._last: dict[int, tuple[float, MemberReport]] = {}  # by node: its last report, with the time
        self._failing: Callable[[], Sequence[str] | None] = lambda: None
        requests.handle(KIND, self._answer)

    def report_failing(self, failing: Callable[[], Sequence[str]]) -> None:
        """Adds the names of this node's failing checks to its reports."""
        self._failing = failing

    @property
    def latest(self) -> Mapping[int, MemberReport]:
        """The recent report of each connected member, by node id."""
        since = trio.current_time() - _KEPT_S
        connected = self._requests.connected()
        return {
            node: report
            for node, (at, report) in sorted(self._last.items())
            if at > since and node in connected
        }

    def causes(self, own: int) -> dict[int, str]:
        """Returns the worst problem of each member that has one. `own` is this node's id."""
        by_node = {own: self._own(), **{node: report.problems for node, report in self.latest.items()}}
        return {node: problems[0].cause for node, problems in by_node.items() if problems}

    def releases(self, own: int) -> dict[int, str]:
        """Returns the release of each member that has reported. `own` is this node's id."""
        return {own: self._release, **{node: report.release for node, report in self.latest.items()}}

    def free_bytes_of(self, nodes: Iterable[int]) -> list[int]:
        """Returns the free space that these members have last reported, also those that are absent now."""
        reports = (self._last[node][1] for node in nodes if node in self._last)
        return [report.free_bytes for report in reports if report.free_bytes is not None]

    def reach(self, own: int) -> Reach:
        """Returns which members reach each other. `own` is this node's id."""
        views = {node: report.links for node, report in self.latest.items() if report.links is not None}
        return Reach({own: self._requests.link_states(), **views})

    async def _answer(self, sender: NodeId, body: Any) -> dict[str, Any]:
        problems = [[*map(_bounded, problem)] for problem in self._own()[:REPORT_PROBLEMS_MAX]]
        conditions = []
        # If there are too many, those that name a node are sent first.
        for condition in sorted(self._conditions(), key=lambda other: not other.node)[:_CONDITIONS_MAX]:
            shortened = condition._replace(cause=_bounded(condition.cause), advice=_bounded(condition.advice))
            conditions.append(list(shortened[:_SENT_FIELDS]))
        reached = list(self._requests.reached_at().items())
        connected, hidden, missed_s = self._requests.link_states()
        links = {**dict.fromkeys(connected, "connected"), **dict.fromkeys(hidden, "hidden"), **missed_s}
        return {
            "time_ns": self._clock.time_ns(),
            "problems": problems,
            "conditions": conditions,
            "reached": reached,
            "release": self._release,
            "failing": self._failing(),
            "free_bytes": self._free_bytes(),
            "links": list(links.items()),
        }

    async def run(self) -> None:
        """Collects the reports every REPORT_S, until cancelled."""
        while True:
            await self.collect()
            await trio.sleep(REPORT_S)

    async def collect(self) -> None:
        """Requests a report from every connected member, once."""
        async with trio.open_nursery() as nursery:
            for node in sorted(self._requests.connected()):
                nursery.start_soon(self._ask, NodeId(node))

    async def _ask(self, node: NodeId) -> None:
        sent_ns = self._clock.monotonic_ns()  # the wall clock may jump meanwhile
        sent_wall_ns = self._clock.time_ns()
        try:
            answer = await self._requests.request(node, KIND, None, timeout_s=_ANSWER_S)
            time_ns, problems, reached, release = _parse_report(answer)
        except errors.AspenError as error:
            logger.debug("node=%d does not report: %s", node, error)
            return
        # The member has read its clock at about the middle of the round trip.
        round_trip_ns = self._clock.monotonic_ns() - sent_ns
        wall_ns = self._clock.time_ns()
        ahead_ns = time_ns + round_trip_ns // 2 - wall_ns
        # A clock that was read before this one jumped may since have been set right, so it confirms nothing.
        has_jumped = abs(wall_ns - sent_wall_ns - round_trip_ns) > WALL_CLOCKS_APART_S * 10**9
        if not has_jumped:
            self._note_clock(node, ahead_ns, round_trip_ns)
        self._requests.add_relayed_addresses(reached)
        self._last[node] = (
            trio.current_time(),
            MemberReport(
                problems,
                ahead_ns,
                release,
                _parse_links(answer),
                failing=_parse_failing(answer),
                conditions=_parse_conditions(answer),
                free_bytes=_parse_free_bytes(answer),
            ),
        )


def _parse_report(report: Any) -> tuple[int, tuple[ClusterProblem, ...], dict[int, str], str]:
    """Returns (wall clock, problems, addresses, release) from an untrusted report. Raises ProtocolError."""
    match report:
        case {"time_ns": int(time_ns), "problems": tuple(problems), "reached": tuple(reached)}:
            if len(problems) <= REPORT_PROBLEMS_MAX and len(reached) <= MEMBERS_MAX:
                parsed = [ClusterProblem(*pair) for pair in problems if _is_pair(pair, str)]
                release = str(report.get("release", ""))[:RELEASE_CHARS_MAX]
                return time_ns, tuple(parsed), dict(pair for pair in reached if _is_pair(pair, int)), release
    raise errors.ProtocolError(f"malformed member report: {str(report)[:80]}")


def _bounded(text: str) -> str:
    return text.encode(errors="replace")[:REPORT_PROBLEM_BYTES_MAX].decode(errors="ignore")


def _parse_conditions(report: Mapping[str, Any]) -> list[Condition]:
    """Returns the well-formed conditions of a report. A later release may append fields to each."""
    if type(rows := report.get("conditions")) is not tuple:
        return []
    known = (row[: len(_CONDITION_TYPES)] for row in rows[:_CONDITIONS_MAX] if type(row) is tuple)
    return [Condition(*row) for row in known if [*map(type, row)] == _CONDITION_TYPES]


def _parse_links(report: Mapping[str, Any]) -> LinkStates | None:
    links = report.get("links")
    if type(links) is not tuple:
        return None
    states = dict(pair for pair in links if _is_pair(pair, int))
    hidden = {node for node, state in states.items() if state == "hidden"}
    return LinkStates(states.keys(), hidden, dict(pair for pair in links if _is_pair(pair, int, int)))


def _parse_failing(report: Mapping[str, Any]) -> list[str] | None:
    names = report.get("failing")
    return [*map(str, names)] if type(names) is tuple else None


def _parse_free_bytes(report: Mapping[str, Any]) -> int | None:
    free_bytes = report.get("free_bytes")
    return free_bytes if type(free_bytes) is int else None


def _is_pair(value: Any, first: type, second: type = str) -> bool:
    return type(value) is tuple and len(value) == 2 and type(value[0]) is first and type(value[1]) is second
