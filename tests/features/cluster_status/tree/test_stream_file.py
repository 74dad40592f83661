"""cluster/stream without a kernel."""

import json
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors
from aspenfs.features.cluster_status.tree.stream_file import open_stream
from aspenfs.state_machine.types import put
from tests.support.events.event_world import World, in_world


@in_world
async def test_two_threads_that_poll_one_file_do_not_double_an_event(world: World) -> None:
    file = await open_stream(world.stream)
    await world.do(put(b"k/a", b""))
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(file.prepare_read)
    assert json.loads(await file.read(0, 10_000))["subject"] == "kv/a"


@in_world
async def test_a_closed_file_makes_room_for_another_reader(world: World) -> None:
    with patch("aspenfs.features.cluster_status.tree.stream_file.WATCHERS_MAX", 1):
        file = await open_stream(world.stream)
        with pytest.raises(errors.Overloaded):
            await open_stream(world.stream)
        await file.release()
        await open_stream(world.stream)
