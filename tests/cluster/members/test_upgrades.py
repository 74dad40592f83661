"""The feature level of several nodes: it rises when all know it, and not before, whoever comes meanwhile."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.members import manager as rows
from aspenfs.cluster.members import upgrades
from aspenfs.cluster.members.manager import MemberManager
from aspenfs.cluster.members.upgrades import LevelUpgrader
from aspenfs.cluster.peers.admission import NewMember
from aspenfs.cluster.raft.configuration_changes import ChangeKind
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import put
from tests.support.cluster.store_cluster import StoreCluster, leader_of, store_cluster
from tests.support.waiting import trio_pause, until

OLD, NEW = levels.FIRST, levels.KNOWN


class Nodes:
    """A cluster of three, each with its own idea of who belongs to it; `greeted`: what processes name."""

    def __init__(self, cluster: StoreCluster, nursery: trio.Nursery) -> None:
        self.cluster, self.nursery = cluster, nursery
        self.members: dict[int, MemberManager] = {}
        self.greeted: dict[int, int] = {}

    async def add(self, node: int) -> None:
        store = self.cluster.stores[node]
        self.members[node] = members = MemberManager(store, store.consensus)
        await members.introduce(f"n{node}", [f"192.0.2.{node}:7420"], b"", 1)
        self.nursery.start_soon(LevelUpgrader(store, members, self.greeted.get).run)

    async def write_level(self, node: int, level: int) -> None:
        """As a node of another release, or a leader of release 0.1.0, leaves the row."""
        await self.cluster.stores[1].barrier()
        row = rows.pack(self.members[1].table()[node]._replace(level=level))
        await self.cluster.stores[1].txn([], [put(rows.key_of(node), row)])

    def levels(self) -> set[int]:
        return {store.level for store in self.cluster.stores.values()}


@asynccontextmanager
async def nodes(directory: Path) -> AsyncIterator[Nodes]:
    async with store_cluster(directory) as cluster, trio.open_nursery() as nursery:
        found = Nodes(cluster, nursery)
        yield found
        nursery.cancel_scope.cancel()


def test_level_rises_when_the_last_member_knows_it(tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(tmp_path) as found:
            found.greeted[3] = OLD  # its row may be that of a newer release, which it ran before
            for node in (1, 2, 3):
                await found.add(node)
            for store in found.cluster.stores.values():
                with pytest.raises(errors.UpgradeNeeded, match=r"install this release of aspenfs on n3$"):
                    await store.require_level(NEW)
            leader = found.cluster.stores[leader_of(found.cluster)]
            assert not leader.consensus.raise_level(lambda node: found.greeted.get(node, NEW))
            assert found.levels() == {OLD}
            found.greeted[3] = NEW
            for store in found.cluster.stores.values():
                await store.require_level(NEW)
            assert found.levels() == {NEW}

    trio.run(main)


def test_a_node_without_a_row_has_nothing_to_upgrade(tmp_path: Path) -> None:
    store = NodeStore.open(tmp_path, SystemClock(), SystemEntropy())
    assert LevelUpgrader(store, MemberManager(store, store.consensus), lambda node: None).outdated() == []
    store.close()


@asynccontextmanager
async def only_member(directory: Path) -> AsyncIterator[tuple[NodeStore, trio.Nursery]]:
    """A node whose other member, of an old release, was removed. Its upgrader looks often."""
    with patch.object(upgrades, "_LOOK_S", 0.001):
        async with store_cluster(directory, 2) as cluster, trio.open_nursery() as nursery:
            store = cluster.stores[1]
            members = MemberManager(store, store.consensus)
            nursery.start_soon(LevelUpgrader(store, members, {2: OLD}.get).run)
            await members.remove(2)
            await until(lambda: store.alone)
            yield store, nursery
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def waiting_for_disk(store: NodeStore) -> AsyncIterator[None]:
    """Keeps a proposal in flight, as one may be when the last other member is removed."""
    with patch.object(store.consensus, "write", side_effect=errors.NoSpace("the disk is full")):
        store.consensus.submit(*store.engine.txn_command([], [put(b"k/a", b"")], ()), None, lambda _: None)
        await until(lambda: not store.alone)
        yield
        await trio_pause(0.05)
    await until(lambda: store.alone)


def test_the_only_member_keeps_its_level_while_an_entry_waits(tmp_path: Path) -> None:
    async def main() -> None:
        async with only_member(tmp_path) as (store, _):
            async with waiting_for_disk(store):
                pass
            assert store.level == OLD

    trio.run(main)


def test_the_only_member_gets_just_the_level_that_it_requires_while_an_entry_waits(tmp_path: Path) -> None:
    async def main() -> None:
        async with only_member(tmp_path) as (store, nursery):
            async with waiting_for_disk(store):
                nursery.start_soon(store.require_level, OLD + 1)
            await until(lambda: store.level > OLD)
            assert store.level == OLD + 1

    trio.run(main)


def test_a_member_that_is_down_counts(tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(tmp_path) as found:
            found.greeted[3] = OLD
            for node in (1, 2, 3):
                await found.add(node)
            await found.cluster.stop(3)
            await found.write_level(3, OLD)  # as its release has left it
            del found.greeted[3]  # the others were started again since
            with pytest.raises(errors.UpgradeNeeded, match=r"on n3$"):
                await found.cluster.stores[1].require_level(NEW)
            await found.write_level(3, NEW)
            await found.cluster.stores[1].require_level(NEW)

    trio.run(main)


def test_a_row_that_lost_its_level_gets_it_again(tmp_path: Path) -> None:
    """A leader of release 0.1.0 drops the field when it changes the row."""

    async def main() -> None:
        async with nodes(tmp_path) as found:
            found.greeted[3] = OLD
            for node in (1, 2, 3):
                await found.add(node)
            await found.write_level(2, OLD)
            await until(lambda: found.members[1].table()[2].level == NEW)

    trio.run(main)


def test_who_does_not_know_the_level_is_not_let_in_though_its_ticket_was_used(tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(tmp_path) as found:
            for node in (1, 2, 3):
                await found.add(node)
            await until(lambda: found.levels() == {NEW})
            leader = found.members[leader_of(found.cluster)]
            newcomer = NewMember(4, "n4", ("192.0.2.4:7420",), b"", False, OLD)
            with pytest.raises(errors.PeerRefused, match="n4 runs a release"):
                await leader.admit(newcomer, [], [])
            assert leader.configuration.members == {1, 2, 3}
            await found.cluster.start(4)
            await leader.readmit(4, NEW)  # it was upgraded, and asks again
            assert leader.configuration.learners == (4,)
            await until(lambda: found.cluster.stores[4].level == NEW)

    trio.run(main)


def test_a_learner_counts(tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(tmp_path) as found:
            await found.cluster.change(ChangeKind.ADD_LEARNER, 3)
            leader = found.cluster.stores[leader_of(found.cluster)]
            await until(lambda: leader.consensus.configuration.learners == (3,))
            assert not leader.consensus.raise_level({1: NEW, 2: NEW, 3: OLD}.__getitem__)
            assert leader.consensus.raise_level({1: NEW, 2: NEW, 3: NEW}.__getitem__)
            leader.consensus.wake()
            await until(lambda: found.levels() == {NEW})

    trio.run(main)
