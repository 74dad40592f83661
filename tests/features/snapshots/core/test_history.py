"""What the history of files may lose to its age, its budget and a short disk, and what it must keep."""

from types import SimpleNamespace

import pytest
import trio

from aspenfs.chunks.core.extents import Extent
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks, no_pause
from aspenfs.cluster_time import ClusterClock
from aspenfs.features.files.core.layout import extent_key, pack_extent
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.features.snapshots.core.history import FileHistory, Settings
from aspenfs.features.snapshots.core.history_space import RETURN_NS, Disk, HistorySpace
from aspenfs.limits import MIB
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, put
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.trio_loop import in_trio

MINUTE_MS = 60_000
DAY_MS = 1440 * MINUTE_MS
DISK_BYTES = 10_000 * MIB
ROOMY = Disk(DISK_BYTES, DISK_BYTES // 4, DISK_BYTES // 4)  # exactly the quarter that is to stay free
SHORT = ROOMY._replace(free_bytes=ROOMY.free_bytes - 10 * MIB)
FULL = Disk(DISK_BYTES, 0, 0)
DOCUMENT, DUMP, BUILD = 100, 200, 300  # inodes, each of another user


class Site:
    """A node whose files are bare extents. A chunk has only a length, which is written in its digest."""

    def __init__(self):
        self.clock = FakeClock()
        self.cluster_clock = ClusterClock(self.clock)
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event)
        self.history = FileHistory(Catalog(self.store, self.cluster_clock, no_pause), lambda revision: True)
        self.chunks = RefcountedChunks(self.store, SimpleNamespace(length=lambda digest: int(digest[:16])))
        self.disk = ROOMY
        self.exempt_inodes = set()
        self.space = HistorySpace(
            self.history, self.chunks, self, lambda: self.disk, lambda: DISK_BYTES, lambda *_: None
        )

    def owner_at(self, ino, revision):
        return ino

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
    await site.space.enforce()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    await site.rewrite(1, {DOCUMENT: 1, DUMP: 100})
    await site.space.enforce()
    assert site.having(DUMP) == [0, 2, 3, 4, 5]
    assert site.having(DOCUMENT) == [0, 1, 2, 3, 4, 5]


@in_trio
async def test_exempt_versions_go_first_and_only_as_many_as_needed(site):
    site.exempt_inodes.add(BUILD)
    await site.rewrite(1, {DUMP: 200, BUILD: 50})
    await site.rewrite(4, {DUMP: 90, BUILD: 50})
    await site.space.enforce()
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
    await site.space.enforce()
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
    await site.write(DUMP, 1)
    site.exempt = take_and_overwrite  # a cut asks for it after its survey
    await site.space.enforce()
    assert site.having(DUMP) == [2]
    assert 2 in site.having(DUMP, offset=1)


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
    assert (await site.space.enforce()).total_bytes < MIB
    assert site.space.last_cut().bytes == 0
    assert site.having(DUMP) == [0, 1, 2, 3]


@in_trio
async def test_a_pause_holds_against_the_budget_and_a_short_disk_but_not_a_full_one(site):
    await site.rewrite(5, {DUMP: 200})
    await site.pause()
    for site.disk in (ROOMY, SHORT):
        await site.space.enforce()
        assert site.having(DUMP) == [0, 1, 2, 3, 4]
    site.disk = FULL
    await site.space.enforce()
    assert site.having(DUMP) == [2, 3, 4]


@in_trio
async def test_a_lagging_member_learns_of_a_pause_before_it_cuts(site, monkeypatch):
    await site.rewrite(5, {DUMP: 200})
    with monkeypatch.context() as patch:
        patch.setattr(site.store, "barrier", site.pause)
        await site.space.enforce()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    await site.store.txn([], [delete(PRUNING_PAUSED_KEY)])
    await site.space.enforce()
    assert len(site.having(DUMP)) == 3


@in_trio
async def test_a_pause_that_begins_during_a_cut_prevents_its_next_round(site):
    async def grow_and_pause():
        del site.exempt
        await site.rewrite(1, {DUMP: 200})  # so this round falls short
        await site.pause()
        return set()

    await site.rewrite(5, {DUMP: 200})
    site.exempt = grow_and_pause  # a cut asks for it after its survey
    await site.space.enforce()
    assert len(site.having(DUMP)) == 4


@in_trio
async def test_a_small_history_stays_on_a_short_disk_and_gives_way_on_a_full_one(site):
    await site.rewrite(5, {DUMP: 20})
    site.disk = SHORT
    await site.space.enforce()
    assert site.having(DUMP) == [0, 1, 2, 3, 4]
    site.disk = FULL
    await site.space.enforce()
    assert site.having(DUMP) == [4]


@in_trio
async def test_only_a_short_disk_takes_versions_and_then_waits_for_their_space(site):
    await site.rewrite(5, {DUMP: 100})
    for site.disk in (None, ROOMY):  # None: a bucket has the chunks
        await site.space.enforce()
        assert site.having(DUMP) == [0, 1, 2, 3, 4]
    site.disk = SHORT
    for _ in range(2):
        await site.space.enforce()
        assert site.having(DUMP) == [2, 3, 4]
        site.clock.advance_ms(RETURN_NS // 2 // 10**6)
    await site.space.enforce()
    assert len(site.having(DUMP)) < 3
