"""The journal, its readers and its upkeep, on a store in memory."""

import os
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.events.core import journal_reader, kv_events, maintenance
from aspenfs.features.events.core.cluster_events import ObservedCluster, ObservedMember
from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.events.service.idle_watchers import IdleWatchers
from aspenfs.features.events.service.name_index import NameIndex
from aspenfs.features.events.service.watch_source import EventSource
from aspenfs.state_machine import commands, journal
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.types import delete, delete_range, exists, put
from tests.support.events.event_world import ALL, World, in_world
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.waiting import trio_pause


@in_world
async def test_nothing_is_written_while_nobody_follows(world: World) -> None:
    await world.do(put(b"k/a", b""))
    world.view = ObservedCluster(
        1, 2, {1: ObservedMember("a", "voter", True), 2: ObservedMember("b", "voter", False)}
    )
    await world.settle()
    assert (world.store.revision, world.store.level, world.rows(b"j/")) == (1, 1, [])


@in_world
async def test_evaluation_ignores_the_journal_below_level_2(world: World) -> None:
    await world.do(put(journal.HEAD, bytes(16)))
    await world.do(put(b"k/a", b""))
    assert not world.rows()


@in_world
async def test_events_are_what_the_log_did(world: World) -> None:
    start = await world.register()
    await world.store.txn([exists(b"k/no")], [put(b"k/then", b"")], [put(b"k/else", b"x" * 1025)])
    await world.do(delete(b"k/no"), put(b"k/brief", b""), delete(b"k/brief"))
    for _ in range(2):
        await world.store.txn([], [put(b"k/\xff\n", b"1"), delete(b"k/else")], dedup=(bytes(16), 1))
    lines = ["kv.write kv/else", r"kv.write kv/\xff\x0a", "kv.delete kv/else", "kv.batch kv/"]
    assert await world.lines(start) == lines
    large, odd, *_ = await world.events(start)
    assert large.data == {"key": "else", "version": 1, "size": 1025}
    assert odd.data == {"key": "/wo=", "key_encoding": "base64", "version": 1, "size": 1, "value": "1"}
    assert [event.ordinal for event in await world.events(start, EventSelection([], "kv/e"))] == [0, 1, 2]


@in_world
async def test_an_expiry_is_no_deletion_and_wakes_followers_without_a_key(world: World) -> None:
    for lease, key in ((1, b"k/expires"), (2, b"k/revoked"), (3, b"f/session")):
        await world.do(put(key, b"", await world.store.lease_grant(10, lease)))
    await world.store.lease_grant(20, 4)
    start = await world.register()
    await world.store.lease_revoke(2)
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.stream.wait, StreamPosition(world.store.revision + 1))
            await trio.testing.wait_all_tasks_blocked()
            assert nursery.child_tasks
            world.clock.advance_ms(10)
            await world.store.expire_leases()
    expired = ["kv.expired kv/expires", "lease.expired leases/1", "lease.expired leases/4"]
    assert await world.lines(start) == ["kv.delete kv/revoked", *expired]


@in_world
async def test_a_follower_continues_in_the_middle_of_a_large_revision(world: World) -> None:
    for number in range(600):
        await world.do(put(b"k/%03d" % number, b""))
    start = await world.register()
    await world.do(delete_range(b"k/", b"k0"))
    events = await world.events(start)
    assert [event.ordinal for event in events] == list(range(601))
    assert await world.stream.acknowledge("f", events[299].following)
    assert not await world.stream.acknowledge("f", start, [exists(b"k/fence")])
    assert not await world.stream.acknowledge("stranger", start)
    assert world.stream.cursor("f") == events[299].following
    assert await world.events(events[299].following) == events[300:]


