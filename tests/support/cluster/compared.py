"""Real NodeStores in one loop that compare their states and get well, over requests that can be cut."""

from collections.abc import Callable, Sequence, Set
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, NamedTuple

import trio
import trio.testing

from aspenfs.cluster.members.manager import MemberManager
from aspenfs.cluster.state.checksums import TAIL
from aspenfs.cluster.store.checkpoints import Checkpoints
from aspenfs.cluster.store.divergence import DigestComparison, DivergenceDetector
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.cluster.store.state_fetcher import StateFetcher
from aspenfs.cluster.transfer.server import StateTransferServer
from aspenfs.errors import PeerUnreachable
from aspenfs.host.system import SystemClock
from aspenfs.state_machine import levels, records
from aspenfs.state_machine.types import Record
from tests.support.cluster.store_cluster import StoreCluster, grown
from tests.support.cluster.transfer_wire import End, Wire
from tests.support.state_machine.subject import FakeEntropy
from tests.support.waiting import until

PLENTY = 1 << 40
NEVER_S = 1_000.0


class _Line(End):
    """The requests of one node."""

    def __init__(self, cluster: ComparedCluster, node: int) -> None:
        super().__init__(cluster.wire, node)
        self._cluster = cluster

    def connected(self) -> Set[int]:
        return frozenset(self._cluster.stores) - {self._node}

    async def request(self, to: Any, kind: str, body: Any, *, timeout_s: float) -> Any:
        if to not in self._cluster.stores or self._cluster.refused(self._node, to, kind):
            await trio.lowlevel.checkpoint()
            raise PeerUnreachable(f"node {to} is cut off")
        return await super().request(to, kind, body, timeout_s=timeout_s)


class Parts(NamedTuple):
    checkpoints: Checkpoints
    divergence: DivergenceDetector
    transfers: StateTransferServer
    scope: trio.CancelScope


class ComparedCluster(StoreCluster):
    def __init__(self, directory: Path, nursery: trio.Nursery, period_s: float) -> None:
        super().__init__(directory, nursery)
        self.wire, self.period_s = Wire(), period_s
        self.parts: dict[int, Parts] = {}
        # Whether a request (from, to, kind) gets lost.
        self.refused: Callable[[int, int, str], bool] = lambda sender, to, kind: False

    async def start(self, node: int, **options: Any) -> NodeStore:
        store = await super().start(node, **options)
        for key in [key for key in self.wire.handlers if key[0] == node]:
            del self.wire.handlers[key]
        line, scope = _Line(self, node), trio.CancelScope()
        transfers = StateTransferServer(
            store.state, FakeEntropy(), lambda: PLENTY, lambda: store.quarantine and store.quarantine.error()
        )
        transfers.register(line)
        store.suspended.append(transfers.expire)
        checkpoints = Checkpoints(store.state, store.pipeline.applier, lambda: PLENTY)
        divergence = DivergenceDetector(
            store,
            checkpoints,
            line,
            SystemClock(),
            MemberManager(store, store.consensus).step_down,
            period_s=self.period_s,
            again_s=min(self.period_s, 0.2),
        )
        catching_up = StateFetcher(store, line, store.directory)

        async def run() -> None:
            with scope:
                async with trio.open_nursery() as nursery:
                    for part in (checkpoints, divergence, transfers, catching_up):
                        nursery.start_soon(part.run)

        self.nursery.start_soon(run)
        self.parts[node] = Parts(checkpoints, divergence, transfers, scope)
        return store

    async def stop(self, node: int) -> None:
        self.parts.pop(node).scope.cancel()
        await super().stop(node)

    def hold_states_back(self) -> None:
        """Nobody gets another node's state for now."""
        self.refused = lambda sender, to, kind: kind.startswith("snapshot.")

    async def compare(self, node: int = 1) -> DigestComparison:
        async def waits(index: int) -> None: ...

        with trio.fail_after(30):
            return await self.parts[node].divergence.compare(waits)

    async def settled(self) -> None:
        """All have evaluated and applied the same; verdicts may go into the log meanwhile."""
        stores = list(self.stores.values())
        await evaluated_by_all(stores)
        for store in stores:
            await store.committed(store.revision)
            await store.applied(store.revision)
        await evaluated_by_all(stores)

    async def settled_but(self, node: int) -> None:
        """As `settled`, without that one."""
        stores = [store for store in self.stores.values() if store.node_id != node]
        await evaluated_by_all(stores)
        for store in stores:
            await store.applied(store.revision)

    def spoil(self, node: int, key: bytes, value: bytes) -> None:
        """What a bug could do: another value in the database of that node, sealed like any, and nobody is
        told."""
        state = self.stores[node].state
        with state._env.begin(write=True, db=state._root) as txn:
            seals = state._databases.seals
            record = records.unpack(seals.opened(key, txn.get(key) or b""))
            txn.put(key, seals.stored(key, records.pack(Record(value, *record[1:]))))
        state.refresh()

    async def raise_level(self) -> None:
        """Raises the feature level to the highest, and waits until each member's state has it."""
        leader = self.leader()
        assert leader is not None
        await leader._writer.execute(leader.engine.level_command(levels.KNOWN))
        await until(lambda: all(store.state.level == levels.KNOWN for store in self.stores.values()))

    def damage(self, node: int, key: bytes) -> None:
        """What a disk could do: another byte in the value."""
        state = self.stores[node].state
        with state._env.begin(write=True, db=state._root) as txn:
            stored = bytearray(txn.get(key) or b"")
            stored[TAIL - 1] ^= 1
            txn.put(key, bytes(stored))
        state.refresh()


async def evaluated_by_all(stores: Sequence[NodeStore]) -> None:
    await until(lambda: len({store.revision for store in stores}) == 1)


def compared_cluster(
    directory: Path, count: int = 3, *, period_s: float = NEVER_S
) -> AbstractAsyncContextManager[ComparedCluster]:
    """`period_s` is between two comparisons; by default they are made on demand."""
    return grown(lambda nursery: ComparedCluster(directory, nursery, period_s), count)
