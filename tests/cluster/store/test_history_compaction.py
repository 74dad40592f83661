"""History stays within its bounds, and the room of deleted keys comes back, on a real small disk."""

import os
import random
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.cluster.state import database
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.store import history_compaction, writer
from aspenfs.cluster.store.disk_space import DiskReserve
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.limits import MIB
from aspenfs.state_machine import keys, levels
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.history import history, retention, spared
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.state import internal
from aspenfs.state_machine.types import Record, append, delete, delete_range, merge, put
from tests.support.cluster.driver import open_store, running
from tests.support.machine import require
from tests.support.sizes import sized
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.waiting import NEVER_S, until

VALUE = b"v" * 200_000


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    require("mounts")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48m", "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=True)


def on_disk(disk: Path) -> NodeStore:
    return open_store(disk, segment_bytes=2 * MIB, reserve=DiskReserve(disk))


def allocated(directory: Path) -> int:
    return os.stat(directory / "data.mdb").st_blocks * 512


async def filled(store: NodeStore) -> int:
    """The number of keys that fit."""
    count = 0
    with suppress(errors.NoSpace):
        while True:
            await store.committed((await store.txn([], [put(b"k/%04d" % count, VALUE)])).revision)
            count += 1
            await caught_up(store, every=4, count=count)
    return count


async def caught_up(store: NodeStore, *, every: int, count: int) -> None:
    if not count % every:
        store.pipeline.advance()
        await until(lambda: store.state.applied_index == store.revision or store.space.is_full)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_room_of_keys_deleted_on_a_full_disk_comes_back(disk: Path, restarts: bool) -> None:
    async def main() -> None:
        with ExitStack() as stack:
            store = stack.enter_context(closing(on_disk(disk)))
            async with running(store):
                first = await filled(store)
            if restarts:  # history has a copy of every value, and the state has no room for it
                await store.txn([], [delete_range(b"k/", b"k0")])
                store.close()
                store = stack.enter_context(closing(on_disk(disk)))
            async with running(store):
                await store.txn([], [delete_range(b"k/", b"k0")])
                await until(lambda: allocated(disk / "state") < 2 * MIB and store.condition == "ok")
                assert await filled(store) >= 0.8 * first > 100
                assert not store.state.verify().damaged

    trio.run(main)


def test_a_key_that_is_rewritten_never_fills_the_disk(disk: Path) -> None:
    async def main() -> None:
        async with running(store):
            for count in range(1, 300):
                await store.committed((await store.txn([], [put(b"k/a", VALUE)])).revision)
                await caught_up(store, every=4, count=count)
                await until(lambda: store.engine.compaction_due(16 * MIB) is None)
            ((_, newest),) = store.range(b"k/", b"k0")
            assert store.get(b"k/a", revision=newest.mod_revision - 1) is not None

    with closing(on_disk(disk)) as store:
        trio.run(main)


def test_one_large_revision_stays_for_its_watchers_and_then_goes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with running(store):
            for number in range(20):
                await store.txn([], [put(b"k/%d" % number, VALUE)])
            deleted = (await store.txn([], [delete_range(b"k/", b"k0")])).revision
            await until(lambda: history.compacted(store.engine.overlay))
            assert len((await anext(store.watch(b"k/", b"k0", from_revision=deleted))).events) == 20
            monkeypatch.setattr(history_compaction, "HISTORY_SETTLE_S", 0)
            await until(lambda: history.compacted(store.engine.overlay) > deleted)

    with closing(open_store(tmp_path, segment_bytes=8 * MIB, free_bytes=lambda: 20 * MIB)) as store:
        trio.run(main)


def test_a_node_alone_spares_values_until_they_are_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with running(store):
            for value in (b"good", b"bad"):
                await store.txn([], [put(b"k/a", value)])
            for _ in range(20):
                await store.txn([], [put(b"k/large", os.urandom(len(VALUE)))])
            await until(lambda: store.state.get(keys.SPARED_OF + b"k/a"))
            assert [one.record.value for one in store.last_values(b"k/a")] == [b"bad", b"good"]
            monkeypatch.setattr(history_compaction, "SPARED_LOOK_S", 0)
            monkeypatch.setattr(store.engine._clock, "time_ns", lambda: 1 << 62)
            await until(lambda: len(store.last_values(b"k/a")) == 1)

    with closing(open_store(tmp_path, segment_bytes=8 * MIB, free_bytes=lambda: 20 * MIB)) as store:
        trio.run(main)


