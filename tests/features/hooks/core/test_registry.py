"""A hook that is removed and declared again, as install(1) does with its file."""

from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import put
from tests.support.events.event_world import World, in_world

TEXT = 'events = ["kv.*"]\ntopic.name = "t"\n'


@in_world
async def test_the_only_hook_misses_no_event_if_upkeep_runs_while_it_is_gone(
    world: World,
) -> None:
    registry = HookRegistry(world.store, world.stream)
    await registry.declare("h", TEXT, world.clock.time_ns())
    start = await registry.remove_if_idle("h")
    await world.settle()
    await world.do(put(KEYS + b"a", b""))
    await registry.declare("h", TEXT, world.clock.time_ns(), start)
    events = await world.events(world.stream.cursor(rows.follower("h")), registry.filter("h").selection)
    assert [event.subject for event in events] == ["kv/a"]
