"""A stream of events over a store in memory."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio
import trio.testing

from aspenfs.features.events.core import cluster_events, kv_events, maintenance
from aspenfs.features.events.core.cluster_events import ObservedCluster, ObservedMember
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.state_machine import journal
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import Operation, Record
from tests.support.state_machine.subject import FakeClock, FakeEntropy

ALL = EventSelection()


class World:
    def __init__(self) -> None:
        self.clock = FakeClock()
        self.log: list[bytes] = []
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event, lambda _, one: self.log.append(one))
        self.view = ObservedCluster(1, 1, {1: ObservedMember("a", "voter", True)})
        decoders = [kv_events.DECODER, cluster_events.DECODER]
        self.stream = EventStream(
            self.store, self.clock, "c", decoders, trio.lowlevel.checkpoint, lambda: self.view
        )
        self.upkeep = maintenance.JournalMaintenance(self.stream, bytes_max=2_000)

    async def do(self, *operations: Operation) -> int:
        return (await self.store.txn([], operations)).revision

    async def register(self) -> StreamPosition:
        start = await self.stream.register("f")
        assert start is not None
        assert start == self.stream.cursor("f")
        return start

    async def events(self, position: StreamPosition, selection: EventSelection = ALL) -> list[StreamEvent]:
        found: list[StreamEvent] = []
        while (page := await self.stream.read(position, selection, gaps=True)).following != position:
            found += page.events
            position = page.following
        return found

    async def lines(self, position: StreamPosition, selection: EventSelection = ALL) -> list[str]:
        return [f"{event.type} {event.subject}" for event in await self.events(position, selection)]

    async def settle(self, after_ns: int = 0) -> None:
        self.clock.now_ns += after_ns
        while await self.upkeep.take_turn():
            pass

    def rows(self, prefix: bytes = journal.ROWS) -> list[Record]:
        return [row for _, row in self.store.range(prefix, prefix + b"\xff")]


def in_world(test: Callable[[World], Awaitable[None]]) -> Callable[[], None]:
    async def run() -> None:
        with trio.fail_after(60):
            await test(World())

    return lambda: trio.run(run)


async def types_of(change: Any, store: Any, decoder: Any) -> Any:
    stream = EventStream(store, FakeClock(), "c", [decoder], trio.lowlevel.checkpoint)
    start = await stream.join()
    await change
    return [event.type for event in (await stream.read(start, EventSelection())).events]
