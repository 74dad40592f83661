"""What the history of files may lose to its age, its budget and a full disk, and what it must keep."""

from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.core.extents import Extent
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks, no_pause
from aspenfs.features.files.core.layout import extent_key, inode_key, pack_extent
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.features.snapshots.core.history import FileHistory, Settings, second_of
from aspenfs.features.snapshots.core.history_cuts import Cause, last_cut
from aspenfs.features.snapshots.core.history_disk import Disk
from aspenfs.features.snapshots.core.history_space import HistorySpace
from aspenfs.features.snapshots.core.history_survey import Grace, HistorySurvey
from aspenfs.features.snapshots.service.history_schedule import HistorySchedule
from aspenfs.limits import MIB
from aspenfs.state_machine.clocks.cluster_time import ClusterClock
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.levels import LOWEST_SERVED
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, put
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio
from tests.support.wrong_clock import a_year_ahead

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 1440 * MINUTE_MS
DISK_BYTES = 10_000 * MIB
SHORT = Disk(DISK_BYTES, 64 * MIB, 64 * MIB)  # a byte less would make it full
FULL = Disk(DISK_BYTES, 0, 0)
DOCUMENT, DUMP, BUILD = 100, 200, 300  # inodes, each of another user


class Site:
    """A node whose files are bare extents. A chunk has only a length, which is written in its digest."""

    def __init__(self):
        self.clock = FakeClock()
        self.cluster_clock = ClusterClock(self.clock)
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event)
        self.store.engine.submit(self.store.engine.level_command(LOWEST_SERVED))
        self.history = FileHistory(Catalog(self.store, self.cluster_clock, no_pause), lambda revision: True)
        self.chunks = RefcountedChunks(self.store, self)
        self.live_bytes = 5000 * MIB
        self.deleted_bytes = 0
        self.disk = SHORT
        self.exempt_inodes = set()
        self.space = HistorySpace(
            self.history, self.chunks, self, lambda: self.disk, lambda: DISK_BYTES, lambda *_: None
        )

    def owner_at(self, ino, revision):
        return ino

    def has_name(self, ino, *revisions):
        return True

    has_name_between = has_name

    def length(self, digest):
        return int(digest[:16])

    def byte_counts(self):
        return self.live_bytes, self.deleted_bytes

    def collect(self, deleted_mib, returned_mib):
        """Deletes chunks, of whose space the disk gets some back."""
        self.live_bytes -= deleted_mib * MIB
        self.deleted_bytes += deleted_mib * MIB
        free_bytes = self.disk.free_bytes + returned_mib * MIB
        self.disk = Disk(DISK_BYTES, free_bytes, free_bytes)

    def fill(self):
        """A writer takes all that is free."""
        self.live_bytes += self.disk.free_bytes
        self.disk = FULL

    async def turn_after(self, pause_ms):
        self.clock.advance_ms(pause_ms)
        await self.space.take_turn()

    async def exempt(self):
        return self.exempt_inodes

    async def write(self, ino, size_mib, offset=0, digest=None):
        """Replaces an extent, and returns the digest of its chunk."""
        digest = digest or b"%016d%016d" % (size_mib * MIB, self.store.revision)
        key = extent_key(ino, offset)
        references = {digest: 1}
        if former := self.store.get(key):
            references[former.value[-32:]] = -1
        await self.chunks.txn([], [put(key, pack_extent(Extent(offset, 1, None, 0, digest)))], references)
        return digest

    async def take(self):
        self.clock.advance_ms(MINUTE_MS)
        await self.history.take_if_changed()
        return self.history.newest()

    async def rewrite(self, count, sizes_mib):
        """Writes the files with these inodes and sizes, and takes a moment, so many times."""
        for _ in range(count):
            for ino, size_mib in sizes_mib.items():
                await self.write(ino, size_mib)
            await self.take()

    async def enforce_later(self):
        """Applies the limits when no version is young any more."""
        self.clock.advance_ms(HOUR_MS)
        return await self.space.enforce()

    async def pause(self):
        await self.store.txn([], [put(PRUNING_PAUSED_KEY, b"")])

    def moments(self):
        return self.history.page(None, 100)

    async def moments_after_expiry(self):
        await self.history.expire(no_pause)
        return self.moments()

    def having(self, ino, offset=0):
        """Returns the indexes of the moments that still have an extent."""
        readers = [moment.reader(self.store) for moment in self.moments()]
        return [index for index, reader in enumerate(readers) if reader.get(extent_key(ino, offset))]


@pytest.fixture
def site():
    site = Site()
    trio.run(site.history.change_settings, Settings(keep_s=600, budget_bytes=400 * MIB))
    return site


