"""Work that does not fit one transaction."""

from unittest.mock import patch

from aspenfs.features.events.core import cluster_events, journal_reader
from aspenfs.features.events.core.cluster_events import ObservedCluster, ObservedMember
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.types import put
from tests.support.events.event_world import World, in_world
from tests.support.wrong_clock import a_year_ahead


@in_world
async def test_every_new_member_is_logged_once(world: World) -> None:
    start, new = await world.register(), range(2, TXN_OPS_MAX + 9)
    members = {**world.view.members, **{node: ObservedMember(f"n{node}", "voter", True) for node in new}}
    for _ in range(3):
        await cluster_events.log_changes(world.store, ObservedCluster(1, 1, members))
    lines = await world.lines(start, EventSelection(["cluster.membership_change"]))
    assert len(lines) == len(set(lines)) == len(new)


@in_world
async def test_a_journal_is_trimmed_in_steps_and_every_selection_sees_the_gap(world: World) -> None:
    assert journal_reader.oldest(world.store) == world.store.revision + 1
    start = await world.register()
    for _ in range(100):
        await world.do(put(b"k/a", bytes(100)))
    with patch("aspenfs.features.events.core.maintenance._STEP_ROWS", 2):
        await world.upkeep.take_turn()
        assert len(world.rows()) >= 98
        await world.settle()
    assert journal_reader.size_bytes(world.store) <= 2_000
    other = EventSelection(prefix="kv/b")
    [gap] = await world.events(start, other)
    assert other.matches(gap)


@in_world
async def test_a_member_whose_clock_is_ahead_trims_no_event(world: World) -> None:
    start = await world.register()
    await world.do(put(b"k/a", b""))
    with patch.object(world.upkeep, "_clock", a_year_ahead(world.stream.clock)):
        await world.settle()
    assert await world.lines(start) == ["kv.write kv/a"]