@in_world
async def test_beyond_the_size_a_follower_gets_one_gap_and_a_guest_an_error(world: World) -> None:
    start = await world.register()
    revisions = [await world.do(put(b"k/a", bytes(100))) for _ in range(50)]
    async with trio.open_nursery() as nursery:
        txn = world.store.txn

        async def slow(*arguments: Any) -> Any:
            await trio_pause(0.01)
            return await txn(*arguments)

        world.store.txn = slow  # type: ignore[method-assign, assignment]
        for _ in range(2):  # two nodes believe that they lead
            nursery.start_soon(world.settle)
    assert (
        1_500 < journal_reader.size_bytes(world.store) == sum(map(journal.row_bytes, world.rows())) <= 2_000
    )
    gap, *kept = await world.events(start, EventSelection(["kv.write"], "kv/a"))
    lost = range(gap.data["from_revision"], gap.data["to_revision"] + 1)
    assert [*lost, *(event.revision for event in kept)] == revisions
    with pytest.raises(errors.Compacted):
        await world.stream.read(start, ALL)


@in_world
async def test_beyond_the_age_only_those_get_a_gap_who_have_missed_something(world: World) -> None:
    start = await world.register()
    await world.do(put(b"k/old", b""))
    await world.settle(maintenance.AGE_MAX_NS)
    [old] = await world.events(start)
    assert old.subject == "kv/old"
    await world.do(put(b"k/new", b""))
    await world.settle(1)
    assert await world.lines(start) == ["gap cluster/stream", "kv.write kv/new"]
    assert await world.lines(old.following) == ["kv.write kv/new"]


@in_world
async def test_the_journal_ends_without_a_trace_an_hour_after_its_last_guest(world: World) -> None:
    start = await world.stream.join()
    await world.do(put(b"k/a", b""))
    for _ in range(3):
        await world.settle(maintenance.LINGER_NS)
    world.stream.leave()
    await world.settle(maintenance.LINGER_NS - 1)
    assert await world.lines(start) == ["kv.write kv/a"]
    await world.settle(1)
    missed = await world.do(put(b"k/b", b""))
    assert not world.rows(b"j/")
    await world.stream.join()
    assert await world.lines(StreamPosition(missed)) == ["gap cluster/stream"]


@in_world
async def test_a_journal_that_has_lost_its_head_begins_again(world: World) -> None:
    start = await world.register()
    await world.do(delete(journal.HEAD))
    await world.settle()
    await world.do(put(b"k/a", b""))
    assert await world.lines(start) == ["gap cluster/stream", "kv.write kv/a"]


@in_world
async def test_a_node_that_restarts_or_gets_a_state_transfer_at_any_entry_reaches_the_same_state(
    world: World,
) -> None:
    for _ in range(2):
        await world.stream.unregister("f")
        await world.settle()
        await world.do(put(b"k/unseen", b""))
        await world.stream.register("f")
        for number in range(6):
            await world.do(put(b"k/%d" % number, bytes(500)))
            await world.settle()
    for cut in range(len(world.log)):
        state = MemoryState()
        first, rebased = (Engine(state, FakeClock(), FakeEntropy(), trio.Event) for _ in range(2))
        for encoded in world.log[:cut]:
            first.submit(commands.decode(encoded))
        state.apply(first.overlay.pending(cut))
        rebased.rebase(cut)
        for engine in (rebased, Engine(state, FakeClock(), FakeEntropy(), trio.Event, index=cut)):
            for encoded in world.log[cut:]:
                engine.submit(commands.decode(encoded))
            assert state_hash(engine.overlay) == state_hash(world.store.state)


@in_world
async def test_a_row_has_these_bytes_and_none_of_a_sealed_value(world: World) -> None:
    await world.stream.register("f")
    await world.do(put(b"k/a", b"v"), put(b"s/e/x", b"sealed"), put(b"c/x", b""))
    golden = "9301 cf17979cfe362a0000 92 97c4036b2f61c40176c000010100 97c405732f652f78c400c000060100"
    assert [row.value for row in world.rows()] == [bytes.fromhex(golden)]