@in_trio
async def test_a_moment_expires_only_when_its_successor_is_as_old_as_the_history(site):
    moments = [await site.take() for _ in range(3)]
    assert await site.moments_after_expiry() == moments
    site.clock.advance_ms(9 * MINUTE_MS - 1000)
    assert await site.moments_after_expiry() == moments
    site.clock.advance_ms(1000)
    assert await site.moments_after_expiry() == moments[1:]
    site.clock.advance_ms(30 * DAY_MS)
    assert await site.moments_after_expiry() == moments[2:]


@in_trio
async def test_while_no_majority_agrees_on_the_time_a_moment_is_dated_by_the_earliest_clock(site):
    clock = a_year_ahead(site.clock)
    history = FileHistory(Catalog(site.store, clock, no_pause), lambda revision: True)
    await HistorySchedule(Mock(clock=clock), history).take_turn()
    assert second_of(history.newest()) == site.clock.time_ns() // 10**9


@pytest.mark.parametrize("cause", ["a pause", "no majority of clocks"])
@in_trio
async def test_old_moments_wait_unless_the_history_is_turned_off(site, cause):
    moments = [await site.take() for _ in range(3)]
    site.clock.advance_ms(DAY_MS)
    if cause == "a pause":
        await site.pause()
    else:
        site.cluster_clock.join(1, lambda: (1, 2, 3), no_pause)
    assert await site.moments_after_expiry() == moments
    await site.history.change_settings(Settings(keep_s=0))
    assert await site.moments_after_expiry() == []


@in_trio
async def test_a_moment_with_a_future_date_stays_until_a_later_one_is_old(site):
    first = await site.take()
    site.clock.set_wall_ahead_ms(30 * DAY_MS)
    misdated = await site.take()
    site.clock.set_wall_ahead_ms(0)
    site.clock.advance_ms(DAY_MS)
    assert await site.moments_after_expiry() == [first, misdated]
    later = await site.take()
    site.clock.advance_ms(DAY_MS)
    assert await site.moments_after_expiry() == [later]


@in_trio
async def test_the_budget_takes_from_the_largest_user_and_spares_the_largest_moment(site):
    await site.rewrite(1, {DOCUMENT: 1, DUMP: 1000})
    await site.rewrite(4, {DOCUMENT: 1, DUMP: 100})
    await site.enforce_later()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    await site.rewrite(1, {DOCUMENT: 1, DUMP: 100})
    await site.enforce_later()
    assert site.having(DUMP) == [0, 2, 3, 4, 5]
    assert site.having(DOCUMENT) == [0, 1, 2, 3, 4, 5]


@in_trio
async def test_exempt_versions_go_first_and_only_as_many_as_needed(site):
    site.exempt_inodes.add(BUILD)
    await site.rewrite(1, {DUMP: 200, BUILD: 50})
    await site.rewrite(4, {DUMP: 90, BUILD: 50})
    await site.enforce_later()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    assert site.having(BUILD) == [0, 3, 4]


@in_trio
async def test_a_lost_version_leaves_the_extents_that_other_moments_need(site):
    await site.rewrite(1, {DOCUMENT: 1000})
    await site.write(DUMP, 1, offset=1)
    await site.rewrite(1, {DOCUMENT: 1, DUMP: 500})
    await site.rewrite(1, {DUMP: 1})
    await site.write(DUMP, 1, offset=1)
    await site.take()
    await site.enforce_later()
    assert site.having(DUMP) == [2, 3]
    assert site.having(DUMP, offset=1) == [1, 2, 3]


@in_trio
async def test_a_lost_version_leaves_the_extents_of_a_moment_that_is_taken_during_the_cut(site):
    async def take_and_overwrite():
        del site.exempt
        await site.take()
        await site.write(DUMP, 1, offset=1)
        return set()

    await site.rewrite(1, {DOCUMENT: 1000})
    await site.write(DUMP, 1, offset=1)
    await site.rewrite(1, {DOCUMENT: 1, DUMP: 500})
    await site.rewrite(1, {DUMP: 1})
    site.exempt = take_and_overwrite  # a cut asks for it after its survey
    await site.enforce_later()
    assert site.having(DUMP) == [2, 3]
    assert 3 in site.having(DUMP, offset=1)


@pytest.mark.parametrize("holder", ["a live file", "a snapshot"])
@in_trio
async def test_bytes_that_something_else_holds_do_not_count(site, holder):
    for number in range(4):
        digest = await site.write(DUMP, 300)
        await site.take()
        if holder == "a live file":
            await site.write(DOCUMENT, 300, offset=number, digest=digest)
        else:
            await site.history.catalog.create()
    assert (await site.enforce_later()).total_bytes < MIB
    assert last_cut(site.store).bytes == 0
    assert site.having(DUMP) == [0, 1, 2, 3]