def test_a_restarted_node_counts_history_as_a_running_one_does() -> None:
    draw, running_one = random.Random(1), Engine(MemoryState(), FakeClock(), FakeEntropy(), trio.Event)
    for _ in range(300):
        key = b"k/%d" % draw.randrange(9)
        operation = delete(key) if draw.random() < 0.3 else put(key, bytes(draw.randrange(5_000)))
        running_one.submit(running_one.txn_command([], [operation])[0])
    running_one.submit(running_one.compact_command(50))
    restarted = Engine(running_one.overlay, FakeClock(), FakeEntropy(), trio.Event, index=301)
    due = [running_one.compaction_due(size) or 0 for size in range(10_000, 300_000, 10_000)]
    assert due == [restarted.compaction_due(size) for size in range(10_000, 300_000, 10_000)]
    assert due == sorted(set(due), reverse=True)


def test_small_rows_are_deleted_with_less_room_than_their_tree_takes(tmp_path: Path) -> None:
    free, names = 1 << 30, [b"q/%06d" % number for number in range(10_000)]
    with closing(StateDb(tmp_path, free_bytes=lambda: free)) as state:
        state.apply([(name, internal(1, bytes(500))) for name in names], 1)
        free, deletions = 2 * MIB, [(name, None) for name in names[:2_000]]
        with pytest.raises(errors.NoSpace):
            state.apply(deletions, 2)
        state.apply(deletions, 2, insists=True)


@pytest.mark.parametrize("seed", range(sized(1, long=3)))
def test_holes_spare_every_page_that_a_read_view_or_the_state_needs(
    disk: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "_RELEASE_PAUSE", 0)
    draw, pins, punched = random.Random(seed), [], 0
    model: dict[bytes, Record | None] = {}
    with closing(StateDb(disk / "state", free_bytes=lambda: 8 * MIB)) as state, ExitStack() as stack:
        for index in range(1, 80):
            is_growing = index % 20 < 10
            items = {}
            for _ in range(60):
                value = draw.randbytes(draw.choice((10, 900, 30_000)))
                items[b"f/%d" % draw.randrange(300)] = internal(index, value) if is_growing else None
            state.apply(list(items.items()), index)
            state.refresh()
            model = {key: record for key, record in (model | items).items() if record}
            if index % 20 == 9:
                read_view = stack.enter_context(state.read_view())
                pins.append((read_view, list(read_view.rows())))
            before = allocated(disk / "state")
            state.release_free_pages()
            punched += before - allocated(disk / "state")
            assert dict(state.items(b"", b"")) == model
            assert all(list(read_view.rows()) == rows for read_view, rows in pins)
            if index % 20 == 16:
                pins.clear()
                stack.close()
        assert punched > MIB
        assert not state.verify().damaged


# --- beyond the minimum ---

DAY_MS = 86_400_000
ROOMY_BYTES = 100 * MIB


class LongHistory:
    """A store whose minimum is 1 MiB of history, and whose long history may take 4 MiB."""

    def __init__(self, store: NodeStore) -> None:
        self.store = store
        self.compaction = store.maintenance.compaction
        self.clock = store.engine._clock

    async def write(self, count: int, key: bytes = b"k/a") -> None:
        for _ in range(count):
            self.clock.advance_ms(1_000)
            await self.store.txn([], [put(key, os.urandom(10_000))])

    async def size_after_turn(self) -> float:
        """Returns the size of the history in MiB, after a turn of its compaction."""
        await self.compaction.take_turn(is_alone=False)
        return self.store.engine._history.total_bytes / MIB


@pytest.fixture
def long_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LongHistory]:
    monkeypatch.setattr(history_compaction, "HISTORY_BYTES_MAX", MIB)
    monkeypatch.setattr(history_compaction, "LONG_HISTORY_BYTES_MAX", 4 * MIB)
    with closing(open_store(tmp_path, segment_bytes=8 * MIB, free_bytes=lambda: ROOMY_BYTES)) as store:
        trio.run(store.require_level, levels.FOLDER_HISTORY)
        yield LongHistory(store)


def about_the_minimum(size_mib: float) -> bool:
    return 1 <= size_mib < 1.02


def test_only_the_writer_of_a_large_key_waits_for_a_lagging_compaction(long_history, monkeypatch) -> None:
    async def burst() -> None:
        for _ in range(20):
            await store.txn([], [merge(b"k/large", append(b"a"))])

    async def main() -> None:
        await store.require_level(levels.LONG_HISTORY)
        await store.txn([], [put(b"k/large", bytes(MIB - 20))])
        await store.txn([], [put(b"k/small", b"first")])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(burst)
            while len(store.get(b"k/large").value) < MIB:
                await trio.testing.wait_all_tasks_blocked()
                await store.txn([], [put(b"k/small", b"second")])
                assert store.engine.history_bytes < 8 * MIB
                await long_history.compaction.take_turn(is_alone=False)
        assert [value.record.value for value in store.past_values(b"k/small")] == [b"second", b"first"]

    monkeypatch.setattr(writer, "LAGGING_HISTORY_BYTES", 5 * MIB)
    monkeypatch.setattr(writer, "_COMPACTION_WAIT_S", NEVER_S)
    store = long_history.store
    trio.run(main)