@in_world
async def test_only_the_leader_logs_changes_of_the_cluster_and_each_once(world: World) -> None:
    a, b = ObservedMember("a", "voter", True), ObservedMember("b", "voter", True)
    world.view = ObservedCluster(2, 1, {1: a, 2: b})
    start = await world.register()
    for world.view in (
        ObservedCluster(2, 1, {1: a._replace(is_up=False), 2: b}),
        ObservedCluster(1, 2, {1: a, 2: b._replace(is_up=False)}),
        ObservedCluster(1, 2, {1: a, 2: b._replace(transferred_revision=9)}),
        ObservedCluster(1, 2, {1: a, 2: b}),
        ObservedCluster(1, 1, {1: a}),  # a restored cluster may count its terms anew
    ):
        await world.settle()
        await world.settle()
    assert [f"{event.type} {event.data['name']}" for event in await world.events(start)] == [
        "cluster.leader_change a",
        "cluster.node_down b",
        "cluster.node_up b",
        "raft.snapshot b",
        "cluster.membership_change b",
    ]
    assert world.store.revision == start.revision + 2


@in_world
async def test_names_are_those_of_the_revision_whenever_the_map_is_built(world: World) -> None:
    rng, ids, history = random.Random(1), [bytes([one]) * 8 for one in range(4)], {}

    async def change() -> None:
        key = b"g/n%d" % rng.randrange(8)
        revision = await world.do(put(key, rng.choice(ids)) if rng.random() < 0.7 else delete(key))
        history[revision] = world.store.range(b"g/n", b"g/o")

    await change()
    await world.stream.register("f")
    # Rows change at each yield.
    maps = [NameIndex(world.store, b"g/n", change, trio.Lock()) for _ in range(10)]
    for _ in range(150):
        await change()
        await world.settle()
        names = rng.choice(maps)
        for revision in [one for one in history if one >= journal_reader.oldest(world.store)]:
            await names.reach(revision)
            for one in ids:
                assert names.at(one, revision) == [
                    key[3:] for key, row in history[revision] if row.value == one
                ]


def test_names_are_in_a_nameless_file_and_in_memory_after_it_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    world, directory = World(), tmp_path / "state"
    rows = {number.to_bytes(8): b"%05d" % number * 50 for number in range(10_000)}  # more than the cache
    names = NameIndex(world.store, b"f/d", trio.lowlevel.checkpoint, trio.Lock(), directory)

    def open_files() -> list[int]:
        found = []
        for link in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                found += [int(link.name)] if link.readlink().parent == directory else []
        return found

    def reopen(mode: str) -> None:
        [file] = open_files()
        with open(f"/proc/self/fd/{file}", mode) as other:
            os.dup2(other.fileno(), file, inheritable=False)

    async def check(revision: int) -> None:
        await names.reach(revision)
        assert all(names.at(identity, revision) == [name] for identity, name in rows.items())

    async def run() -> None:
        puts = [put(b"f/d" + name, identity) for identity, name in rows.items()]
        for first in range(0, len(puts), 100):
            await world.do(*puts[first : first + 100])
        await world.stream.register("f")
        revision = await world.do(put(b"k/a", b""))
        await check(revision)  # without the directory

        directory.mkdir()
        names.forget()
        await names.reach(revision)
        [file] = map(os.stat, open_files())
        assert (file.st_nlink, file.st_mode & 0o777, file.st_size > 0) == (0, 0o600, True)
        reopen("rb")  # writes fail
        await check(revision)
        rows[b"new name"] = b"new"
        revision = await world.do(put(b"f/dnew", b"new name"))
        await check(revision)
        assert not open_files()

        names.forget()
        await names.reach(revision)
        reopen("ab")  # reads fail
        with pytest.raises(errors.Unavailable, match="index of names"):
            await check(revision)
        await check(revision)

    trio.run(run)
    assert caplog.text.count("moving it to memory") == 3