@in_trio
async def test_a_pause_holds_against_the_budget_but_not_a_full_disk(site):
    await site.rewrite(5, {DUMP: 200})
    await site.pause()
    await site.enforce_later()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    site.disk = FULL
    await site.space.enforce()
    assert site.having(DUMP) == [2, 3, 4]


@in_trio
async def test_a_lagging_member_learns_of_a_pause_before_it_cuts(site, monkeypatch):
    await site.rewrite(5, {DUMP: 200})
    with monkeypatch.context() as patch:
        patch.setattr(site.store, "barrier", site.pause)
        await site.enforce_later()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    await site.store.txn([], [delete(PRUNING_PAUSED_KEY)])
    await site.space.enforce()
    assert len(site.having(DUMP)) == 3


@in_trio
async def test_a_pause_that_begins_during_a_cut_prevents_its_next_round(site):
    async def grow_and_pause():
        del site.exempt
        await site.rewrite(1, {DUMP: 200})  # so this round falls short
        site.clock.advance_ms(HOUR_MS)
        await site.pause()
        return set()

    await site.rewrite(5, {DUMP: 200})
    site.exempt = grow_and_pause  # a cut asks for it after its survey
    await site.enforce_later()
    assert len(site.having(DUMP)) == 4


@in_trio
async def test_a_disk_takes_versions_only_when_it_is_full(site):
    await site.rewrite(5, {DUMP: 20})
    for site.disk in (None, SHORT):  # None: a bucket has the chunks
        await site.enforce_later()
        assert site.having(DUMP) == [0, 1, 2, 3, 4]
    site.disk = FULL
    await site.space.enforce()
    assert site.having(DUMP) == [4]


@in_trio
async def test_the_default_budget_follows_the_size_of_the_disk_and_not_its_free_space(site):
    await site.history.change_settings(Settings())
    assert site.space.budget_bytes() == DISK_BYTES // 8


@in_trio
async def test_what_was_replaced_in_the_last_hour_neither_counts_nor_pushes_out_older_versions(site):
    await site.rewrite(3, {DOCUMENT: 1})
    site.clock.advance_ms(HOUR_MS)
    await site.rewrite(5, {DUMP: 200})
    await site.turn_after(55 * MINUTE_MS)
    assert site.having(DUMP) == [3, 4, 5, 6, 7]
    await site.turn_after(5 * MINUTE_MS)  # nothing but the time has changed
    assert len(site.having(DUMP)) == 3
    assert site.having(DOCUMENT) == list(range(8))


@in_trio
async def test_a_cut_for_the_budget_spares_the_young_versions(site):
    await site.rewrite(1, {DOCUMENT: 2000})
    await site.rewrite(4, {DOCUMENT: 200})
    site.clock.advance_ms(HOUR_MS)
    await site.rewrite(2, {DUMP: 1000})
    await site.space.enforce()
    assert len(site.having(DOCUMENT)) < 7
    assert site.having(DUMP) == [5, 6]


@pytest.mark.parametrize("is_recorded", [False, True])
@in_trio
async def test_the_state_that_a_rollback_has_saved_is_spared_for_a_day(site, is_recorded):
    await site.rewrite(1, {DOCUMENT: 2000})
    known = site.history.newest()
    await site.write(DOCUMENT, 1000)
    if is_recorded:  # the rollback then gets a moment of the schedule
        await site.take()
    await site.history.find("~next" + known.name)
    await site.rewrite(1, {DOCUMENT: 1})
    await site.turn_after(23 * HOUR_MS)
    assert site.having(DOCUMENT) == [0, 1, 2]
    await site.turn_after(HOUR_MS)
    assert site.having(DOCUMENT) == [0, 2]


@in_trio
async def test_names_cost_the_moments_around_a_saved_one_which_then_stands_only_for_its_second(site):
    await site.history.change_settings(Settings(budget_bytes=MIB))
    moments = []
    for number in range(8):
        await site.store.txn([], [put(inode_key(DOCUMENT), bytes([number]) * 50_000)])
        moments.append(await site.take())
        if number == 1:
            await site.history.find("~next" + moments[0].name)
    await site.space.enforce()
    assert last_cut(site.store).cause == Cause.ROWS
    saved, oldest, *_ = site.moments()
    assert saved.name == moments[1].name
    assert oldest in moments[3:]
    assert await site.history.find(f"~{second_of(saved)}") == saved
    assert await site.history.find("~oldest") == oldest
    with pytest.raises(errors.NotFound):
        await site.history.find(moments[2].name)


async def chosen(site, cause, wanted_bytes, grace):
    revisions = [moment.revision for moment in site.moments()]
    survey = HistorySurvey(site.chunks, site.store.revision, revisions, [], grace)
    await survey.prepare(site)
    await survey.measure()
    kind = {"is_for_budget": cause != Cause.DISK, "counts_only_rows": cause == Cause.ROWS}
    return await survey.choose(wanted_bytes, site.exempt_inodes, site.owner_at, **kind)


