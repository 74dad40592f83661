"""What members learn of each other's troubles."""

from collections.abc import Awaitable, Callable, Mapping, Set
from typing import Any

import trio
import trio.testing

from aspenfs import errors
from aspenfs.cluster.members.reports import MemberReports
from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.network import LinkStates
from aspenfs.host.system import SystemClock
from aspenfs.limits import REPORT_PROBLEM_BYTES_MAX, REPORT_PROBLEMS_MAX, REPORT_S
from aspenfs.monitoring.problem import ClusterProblem
from tests.support.state_machine.subject import FakeClock

FULL = ClusterProblem("the disk is full", "free some space")


class Wires:
    """Requests between the nodes of a test, without a network. What travels is as msgpack gives it back."""

    def __init__(self, node: int, others: dict[int, Wires]) -> None:
        self.node, self.others = node, others
        self.handler: Callable[[Any, Any], Awaitable[Any]] | None = None
        self.heard: Mapping[int, str] = {}
        others[node] = self

    def handle(self, kind: str, handler: Callable[[Any, Any], Awaitable[Any]]) -> None:
        self.handler = handler

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        await trio.lowlevel.checkpoint()
        handler = self.others[to].handler
        if handler is None:
            raise errors.NotSupported("this node answers no requests of that kind")
        return frames.unpack(frames.pack(await handler(self.node, body)))

    def connected(self) -> Set[Any]:
        return self.others.keys() - {self.node}

    def reached_at(self) -> Mapping[int, str]:
        return {node: f"192.0.2.{node}:7420" for node in self.connected()}

    def link_states(self) -> LinkStates:
        return LinkStates(self.connected(), self.connected() & {3}, {4: 7})

    def add_relayed_addresses(self, reached_at: Mapping[int, str]) -> None:
        self.heard = reached_at


def test_every_member_learns_what_is_wrong_with_another_and_that_it_is_over() -> None:
    async def main() -> None:
        wires: dict[int, Wires] = {}
        troubles = [FULL]
        clock = FakeClock()
        clock.set_wall_ahead_ms(3_600_000)
        a = MemberReports(Wires(1, wires), FakeClock(), list, "1.1")
        MemberReports(Wires(2, wires), clock, lambda: troubles, "1.2")
        Wires(3, wires)  # of a release that does not know of reports
        await a.collect()
        assert {node: report.problems for node, report in a.latest.items()} == {2: (FULL,)}
        assert a.latest[2].ahead_ns == 3_600 * 10**9
        assert wires[1].heard == {1: "192.0.2.1:7420", 3: "192.0.2.3:7420"}
        assert a.latest[2].links == LinkStates({1, 3}, {3}, {4: 7})
        assert a.causes(1) == {2: FULL.cause}
        assert a.releases(1) == {1: "1.1", 2: "1.2"}
        troubles.clear()
        await a.collect()
        assert a.causes(1) == {}
        del wires[2]
        assert not a.latest, "it is not connected any more"

    trio.run(main)


def test_a_clock_that_was_read_before_this_one_jumped_is_not_noted() -> None:
    async def main() -> None:
        wires: dict[int, Wires] = {}
        clock = FakeClock()
        noted: list[int] = []

        def jump() -> list[ClusterProblem]:
            clock.set_wall_ahead_ms(3_600_000)
            return []

        a = MemberReports(Wires(1, wires), clock, list, note_clock=lambda _, ahead, __: noted.append(ahead))
        MemberReports(Wires(2, wires), FakeClock(), jump)
        await a.collect()
        assert noted == []
        await a.collect()
        assert noted == [-3_600 * 10**9]

    trio.run(main)


def test_a_report_is_bounded_and_nonsense_is_none() -> None:
    async def main() -> None:
        wires: dict[int, Wires] = {}
        a = MemberReports(Wires(1, wires), SystemClock(), list)
        MemberReports(Wires(2, wires), SystemClock(), lambda: [ClusterProblem("ü" * 10_000, "")] * 100)
        await a.collect()
        problems = a.latest[2].problems
        assert len(problems) == REPORT_PROBLEMS_MAX
        assert len(problems[0].cause.encode()) == REPORT_PROBLEM_BYTES_MAX

        whole: dict[str, Any] = {"time_ns": 1, "problems": (), "reached": ()}
        for nonsense in (None, {}, whole | {"time_ns": "x"}, whole | {"problems": ((),) * 99}):

            async def answer(sender: Any, body: Any, told: Any = nonsense) -> Any:
                return told

            third = Wires(3, wires)
            third.handler = answer
            await a.collect()
            assert 3 not in a.latest

    trio.run(main)


def test_a_report_that_is_old_counts_no_more() -> None:
    async def main() -> None:
        wires: dict[int, Wires] = {}
        a = MemberReports(Wires(1, wires), SystemClock(), list)
        MemberReports(Wires(2, wires), SystemClock(), lambda: [FULL])
        await a.collect()
        wires[2].handler = None
        await trio.sleep(REPORT_S)
        await a.collect()
        assert a.causes(1)
        await trio.sleep(10 * REPORT_S)
        assert not a.causes(1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
