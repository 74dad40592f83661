"""Idle watchers and the index of names, when the journal or the set of watchers changes under them."""

import sqlite3
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs.features.events.core import cluster_events, maintenance
from aspenfs.features.events.core.envelope import StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.service import name_index
from aspenfs.features.events.service.idle_watchers import IdleWatchers
from aspenfs.state_machine.types import put
from tests.support.events.event_world import World, in_world


async def trimmed(world: World) -> StreamPosition:
    """A position whose event has left the journal."""
    start = await world.register()
    await world.do(put(b"k/old", b""))
    await world.settle(maintenance.AGE_MAX_NS)
    await world.do(put(b"k/new", b""))
    await world.settle(1)
    return start


@in_world
async def test_an_idle_watcher_of_any_prefix_gets_a_gap(world: World) -> None:
    selection = EventSelection([], "kv/old")
    position = await IdleWatchers(world.stream).wait(await trimmed(world), selection)
    assert await world.lines(position, selection) == ["gap cluster/stream"]


@in_world
async def test_a_watcher_that_comes_during_a_read_of_other_types_misses_nothing(world: World) -> None:
    idle, start, read = IdleWatchers(world.stream), await world.register(), world.stream.read

    async def slow_read(*arguments: Any, **options: Any) -> Any:
        reading.set()
        await wait_all_tasks_blocked()
        return await read(*arguments, **options)

    reading, selection = trio.Event(), EventSelection(["kv.write"])
    world.stream.read = slow_read  # type: ignore[method-assign]
    await world.do(put(b"k/a", b""))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(idle.wait, start, EventSelection([f"{cluster_events.DECODER.types[0]}*"]))
        await reading.wait()
        position = await idle.wait(start, selection)
        nursery.cancel_scope.cancel()
    assert await world.lines(position, selection) == ["kv.write kv/a"]


@in_world
async def test_no_names_are_indexed_for_a_trimmed_revision(world: World) -> None:
    await world.do(put(b"g/name", bytes(8)))
    start = await trimmed(world)
    index = name_index.NameIndex(world.store, b"g/n", trio.lowlevel.checkpoint, trio.Lock())
    await index.reach(start.revision)
    assert index.at(bytes(8), start.revision) == []


def test_an_index_that_fails_in_memory_is_not_built_again(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    trio.run(world.register)
    monkeypatch.setattr(name_index, "NameTable", Mock(side_effect=[sqlite3.OperationalError("no memory")]))
    index = name_index.NameIndex(world.store, b"g/n", trio.lowlevel.checkpoint, trio.Lock())
    with pytest.raises(sqlite3.OperationalError):
        trio.run(index.reach, trio.run(world.do, put(b"k/a", b"")))
