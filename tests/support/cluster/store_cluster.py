"""Several real NodeStores in one loop, each with its own disk, over a network whose ways can be cut."""

import random
from collections.abc import AsyncIterator, Callable, Set
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import trio

from aspenfs.cluster.raft.configuration_changes import ChangeKind, ConfigurationChange, MemberChange
from aspenfs.cluster.raft.messages import Message
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.files.core.schema import SCHEMA
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.host.system import SystemClock, SystemEntropy
from tests.support.waiting import until


class Way:
    """How one node reaches the others."""

    def __init__(self, cluster: StoreCluster, node: int) -> None:
        self.cluster, self.node = cluster, node

    def send(self, to: int, message: Message) -> None:
        self.cluster.carry(self.node, to, message)

    def flush(self) -> None:
        pass

    def connected(self) -> Set[int]:
        return frozenset(self.cluster.stores) - {self.node}


class StoreCluster:
    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory, self.nursery = directory, nursery
        self.stores: dict[int, NodeStore] = {}
        self.scopes: dict[int, tuple[trio.CancelScope, trio.Event]] = {}
        self.cut: set[tuple[int, int]] = set()
        self.loss = 0.0  # share of messages lost
        self.entropy = SystemEntropy()
        self.lives = 0
        self._draw = random.Random(1)

    async def start(self, node: int, **options: Any) -> NodeStore:
        directory = self.directory / str(node)
        directory.mkdir(exist_ok=True)
        if identity.read(directory) is None:
            identity.write(directory, NodeIdentity(b"c" * 16, "demo", node))
        self.lives += 1
        store = NodeStore.open(
            directory,
            SystemClock(),
            self.entropy,
            incarnation=self.lives,
            segment_bytes=1 << 22,
            schema=SCHEMA,
            **options,
        )
        store.consensus.connect(Way(self, node))
        scope, ended = trio.CancelScope(), trio.Event()

        async def run(task_status: Any) -> None:
            try:
                with scope:
                    await store.run(task_status)
            finally:
                ended.set()

        await self.nursery.start(run)
        self.stores[node], self.scopes[node] = store, (scope, ended)
        return store

    async def stop(self, node: int) -> None:
        scope, ended = self.scopes.pop(node)
        store = self.stores.pop(node)
        scope.cancel()
        with trio.CancelScope(shield=True):
            await ended.wait()
            store.close()

    def carry(self, sender: int, to: int, message: Message) -> None:
        if (sender, to) in self.cut or self._draw.random() < self.loss:
            return
        trio.lowlevel.current_trio_token().run_sync_soon(self._arrive, sender, to, message)

    def _arrive(self, sender: int, to: int, message: Message) -> None:
        if to in self.stores:
            self.stores[to].consensus.receive(sender, [message])

    def isolate(self, node: int) -> None:
        for other in self.stores:
            self.cut |= {(node, other), (other, node)}

    def leader(self) -> NodeStore | None:
        led = [store for store in self.stores.values() if store.consensus.leading]
        return max(led, key=lambda store: store.consensus.term, default=None)

    async def change(self, kind: ChangeKind, node: int) -> None:
        """By the leader; until every node that runs has applied it."""

        def proposed() -> bool:
            leader = self.leader()
            if leader is None:
                return False
            try:
                leader.consensus.replica.change_configuration(
                    ConfigurationChange((MemberChange(kind, node),))
                )
            except Exception:
                leader.consensus.wake()
                return False
            leader.consensus.wake()
            return True

        await until(proposed)

    async def grow(self, count: int) -> None:
        """A cluster of `count` voters, ids from 1."""
        await self.start(1)
        for node in range(2, count + 1):
            await self.start(node)
            await self.change(ChangeKind.ADD_LEARNER, node)
            await self.change(ChangeKind.ADD_VOTER, node)
        everybody = tuple(range(1, count + 1))
        await until(
            lambda: all(store.consensus.configuration.voters == everybody for store in self.stores.values())
        )


@asynccontextmanager
async def grown[Grown: StoreCluster](
    make: Callable[[trio.Nursery], Grown], count: int
) -> AsyncIterator[Grown]:
    """The cluster that `make` gives, with `count` voters; all of it ends with the block."""
    async with trio.open_nursery() as nursery:
        cluster = make(nursery)
        await cluster.grow(count)
        try:
            yield cluster
        finally:
            for node in list(cluster.stores):
                await cluster.stop(node)
            nursery.cancel_scope.cancel()


def store_cluster(directory: Path, count: int = 3) -> AbstractAsyncContextManager[StoreCluster]:
    return grown(partial(StoreCluster, directory), count)


def leader_of(cluster: StoreCluster) -> int:
    leader = cluster.leader()
    assert leader is not None
    return leader.node_id