def test_idle_watchers_miss_nothing_and_sleep_through_the_events_of_others() -> None:
    world, rng = World(), random.Random(2)
    selections = [
        EventSelection([], prefix) for prefix in ("kv/none", "cluster/", "kv/1", "kv/12", "kv/2", "")
    ]
    got: dict[EventSelection, list[StreamEvent]] = {one: [] for one in selections}
    positions: dict[EventSelection, list[StreamPosition]] = {one: [] for one in selections}

    async def dawdle() -> None:
        for _ in range(rng.randrange(12)):
            await trio.lowlevel.checkpoint()

    async def follow(idle: IdleWatchers, position: StreamPosition, selection: EventSelection) -> None:
        while True:
            page = await world.stream.read(await idle.wait(position, selection), selection)
            got[selection] += page.events
            positions[selection].append(position := page.following)
            await dawdle()

    async def run() -> None:
        idle, start = IdleWatchers(world.stream), await world.stream.join()
        async with trio.open_nursery() as nursery:
            for selection in selections:
                nursery.start_soon(follow, idle, start, selection)
            await trio.testing.wait_all_tasks_blocked()
            for _ in range(300):
                await world.do(*(put(b"k/%d" % rng.randrange(40), b"") for _ in range(rng.choice((1, 2)))))
                await dawdle()
            await trio.sleep(60)
            nursery.cancel_scope.cancel()
        assert got == {one: await world.events(start, one) for one in selections}
        assert positions[selections[0]] == [StreamPosition(world.store.revision + 1)]

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0.01))


@pytest.mark.parametrize(("prefix", "key"), [("kv/é", "k/éa".encode()), (r"kv/\x0", b"k/\n"), ("k", b"k/a")])
def test_a_waiting_source_wakes_for_a_key_that_its_prefix_matches(prefix: str, key: bytes) -> None:
    async def run() -> None:
        world = World()
        start = await world.stream.join()
        source = EventSource(world.stream, IdleWatchers(world.stream), EventSelection([], prefix), 0)
        await world.do(put(key, b""))
        assert await source.wait(start) == start

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_source_of_other_keys_decodes_nothing_and_still_reports_progress() -> None:
    async def run() -> None:
        world = World()
        undecodable = kv_events.DECODER._replace(decode=lambda entry: pytest.fail("decoded"))
        stream = EventStream(world.store, world.clock, "c", [undecodable], trio.lowlevel.checkpoint)
        start = await stream.join()
        source = EventSource(stream, IdleWatchers(stream), EventSelection([], "kv/other"), 0)
        following = StreamPosition(await world.do(put(b"k/a", b"")) + 1)
        items = await source.read(await source.wait(start))
        assert list(items) == [({"events": [], "position": list(following)}, following)]

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))


@in_world
async def test_decoders_give_back_their_memory_after_an_hour_without_readers(world: World) -> None:
    forgotten: list[int] = []
    decoder = EventDecoder(
        (b"k/",), ("kv.",), ("kv/",), kv_events.DECODER.decode, lambda: forgotten.append(1)
    )
    world.stream = EventStream(world.store, world.clock, "c", [decoder], trio.lowlevel.checkpoint)
    start = await world.register()
    for _ in range(25):  # more events than are cached
        await world.do(*(put(b"k/%d" % number, b"") for number in range(100)))
    events = await world.events(start)
    for count in (0, 1, 1):
        world.clock.advance_ms(40 * 60_000)
        await world.stream.tend()
        assert len(forgotten) == count
    assert (len(events), await world.events(start)) == (25 * 101, events)


@in_world
async def test_a_leap_is_a_gap_for_a_guest_and_none_for_a_registered_follower(world: World) -> None:
    start = await world.register()
    await world.do(put(b"k/before", b""))
    first = await world.do(put(b"x/without an event", b"")) + 1
    last = first + 5
    while world.store.revision < last:
        await world.do(put(b"x/other", b""))
    await world.do(journal_reader.leap_row(first, last))
    assert world.stream.has_more(StreamPosition(first), world.store.revision)
    await world.do(put(b"k/after", b""))
    before, after = await world.events(start)
    assert (before.subject, after.subject) == ("kv/before", "kv/after")
    assert await world.stream.read(before.following, ALL) == ([], StreamPosition(first))
    for revision in (first, last):
        with pytest.raises(errors.Compacted):
            await world.stream.read(StreamPosition(revision), ALL)
    assert await world.events(StreamPosition(last + 1)) == [after]
