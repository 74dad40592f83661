"""What is told of changes from one look at the cluster to the next."""

from typing import Any

import trio
import trio.testing

from aspenfs.daemon.status.recent_events import RecentEvents
from aspenfs.features.events.core.cluster_events import ObservedCluster, ObservedMember
from aspenfs.limits import EVENTS_MAX


class Cluster:
    """A status that changes."""

    def __init__(self) -> None:
        self.status: dict[str, Any] = {"leader": "a", "term": 1, "problems": [], "members": []}
        self.status["feature_level"] = 1
        self.member("a", "leader", "here")
        self.member("b", "voter", "connected")
        self.events = RecentEvents(self.view, lambda: self.status, lambda: 7)
        self.told()

    def member(self, name: str, role: str, state: str, node: int = 0) -> None:
        node = node or ord(name)
        others = [one for one in self.status["members"] if one["id"] != node]
        self.status["members"] = [*others, {"id": node, "name": name, "role": role, "state": state}]
        self.status["members"][-1]["addresses"] = []

    def view(self):
        members = {
            row["id"]: ObservedMember(
                row["name"], row["role"].replace("leader", "voter"), row["state"] != "unreachable"
            )
            for row in self.status["members"]
            if row["role"] != "none"
        }
        return ObservedCluster(ord(self.status["leader"] or "\0"), self.status["term"], members)

    def told(self) -> list[str]:
        self.events.kept.clear()
        self.events.note_changes()
        return [event.text for event in self.events.kept]


def test_nothing_is_told_of_a_cluster_that_stays_as_it_is() -> None:
    cluster = Cluster()
    assert cluster.told() == []


def test_another_leader_is_told_once_and_not_as_a_change_of_roles() -> None:
    cluster = Cluster()
    cluster.status |= {"leader": None, "term": 2}
    assert cluster.told() == ["no leader, term 2"]
    cluster.status |= {"leader": "b", "term": 3}
    cluster.member("a", "voter", "here")
    cluster.member("b", "leader", "connected")
    assert cluster.told() == ["b leads, term 3"]
    assert cluster.told() == []


def test_a_feature_level_that_has_risen_is_told_of() -> None:
    cluster = Cluster()
    cluster.status["feature_level"] = 2
    assert cluster.told() == ["feature level 2 is in force"]


def test_members_that_come_change_and_go_are_told_of() -> None:
    cluster = Cluster()
    cluster.member("c", "learner", "connected")
    assert cluster.told() == ["c joined as a learner"]
    cluster.member("c", "voter", "connected")
    assert cluster.told() == ["c is a voter now"]
    cluster.member("b", "voter", "unreachable")
    cluster.status["problems"] = [{"cause": "1 of 3 voters unreachable: b"}]
    assert cluster.told() == ["b: unreachable", "problem: 1 of 3 voters unreachable: b"]
    cluster.member("b", "none", "removed")
    cluster.status["problems"] = []
    assert cluster.told() == ["b is no member any more", "over: 1 of 3 voters unreachable: b"]


def test_members_of_one_name_are_told_apart() -> None:
    cluster = Cluster()
    cluster.member("b", "learner", "connected", 7)
    assert cluster.told() == ["b (7) joined as a learner"]
    cluster.member("b", "learner", "unreachable", 7)
    assert cluster.told() == ["b (7): unreachable"]
    cluster.member("b", "none", "removed", 7)
    assert cluster.told() == ["b (7) is no member any more"]
    cluster.member("b", "voter", "unreachable")
    assert cluster.told() == ["b: unreachable"]
    cluster.member("b", "voter", "connected")
    assert cluster.told() == ["b: connected"]


def test_the_older_half_makes_room_at_once() -> None:
    cluster = Cluster()
    sizes = []
    for term in range(2, EVENTS_MAX + 10):
        cluster.status["term"] = term
        cluster.events.note_changes()
        sizes.append(len(cluster.events.kept))
    assert sizes == [*range(1, EVENTS_MAX + 1), *range(EVENTS_MAX // 2 + 1, EVENTS_MAX // 2 + 9)]
    assert cluster.events.kept[-1].text == f"a leads, term {term}"


def test_a_node_that_was_alone_joins_when_it_gets_an_address():
    cluster = Cluster()
    cluster.status["members"][0]["addresses"] = ["192.0.2.1:7000"]
    assert cluster.told() == ["a joined as a voter"]
    assert cluster.told() == []


def test_a_problem_of_half_a_second_is_recorded_without_a_reader() -> None:
    cluster = Cluster()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.events.run)
            for problems in ([], [{"cause": "full"}], []):
                cluster.status["problems"] = problems
                await trio.sleep(0.51)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [event.text for event in cluster.events.kept] == ["problem: full", "over: full"]
