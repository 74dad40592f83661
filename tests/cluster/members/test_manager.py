"""Removing nodes, asked anywhere, also the one that leads: real NodeStores, requests without sockets."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.cluster.members.manager import CHANGE, Act, Member, MemberManager, pack, unpack
from aspenfs.cluster.peers.admission import NewMember
from aspenfs.cluster.raft.types import NodeId
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.refusals import REMOVED
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import put
from tests.support.cluster.store_cluster import StoreCluster, leader_of, store_cluster
from tests.support.cluster.transfer_wire import Wire
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.waiting import DEADLINE_S, NEVER_S, until


class Line:
    """The requests of one node; who was removed is cut off before it gets the answer."""

    def __init__(self, node: int, wire: Wire, everybody: dict[int, MemberManager]) -> None:
        self._node, self._end, self._everybody = node, wire.end(node), everybody
        self.handle, self.connected = self._end.handle, self._end.connected

    def _check(self, to: int) -> None:
        row = self._everybody[to].table().get(self._node)
        if row is not None and row.state == "removed":
            raise errors.PeerUnreachable("it says why", REMOVED, self._node)

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        self._check(to)
        try:
            return await self._end.request(to, kind, body, timeout_s=timeout_s)
        finally:
            self._check(to)


@asynccontextmanager
async def cluster_with_members(
    directory: Path, lacking: Any = None, wire: Wire | None = None
) -> AsyncIterator[tuple[StoreCluster, dict[int, MemberManager]]]:
    async with store_cluster(directory) as cluster:
        wire, everybody = wire or Wire(), dict[int, MemberManager]()
        for node, store in cluster.stores.items():
            everybody[node] = members = MemberManager(
                store, store.consensus, Line(node, wire, everybody), lacking
            )
            wire.handlers[node, CHANGE] = members.answer  # type: ignore[assignment]  # NodeId is an int
            await members.introduce(f"n{node}", [f"192.0.2.{node}:7420"], b"", 1)
        for store in cluster.stores.values():
            await store.barrier()  # each has the rows of the others
        yield cluster, everybody


@pytest.mark.parametrize("who", ["leader", "follower"])
@pytest.mark.parametrize("asked", ["itself", "another"])
def test_node_is_removed_whoever_it_is_and_whoever_is_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, who: str, asked: str
) -> None:
    monkeypatch.setattr("aspenfs.cluster.members.manager.PROPOSAL_TIMEOUT_MS", 1000 * NEVER_S)

    async def main() -> None:
        async with cluster_with_members(tmp_path) as (cluster, everybody):
            leader = leader_of(cluster)
            leaving = leader if who == "leader" else next(node for node in everybody if node != leader)
            staying = [node for node in everybody if node != leaving]
            with trio.fail_after(DEADLINE_S):
                await everybody[leaving if asked == "itself" else staying[0]].change("remove", leaving)
            await until(lambda: all(everybody[node].table()[leaving].state == "removed" for node in staying))
            for node in staying:
                assert everybody[node].configuration.voters == tuple(staying)
                assert everybody[node].leader in staying

    trio.run(main)


def test_leader_is_removed_while_others_write(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster_with_members(tmp_path) as (cluster, everybody):
            leader = leader_of(cluster)
            staying = [node for node in everybody if node != leader]
            written = 0

            async def write() -> None:
                nonlocal written
                while True:
                    await cluster.stores[staying[1]].txn([], [put(b"k/%d" % written, b"v" * 5_000)])
                    written += 1

            async with trio.open_nursery() as nursery:
                nursery.start_soon(write)
                await until(lambda: written > 20)
                await everybody[staying[0]].change("remove", leader)
                so_far = written
                await until(lambda: written > so_far + 20)
                nursery.cancel_scope.cancel()
            await cluster.stores[staying[0]].barrier()
            assert everybody[staying[0]].table()[leader].state == "removed"

    trio.run(main)


def test_leader_that_nobody_can_succeed_stays(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster_with_members(tmp_path) as (cluster, everybody):
            leader = leader_of(cluster)
            for node in everybody:
                if node != leader:
                    await cluster.stop(node)
            with pytest.raises(errors.AspenError):
                await everybody[leader].change("remove", leader)
            assert everybody[leader].table()[leader].state == "member"
            assert leader in everybody[leader].configuration.voters

    trio.run(main)


class ThreeVoters:
    """Three voters by their parts: `leaving` is to go, and `other` is the follower that stays."""

    def __init__(self) -> None:
        self.wire = Wire()
        self.missing = {}  # the answer to `blob.lacks` of each node that is not complete
        self.queried = []

    async def lacking(self, node):
        self.queried.append(node)
        return self.missing.get(node, (0, True))

    def disconnect(self, node):
        del self.wire.handlers[node, CHANGE]

    def run(self, directory, test):
        async def main():
            async with cluster_with_members(directory, self.lacking, self.wire) as (cluster, everybody):
                self.leader = leader_of(cluster)
                self.leaving, self.other = everybody.keys() - {self.leader}
                self.members = everybody[self.leader]
                self.change = everybody[self.other].change
                await test(self)

        trio.run(main)


@pytest.mark.parametrize("act", ["demote", "remove"])
def test_a_voter_stays_while_another_lacks_files_and_force_waits_for_nobody(tmp_path, act):
    async def test(at):
        at.missing[at.other] = 7, True
        at.members.before_removal.append(at.lacking)
        with pytest.raises(errors.Busy, match=f"n{at.other} is still fetching 7 chunks.*--force"):
            await at.change(act, at.leaving)
        assert at.members.is_voter(at.leaving)
        at.queried.clear()
        await at.change(act, at.leaving, force=True)
        assert not at.members.is_voter(at.leaving)
        assert not at.queried

    ThreeVoters().run(tmp_path, test)


@pytest.mark.parametrize("act", ["demote", "remove"])
def test_an_unreachable_voter_goes_with_a_warning_while_another_lacks_files(tmp_path, act):
    async def test(at):
        at.missing[at.other] = 7, True
        at.disconnect(at.leaving)
        (warning,) = await at.change(act, at.leaving)
        assert f"7 chunks of files: keep the disk of n{at.leaving}" in warning
        assert not at.members.is_voter(at.leaving)

    ThreeVoters().run(tmp_path, test)


def test_a_doubt_about_another_voter_prevents_a_removal_but_no_demotion(tmp_path):
    async def test(at):
        at.missing[at.other] = 0, False
        with pytest.raises(errors.Busy, match="counting"):
            await at.change("remove", at.leaving)
        assert "counting" in (await at.change("demote", at.leaving))[0]

    ThreeVoters().run(tmp_path, test)


def test_a_learner_stays_only_while_no_voter_has_all_files(tmp_path):
    async def test(at):
        at.missing = dict.fromkeys([at.leader, at.other], (7, True))
        await at.change("demote", at.leaving, force=True)
        with pytest.raises(errors.Busy, match="fetching 7 chunks"):
            await at.change("remove", at.leaving)
        del at.missing[at.leader]
        assert await at.change("remove", at.leaving) == []

    ThreeVoters().run(tmp_path, test)


@pytest.mark.parametrize("act", ["demote", "remove"])
def test_force_does_not_take_away_a_voter_that_the_quorum_needs(tmp_path, act):
    async def test(at):
        at.disconnect(at.other)
        with pytest.raises(errors.PeerUnreachable, match=f"no quorum.*unreachable voters: n{at.other}"):
            await at.members.change(act, at.leaving, force=True)
        assert at.members.is_voter(at.leaving)

    ThreeVoters().run(tmp_path, test)


def test_a_row_is_stored_with_the_keys_of_the_first_release() -> None:
    row = {"node": 2, "name": "b", "addresses": ["b:1"], "state": "member", "born": b"log", "promote": True}
    member = Member(2, "b", ("b:1",), "member", log_id=b"log", promote=True)
    assert pack(member) == msgpack.packb({**row, "topology": 0, "level": member.level})
    assert unpack(msgpack.packb({**row, "of a later release": 1})) == member


def test_a_node_is_prepared_for_its_removal_while_it_is_a_member(tmp_path):
    async def main():
        async with store_cluster(tmp_path, 1) as cluster:
            store, seen = cluster.stores[1], []
            members = MemberManager(store, store.consensus)

            async def prepare(node):
                seen.append(node in members.configuration.members)

            members.before_removal.append(prepare)
            await members.introduce("first", [], b"", 1)
            await members.admit(NewMember(2, "second", (), b"", False, levels.KNOWN), [], [])
            await members.change("remove", 2)
            assert (seen, members.configuration.members) == ([True], {1})

    trio.run(main)


def test_changes_that_cannot_work_are_refused_with_their_cause(tmp_path: Path) -> None:
    async def lacking(node: int) -> tuple[int, bool]:
        return 7, True

    async def main() -> None:
        async with store_cluster(tmp_path, 1) as cluster:
            store = cluster.stores[1]
            members = MemberManager(store, store.consensus, lacking=lacking)
            await members.introduce("twin", [], b"", 1)
            newcomer = NewMember(2, "twin", (), b"", False, levels.KNOWN)
            await members.admit(newcomer, [], [])
            before = members.configuration, dict(members.table())
            for change, error, cause in (
                (["promote", 1], errors.InvalidArgument, "not a learner"),
                (["promote", 2], errors.Busy, "fetching 7 chunks"),
                (["demote", 2], errors.InvalidArgument, "not a voter"),
                (["demote", 1], errors.InvalidArgument, "only voter"),
                (["remove", 1], errors.InvalidArgument, "only voter"),
                (["lead", 2], errors.InvalidArgument, "only a voter can be the leader"),
                (["crown", 2], errors.InvalidArgument, "not a change"),
            ):
                with pytest.raises(error, match=cause):
                    await members.answer(NodeId(2), change)
            with pytest.raises(errors.Conflict):
                await members.admit(newcomer._replace(name="other"), [], [])
            with pytest.raises(errors.InvalidArgument, match="by its id"):
                members.find("twin")
            with pytest.raises(errors.NotFound):
                members.find("²")
            await members.change("lead", 1)
            assert (members.configuration, members.table()) == before

    trio.run(main)


@pytest.mark.parametrize("act", ["promote", "remove"])
def test_a_change_without_a_leader_fails(tmp_path: Path, act: Act) -> None:
    async def main() -> None:
        identity.write(tmp_path, identity.NodeIdentity(b"c" * 16, "demo", 2))
        store = NodeStore.open(tmp_path, FakeClock(), FakeEntropy(), background=False, segment_bytes=1 << 16)
        with closing(store), pytest.raises(errors.NoQuorum, match="no leader"):
            await MemberManager(store, store.consensus).change(act, 3)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