@in_trio
async def test_the_budget_chooses_no_version_that_is_saved_young_or_in_the_largest_moment(site):
    for size_mib in (9, 1, 1, 1, 1, 1):
        await site.rewrite(1, {DUMP: size_mib})
    choice = await chosen(site, Cause.BUDGET, DISK_BYTES, Grace(first_young=5, saved=[2]))
    assert sorted(version.first for version in choice.versions) == [1, 3]


@pytest.mark.parametrize("exempt_inodes", [set(), {DUMP}])
@in_trio
async def test_one_version_of_several_extents_is_enough_for_its_whole_size(site, exempt_inodes):
    site.exempt_inodes = exempt_inodes
    for _ in range(3):
        await site.write(DUMP, 1, offset=1)
        await site.rewrite(1, {DUMP: 1})
    everything = await chosen(site, Cause.DISK, DISK_BYTES, Grace(0, []))
    choice = await chosen(site, Cause.DISK, everything.size // 2, Grace(0, []))
    assert len(choice.versions + choice.exempt_versions) == 1


@in_trio
async def test_no_other_version_goes_while_a_survey_cannot_hold_all_exempt_ones(site, monkeypatch):
    monkeypatch.setattr("aspenfs.features.snapshots.core.history_survey._CANDIDATES_MAX", 2)
    site.exempt_inodes = {BUILD}
    await site.rewrite(4, {BUILD: 1, DOCUMENT: 1})
    assert (await chosen(site, Cause.DISK, 3 * MIB, Grace(0, []))).versions == []


@pytest.mark.parametrize(
    ("cause", "changed_count", "first_young", "wanted_bytes", "deleted"),
    [
        (Cause.DISK, 5, 0, 1, [0]),
        (Cause.DISK, 5, 0, MIB, [0, 1, 2, 3, 4]),
        (Cause.DISK, 2, 0, MIB, [0, 1]),  # the later moments keep no old name
        (Cause.ROWS, 5, 0, MIB, [0, 1, 2, 3]),  # the budget never takes the last one
        (Cause.BUDGET, 5, 3, MIB, [0, 1]),  # nor one with a young row
    ],
)
@in_trio
async def test_names_cost_the_oldest_moments_and_no_more_of_them_than_helps(
    site, cause, changed_count, first_young, wanted_bytes, deleted
):
    await site.store.txn([], [put(inode_key(DOCUMENT), bytes(50_000))])  # so the oldest moment keeps most
    for number in range(5):
        await site.write(BUILD, 0, offset=number)  # or there would be no change, and no moment
        await site.take()
        if number < changed_count:
            await site.store.txn([], [put(inode_key(DOCUMENT), bytes([number]) * 10_000)])
    choice = await chosen(site, cause, wanted_bytes, Grace(first_young, []))
    assert choice.moments == deleted
    assert choice.versions == []


async def _cut_once(site):
    """Fills the disk beside 1,000 MiB of versions, of which 300 then go."""
    await site.rewrite(11, {DUMP: 100})
    site.fill()
    await site.turn_after(MINUTE_MS)
    assert len(site.having(DUMP)) == 8


@in_trio
async def test_a_cut_that_frees_nothing_is_not_repeated_for_a_writer_that_retries(site):
    await _cut_once(site)
    assert site.space.can_free()
    await site.turn_after(MINUTE_MS)  # the chunks are not collected yet
    site.collect(300, 0)
    for _ in range(3):
        await site.turn_after(MINUTE_MS)
        assert not site.space.can_free()
        assert site.space.reclaimable_bytes() == 0
        site.collect(500, 500)  # the writer removes its partial file
        await site.turn_after(MINUTE_MS)
        site.fill()
    assert len(site.having(DUMP)) == 8


@pytest.mark.parametrize("is_late", [False, True])
@in_trio
async def test_a_full_disk_is_cut_again_once_a_writer_has_got_the_space(site, is_late):
    await _cut_once(site)
    site.collect(300, 0 if is_late else 300)
    if is_late:  # a snapshot of the disk expires
        await site.turn_after(MINUTE_MS)
        site.collect(0, 300)
    site.fill()  # no look at the disk has seen the gain
    await site.turn_after(MINUTE_MS)
    assert len(site.having(DUMP)) < 8


@in_trio
async def test_after_a_cut_that_frees_nothing_the_history_loses_only_what_it_gains(site):
    await _cut_once(site)
    site.collect(300, 0)
    await site.write(DUMP, 1)  # which makes its last 100 MiB a version
    await site.turn_after(MINUTE_MS)
    assert site.space.size.total_bytes // MIB in range(600, 701)
