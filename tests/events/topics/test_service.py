"""Topics on a store in memory: retention, chunks, producers, and the bounds of a transaction."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.events.topics import checking, rows
from aspenfs.events.topics.model import Message, batches
from aspenfs.events.topics.service import Topics
from aspenfs.events.topics.upkeep import Upkeep
from aspenfs.kv.memory_store import MemoryStore
from aspenfs.kv.types import delete
from aspenfs.kv.watch import Signal
from tests.forge.forges import ChunksHere
from tests.kv.subject import FakeClock, FakeEntropy


class Node:
    """The `Host` of a node alone."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery, self.clock = nursery, FakeClock()
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event)
        self.chunks = ChunksHere(self.store)
        self.topics = Topics(self.store, self.chunks, self.clock, FakeEntropy(), self)
        self.upkeep = Upkeep(self.topics, lambda error: pytest.fail(str(error)))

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

    async def after(self, ms: int) -> None:
        """Time passes, and upkeep comes to rest."""
        self.clock.advance_ms(ms)
        for _ in range(20):
            revision = self.store.revision
            await self.upkeep.turn()
        assert revision == self.store.revision
        assert not list(checking.faults(self.store))


def alone(test: Callable[[Node, Topics], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            node = Node(nursery)
            await test(node, node.topics)

    return lambda: trio.run(main)


@alone
async def test_nothing_is_written_before_the_first_topic(node: Node, topics: Topics) -> None:
    with pytest.raises(errors.NotFound):
        await topics.publish("t", [Message(b"")])
    await node.after(rows.DAY_MS)
    assert node.store.revision == 0


@alone
async def test_retention_ignores_the_wall_clock_and_groups_count_their_loss(
    node: Node, topics: Topics
) -> None:
    await topics.create("t", max_bytes=6, max_age_ms=1000)
    await topics.create_group("t", "g")
    await topics.publish("t", [Message(b"ab")] * 10)
    node.clock.wall_ahead_ns = 10**17
    await node.after(999)
    assert [one.offset for one in topics.read("t", 0, 0, 10)] == [7, 8, 9]
    await node.after(1)
    assert topics.describe_group("t", "g")["skipped"] == 10


@alone
async def test_chunks_stay_for_a_dead_letter_and_go_with_it(node: Node, topics: Topics) -> None:
    payload = bytes(range(251)) * 5000
    await topics.create("t")
    await topics.create_group("t", "g", max_deliveries=1)
    await topics.upload("t", b"never published")
    await topics.publish("t", [Message(payload)], b"producer")
    await topics.receive("t", "g")
    await node.after(30_000)
    await topics.delete("t")
    await node.after(2 * rows.DAY_MS)
    assert await topics.payload(topics.read("t.g.dead", 0, 0)[0]) == payload
    await topics.delete("t.g.dead")
    await node.after(0)
    assert not any(node.chunks.counts.values())
    assert {key[:3] for key, _ in rows.under(node.store, rows.KEYSPACE)} == {rows.CLOCK, rows.NODE}


@alone
async def test_producer_is_remembered_for_a_day(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.publish("t", [Message(b"")], b"p", 5)
    await node.after(rows.DAY_MS)
    assert await topics.publish("t", [Message(b"")] * 3, b"p", 4) == [None, (0, 0), (0, 1)]


@alone
async def test_requests_that_exceed_one_transaction_each_take_effect_once(node: Node, topics: Topics) -> None:
    await topics.create("t", 100)
    largest = next(batches([Message(bytes(873))] * 1000))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(topics.publish, "t", largest, b"large")
        for number in range(300):
            nursery.start_soon(topics.publish, "t", [Message(b"")], b"%d" % number)
    await node.after(0)
    assert topics.describe("t")["messages"] == 1300
    assert topics.sequencer.transactions < 50
    await node.store.txn([], [delete(next(rows.under(node.store, rows.SEGMENT))[0])])
    assert list(checking.faults(node.store))