def test_a_compaction_that_never_comes_only_slows_a_writer(long_history, monkeypatch) -> None:
    monkeypatch.setattr(writer, "LAGGING_HISTORY_BYTES", 0)
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(long_history.write, 5, clock=clock)
    assert clock.current_time() == pytest.approx(4 * writer._COMPACTION_WAIT_S, abs=0.1)


def test_the_history_outgrows_its_minimum_only_at_level_10_and_within_its_bound(long_history) -> None:
    async def main() -> None:
        await long_history.write(300)
        assert about_the_minimum(await long_history.size_after_turn())
        await long_history.store.require_level(levels.LONG_HISTORY)
        await long_history.write(200)
        assert await long_history.size_after_turn() > 2.9
        await long_history.write(200)
        assert 3.9 < await long_history.size_after_turn() <= 4

    trio.run(main)


def test_a_disk_with_room_keeps_the_whole_minimum_of_history(long_history, monkeypatch) -> None:
    async def main() -> None:
        await long_history.write(300)
        assert 2 <= await long_history.size_after_turn() < 2.02

    monkeypatch.setattr(history_compaction, "HISTORY_BYTES_MAX", 2 * MIB)
    trio.run(main)


def test_a_node_alone_raises_its_level_instead_of_losing_the_week(long_history) -> None:
    async def main() -> None:
        await long_history.write(300)
        await long_history.compaction.take_turn(is_alone=True)
        assert long_history.store.level == levels.LONG_HISTORY
        assert history.compacted(long_history.store.engine.overlay) == 0

    trio.run(main)


@pytest.mark.parametrize("cause", ["age", "setting", "disk"])
def test_a_shorter_history_keeps_the_minimum_and_the_spared_values(long_history, cause) -> None:
    async def main() -> None:
        await store.require_level(levels.LONG_HISTORY)
        await long_history.write(11, b"k/conf")
        await long_history.write(300)
        assert await long_history.size_after_turn() > 2.9
        if cause == "age":
            long_history.clock.advance_ms(8 * DAY_MS)
        elif cause == "setting":
            await store.txn([], [retention.setting(0)])
        else:
            long_history.compaction.heed_other_disks(lambda: [ROOMY_BYTES, 0])
        for _ in range(2):
            assert about_the_minimum(await long_history.size_after_turn())
        assert len(store.last_values(b"k/conf")) == 11

    store = long_history.store
    trio.run(main)


def test_the_history_takes_an_eighth_of_the_least_free_space(long_history) -> None:
    async def main() -> None:
        await long_history.store.require_level(levels.LONG_HISTORY)
        await long_history.write(300)
        long_history.compaction.heed_other_disks(lambda: [ROOMY_BYTES, 16 * MIB])
        assert 1.9 < await long_history.size_after_turn() <= 2

    trio.run(main)


def test_the_long_history_ends_on_a_full_disk(long_history, monkeypatch) -> None:
    async def main() -> None:
        await long_history.store.require_level(levels.LONG_HISTORY)
        await long_history.write(300)
        assert await long_history.size_after_turn() > 2.9
        # The disk still reports free space, as under a quota, so the bound by free space does not apply.
        monkeypatch.setattr(type(long_history.store.space), "is_full", True)
        assert 0.9 < await long_history.size_after_turn() < 1.02

    trio.run(main)


def test_leases_expire_between_the_steps_of_a_long_compaction(long_history, monkeypatch) -> None:
    async def main() -> None:
        await store.txn([], [retention.setting(0)])
        await long_history.write(300)
        await store.txn([], [put(b"k/leased", b"", await store.lease_grant(1_000))])
        store.observe(note_rest, (keys.KEYS,))
        store.engine.level_changed.append(lambda: long_history.clock.advance_ms(2_000))
        async with running(store):
            await until(lambda: rest_at_expiry)
        assert rest_at_expiry[0] < history.compacted(store.engine.overlay)

    def note_rest(*_: object) -> None:
        _, oldest_row = next(store.engine.overlay.items(keys.CHANGED_AT, history.CHANGED_END))
        rest_at_expiry.append(oldest_row.mod_revision)

    monkeypatch.setattr(spared, "COMPACT_REVISIONS_MAX", 10)
    store = long_history.store
    rest_at_expiry: list[int] = []
    trio.run(main)
