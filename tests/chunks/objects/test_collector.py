# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Deleting, repacking and moving objects."""

import trio

from aspenfs import errors
from aspenfs.chunks.bucket.port import ListedObject
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects import orphan_objects, rows
from aspenfs.chunks.objects.tier import SWEEP_S
from tests.chunks.objects.sites import CACHE_BYTES, chunks, later, site, virtual
from tests.support.cluster.chunk_cluster import TrioClock, chunk
from tests.support.waiting import until
from tests.support.wrong_clock import a_year_ahead


@virtual
async def test_an_object_goes_a_grace_period_after_its_last_name():
    async with site(3) as s:
        await s.store(f=[chunk(1)])
        await s.remove(b"f")
        await later(200)
        await s[1].collect()
        assert await s[2].replicator.objects.unlocated([digest_of(chunk(1))]) == []  # a writer relies on it
        await later(200)
        assert await s[3].replicator.fetch(digest_of(chunk(1))) == chunk(1)
        await later()
        assert (s.names(), s.nodes.named(chunk(1)), rows.totals(s[1].store, 1)) == ([], -1, (0, 0))


@virtual
async def test_an_object_is_repacked_when_half_of_it_is_dead():
    async with site() as s:
        await s.store(f=[chunk(1)], g=[chunk(2)], h=[chunk(3)])
        (old,) = s.names()
        await s.remove(b"f")
        await later()
        assert s.names() == [old]
        await s.remove(b"g")
        await later()
        _, new = s.names()
        await later()
        assert s.names() == [new]
        assert await s[1].read(b"h") == chunk(3)


@virtual
async def test_a_leader_that_lags_deletes_nothing_that_was_named_again():
    async with site(3) as s:
        await s[1].create(b"f", chunk(1))
        await trio.sleep(2)
        await s.remove(b"f")
        s[1].store.lagging = True
        await s[2].create(b"g", chunk(1))
        await later()
        s.drop_caches()
        assert await s[2].read(b"g") == chunk(1)


@virtual
async def test_a_running_backup_suspends_collection():
    async with site() as s:
        await s.store(f=[chunk(1)])
        async with s[1].objects.holding():
            await s.remove(b"f")
            for _ in range(4):
                await later(200)
            assert await s[1].replicator.fetch(digest_of(chunk(1))) == chunk(1)
        await later()
        assert not s.names()


@virtual
async def test_an_empty_object_is_kept_for_earlier_backups_only():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.change(keep_until_ns=TrioClock().time_ns() + 3600 * 10**9)
        await s.remove(b"f")
        for _ in range(4):
            await later()
        assert s.names()
        await s.change(keep_until_ns=1 << 62)
        await later(SWEEP_S)
        await later()
        assert not s.names()


@virtual
async def test_an_object_that_a_backup_may_need_stays_while_the_clocks_have_no_majority(monkeypatch):
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.change(keep_until_ns=TrioClock().time_ns())
        with monkeypatch.context() as patch:
            patch.setattr(s[1].objects.tier.collector, "_clock", a_year_ahead(TrioClock()))
            await s.remove(b"f")
            for _ in range(4):
                await later()
            assert s.names()
        await later(SWEEP_S)
        await later()
        assert not s.names()


@virtual
async def test_a_member_whose_clock_is_ahead_takes_no_upload_for_an_orphan(monkeypatch):
    async with site() as s:
        await s.store(f=[chunk(1)])
        monkeypatch.setattr(s[1].objects.tier, "_clock", a_year_ahead(TrioClock()))
        await s.bucket.put(rows.name_of(bytes(16)), b"")
        await later(SWEEP_S)
        assert len(s.names()) == 2


@virtual
async def test_nothing_is_deleted_under_a_prefix_without_this_clusters_marker():
    async with site() as s:
        await s.store(f=[chunk(1)])
        del s.bucket.objects["owner"]
        await s.remove(b"f")
        await later()
        assert s.names()
        assert "marker" in str(s[1].objects.failure)


@virtual
async def test_a_restored_cluster_only_reads():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.connect(owner=b"the original one")
        await s[1].create(b"new", *chunks(60, 10))
        assert await s[1].read(b"f") == chunk(1)
        await s.remove(b"f")
        await later(SWEEP_S)
        assert set(s.bucket.requests) == {"get"}
        assert rows.totals(s[1].store, 1) == (0, 0)
        assert s[1].has(*chunks(60, 10))


