"""The topics of a single node, in memory and under virtual time."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.topics.core import check
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.maintenance import TopicMaintenance
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.watch import Signal
from tests.support.forge.forges import ChunksHere
from tests.support.state_machine.subject import FakeClock, FakeEntropy


class Node:
    """The `Host` of a node alone."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery, self.clock = nursery, FakeClock()
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event)
        self.chunks: Any = ChunksHere(self.store)
        self.is_disk_full = self.is_short_of_space = False
        self.topics = Topics(
            self.store, self.chunks, self.clock, FakeEntropy(), self, lambda: self.is_disk_full
        )
        self.maintenance = TopicMaintenance(
            self.topics, lambda error: pytest.fail(str(error)), lambda: self.is_short_of_space
        )

    def event(self) -> Signal:
        return trio.Event()

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        self.nursery.start_soon(work)

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            await signal.wait()

    def leader(self) -> int:
        return self.store.node_id

    async def send(self, node: int, envelope: Any) -> Any:
        raise errors.PeerUnreachable("alone")

    announce = send

    def start_send(self, *_: Any) -> bool:
        return False

    start_txn = start_send

    async def consumer(self, group: str = "g", limit: int = 1) -> tuple[list[Any], trio.CancelScope]:
        """Starts a `receive` that waits; the list that its deliveries go to."""
        found: list[Any] = []
        scope = trio.CancelScope()

        async def receive() -> None:
            with scope:
                found.extend(await self.topics.receive("t", group, limit, wait_s=60))

        self.spawn(receive)
        await wait_all_tasks_blocked()
        return found, scope

    async def after(self, ms: int) -> None:
        """Time passes, and upkeep comes to rest."""
        self.clock.advance_ms(ms)
        while await self.maintenance.turn():
            pass
        for _ in range(20):
            revision = self.store.revision
            await self.maintenance.turn()
        assert revision == self.store.revision
        assert not list(check.faults(self.store))


def alone(test: Callable[[Node, Topics], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            node = Node(nursery)
            await test(node, node.topics)
            nursery.cancel_scope.cancel()

    return lambda: trio.run(main, clock=MockClock(autojump_threshold=0))
