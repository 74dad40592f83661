"""Idle watchers and the index of names, when the journal or the set of watchers changes under them."""

import sqlite3
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs.events.stream import notices, upkeep
from aspenfs.events.stream.envelope import Position
from aspenfs.events.stream.selection import Selection
from aspenfs.kv.types import put
from aspenfs.runtime.events import names
from aspenfs.runtime.events.idle_watchers import IdleWatchers
from tests.events.stream.test_stream import World, in_world


async def trimmed(world: World) -> Position:
    """A position whose event has left the journal."""
    start = await world.register()
    await world.do(put(b"k/old", b""))
    await world.settle(upkeep.AGE_MAX_NS)
    await world.do(put(b"k/new", b""))
    await world.settle(1)
    return start


@in_world
async def test_an_idle_watcher_of_any_prefix_gets_a_gap(world: World) -> None:
    selection = Selection([], "kv/old")
    position = await IdleWatchers(world.stream).wait(await trimmed(world), selection)
    assert await world.lines(position, selection) == ["gap cluster/stream"]


@in_world
async def test_a_watcher_that_comes_during_a_read_of_other_types_misses_nothing(world: World) -> None:
    idle, start, read = IdleWatchers(world.stream), await world.register(), world.stream.read

    async def slow_read(*arguments: Any, **options: Any) -> Any:
        reading.set()
        await wait_all_tasks_blocked()
        return await read(*arguments, **options)

    reading, selection = trio.Event(), Selection(["kv.write"])
    world.stream.read = slow_read  # type: ignore[method-assign]
    await world.do(put(b"k/a", b""))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(idle.wait, start, Selection([f"{notices.DECODER.types[0]}*"]))
        await reading.wait()
        position = await idle.wait(start, selection)
        nursery.cancel_scope.cancel()
    assert await world.lines(position, selection) == ["kv.write kv/a"]


@in_world
async def test_no_names_are_indexed_for_a_trimmed_revision(world: World) -> None:
    await world.do(put(b"g/name", bytes(8)))
    start = await trimmed(world)
    index = names.Names(world.store, b"g/n", trio.lowlevel.checkpoint, trio.Lock())
    await index.reach(start.revision)
    assert index.at(bytes(8), start.revision) == []


def test_an_index_that_fails_in_memory_is_not_built_again(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    trio.run(world.register)
    monkeypatch.setattr(names, "Links", Mock(side_effect=[sqlite3.OperationalError("no memory")]))
    index = names.Names(world.store, b"g/n", trio.lowlevel.checkpoint, trio.Lock())
    with pytest.raises(sqlite3.OperationalError):
        trio.run(index.reach, trio.run(world.do, put(b"k/a", b"")))