@virtual
async def test_an_upload_that_was_swept_as_a_stray_is_not_registered():
    async with site() as s:
        store_it, resumed = s.bucket.put, trio.Event()

        async def stall(name, data, rename=None):
            await store_it(name, data)
            await resumed.wait()

        s.bucket.put = stall
        await s[1].create(b"f", chunk(1))
        await until(s.names)
        s.bucket.failure = errors.BucketUnavailable("gone")
        await later(SWEEP_S)
        s.bucket.failure = None
        await later(SWEEP_S)
        assert not s.names()
        resumed.set()
        await until(lambda: s.location(chunk(1)))
        s.drop_caches()
        assert await s[1].read(b"f") == chunk(1)


async def moved(node):
    with trio.fail_after(60):
        while (progress := await node.objects.progress()).moved < progress.chunks or progress.former_objects:
            assert progress.chunks
            await trio.sleep(0.5)


@virtual
async def test_chunks_move_to_a_store_to_another_and_back_across_failures():
    async with site(3, connected=False) as s:
        pieces = chunks(130)
        await s[1].create(b"f", *pieces)
        await s.connect()
        await s[2].create(b"g", chunk(999))
        assert await s[2].objects.progress() == (131, 0, 0, "", 130)
        await moved(s[2])
        assert sorted(pieces[:100], key=s.location) == pieces[:100]
        await until(lambda: all(node.chunk_store.total_bytes < CACHE_BYTES for node in s))

        s.buckets[2].failure = errors.BucketFull("full")
        await s.change(target=2)
        await until(lambda: s[1].objects.failure)
        s[1].leads, s[2].leads, s.buckets[2].failure = False, True, None
        await moved(s[3])
        assert not s.names(1)

        s[2].full = True
        await s.change(target=0)
        await until(lambda: "no space" in str(s[2].objects.failure))
        s[2].full = False
        await moved(s[3])
        assert not s.names(2)
        await until(lambda: all(node.has(*pieces) for node in s))


@virtual
async def test_a_move_to_the_disks_trusts_no_confirmation_from_before_an_eviction():
    async with site(3) as s:
        await s.store(f=[chunk(1)])
        s.network.down.update((2, 3))
        await s.change(target=0)
        await trio.sleep(12)
        assert s.location(chunk(1))
        s.network.down.clear()
        await until(lambda: not s.location(chunk(1)))
        assert sum(node.has(chunk(1)) for node in s) >= 2


@virtual
async def test_a_lost_object_does_not_stop_the_move_of_the_others():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.store(g=[chunk(2)])
        del s.bucket.objects[s.names()[0]]
        await s.change(target=2)
        await trio.sleep(3)
        progress = await s[1].objects.progress()
        assert progress[:3] == (2, 1, 1)
        assert "missing or damaged" in progress.failure
        await s.remove(b"f")
        await later()
        assert await s[1].objects.progress() == (1, 1, 0, "", 0)


@virtual
async def test_cached_chunks_move_away_from_a_store_that_is_gone():
    async with site() as s:
        for number in range(9):
            await s[1].create(b"f%d" % number, chunk(number))
            await trio.sleep(2)
        s.bucket.failure = errors.BucketUnavailable("gone")
        await s.change(target=0)
        await trio.sleep(3)
        assert await s[1].objects.progress() == (9, 9, 9, "gone", 0)


@virtual
async def test_work_that_finds_no_room_in_memory_is_found_by_a_search(monkeypatch):
    for module in "backlog", "collector":
        monkeypatch.setattr(f"aspenfs.chunks.objects.{module}.OBJECT_QUEUE_MAX", 0)
    async with site(3) as s:
        await trio.sleep(2)
        await s[2].create(b"f", chunk(1))
        s.kill(s[2])
        await until(s.names)
        await s.remove(b"f")
        await later()
        assert not s.names()


@virtual
async def test_a_sweep_spares_an_object_that_was_registered_after_the_listing():
    async with site(3) as s:
        s[3].store.lagging = True
        await s.store(f=[chunk(1)])
        listing = s.bucket.list

        async def late(prefix, after):
            return (
                []
                if after
                else [ListedObject(rows.name_of(bytes(16)), 100, 0), *await listing(prefix, after)]
            )

        s.bucket.list = late
        await orphan_objects.sweep(s[3].objects.tier.catalog, 1, 1 << 62)
        assert await s[1].read(b"f") == chunk(1)


@virtual
async def test_a_move_deletes_nothing_during_a_backup():
    async with site() as s:
        await s.store(f=[chunk(1)])
        async with s[1].objects.holding():
            await s.change(target=2)
            await trio.sleep(3)
            assert await s[1].objects.verify(None, read=True) == len(s.names(1) + s.names(2)) == 2
        await later()
        assert not s.names(1)
