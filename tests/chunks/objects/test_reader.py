# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Reads from objects: how many requests they take, and what happens when the store fails."""

import gc
import sys

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.reader import UNREAD_S, CacheAdmission
from aspenfs.chunks.objects.tier import SWEEP_S
from aspenfs.features.files.core.read_ahead import ReadAhead
from aspenfs.limits import MIB
from aspenfs.state_machine.types import delete
from tests.chunks.objects.sites import chunks, later, site, virtual
from tests.support.cluster.chunk_cluster import chunk
from tests.support.waiting import until


@virtual
async def test_a_sequential_reader_is_served_by_parallel_requests_and_a_random_one_gets_no_more():
    async with site(cache_bytes=256 * MIB) as s:
        pieces = chunks(32, size=MIB)
        await s.store(f=pieces)
        for number in 20, 5, 30:
            await s[1].read(b"f", number * MIB, 4096)
        assert s[1].objects.figures()["objects_downloaded_bytes_total"] // MIB == 3
        s.drop_caches()
        s.bucket.requests.clear()
        s.bucket.delay_s = 0.1
        with trio.fail_after(0.45):
            for number, piece in enumerate(pieces):
                assert await s[1].read(b"f", number * MIB, MIB) == piece
        assert s.bucket.requests["get"] < 16
        assert s[1].objects.figures()["objects_downloaded_bytes_total"] // MIB == 3 + 32


@virtual
async def test_a_long_read_is_cached_when_it_is_repeated():
    async with site(cache_bytes=256 * MIB) as s:
        pieces, cached = chunks(64, size=MIB), []
        await s.store(f=pieces)
        for _ in range(2):
            for number, piece in enumerate(pieces):
                assert await s[1].read(b"f", number * MIB, MIB) == piece
            await trio.sleep(UNREAD_S + 2)
            cached.append([number for number, piece in enumerate(pieces) if s[1].has(piece)])
        assert cached == [[*range(20), *range(32, 64)], [*range(64)]]
        assert s[1].objects.figures()["objects_downloaded_bytes_total"] // MIB == 64 + 12


def test_repeated_reads_of_more_objects_than_are_remembered_get_cached_too():
    admission, missing = CacheAdmission(4), [bytes([number]) for number in range(32)]
    for _ in range(6):
        for name in missing.copy():
            admission.note_request(name, is_long_read=True)
            if admission.admits(name):
                missing.remove(name)
    assert not missing


@virtual
async def test_a_long_read_ahead_ends_with_an_object():
    async with site(cache_bytes=256 * MIB) as s:
        pieces = chunks(17, size=MIB)
        await s.store(f=pieces)
        s[1].objects.tier.reader.read_ahead(list(map(digest_of, pieces[:9])))
        await trio.sleep(1)
        catalog = s[1].objects.tier.catalog
        assert (catalog.downloads, catalog.downloaded_bytes // MIB) == (3, 12)


@virtual
async def test_small_files_bring_their_neighbours():
    async with site(cache_bytes=64 * MIB) as s:
        pieces = chunks(50)
        await s.store(**{f"f{number}": [piece] for number, piece in enumerate(pieces)})
        for number in 40, 3, 17, 29:
            assert await s[1].read(b"f%d" % number) == pieces[number]
        await until(lambda: s[1].has(*pieces))
        assert s.bucket.requests["get"] == 3


@virtual
async def test_small_files_in_objects_of_their_own_are_fetched_ahead_of_a_reader_of_many():
    async with site(cache_bytes=64 * MIB) as s:
        pieces = chunks(60)
        for number, piece in enumerate(pieces):
            await s.store(**{f"f{number}": [piece]})
        await s.store(large=[chunk(99, MIB)])
        s.bucket.delay_s, catalog = 0.1, s[1].objects.tier.catalog
        with trio.fail_after(1.5):
            for number, piece in enumerate(pieces):
                assert number > 2 or catalog.downloads == number
                assert await s[1].read(b"f%d" % number) == piece
        await trio.sleep(1)
        assert catalog.downloads == len(pieces)


@virtual
async def test_without_the_store_the_caches_of_all_nodes_serve():
    async with site(3) as s:
        await s.store(f=[chunk(1)], g=[chunk(2)])
        await s[2].read(b"f")
        s.bucket.delay_s, s.bucket.failure = 5, errors.BucketUnavailable("gone")
        with trio.fail_after(2):
            assert await s[3].read(b"f") == chunk(1)
        with pytest.raises(errors.BucketUnavailable), trio.fail_after(6):
            await s[3].read(b"g")
        assert s[3].objects.failure
        s.bucket.delay_s, s.bucket.failure = 0, None
        await until(lambda: not s[3].objects.failure)
        assert await s[3].read(b"g") == chunk(2)


@virtual
async def test_a_new_node_lacks_only_what_is_not_uploaded():
    async with site(3) as s:
        await s.store(f=chunks(3))
        s[3].replicator.state_replaced()
        await trio.sleep(1)
        assert await s[1].replicator.lacking(3) == (0, True)
        await s[1].create(b"g", chunk(9))
        s[3].chunk_store.delete([digest_of(chunk(9))])
        assert await s[3].read(b"g") == chunk(9)
        assert not s.bucket.requests["get"]


@virtual
async def test_a_reader_that_lags_follows_a_chunk_that_has_moved():
    async with site(3) as s:
        await s.store(f=[chunk(1)])
        store = s[3].store

        async def barrier():
            store.follow()

        store.lagging, store.barrier = True, barrier
        await s.change(target=2)
        await until(lambda: not s.names(1))
        assert await s[3].replicator.fetch(digest_of(chunk(1))) == chunk(1)


@virtual
async def test_a_fetched_chunk_is_freed_without_a_collection_of_cycles():
    async with site() as s:
        await s.store(f=[chunk(1)])
        gc.disable()
        try:
            data, fresh = await s[1].read(b"f"), chunk(2)
            assert data is s[1].chunk_store.recall(digest_of(data))
            await trio.sleep(1)
            s.drop_caches()
            counts = sys.getrefcount(data), sys.getrefcount(fresh)
        finally:
            gc.enable()
        assert counts[0] == counts[1]


@pytest.mark.parametrize(("is_full", "kept"), [(False, 8), (True, 12)])
@virtual
async def test_a_reader_leaves_only_its_latest_chunks_in_memory_if_the_disk_has_the_others(is_full, kept):
    async with site(cache_bytes=256 * MIB) as s:
        pieces = chunks(12)
        await s.store(f=pieces)
        s[1].full = is_full
        for piece in pieces:
            await s[1].replicator.fetch(digest_of(piece))
        assert [piece for piece in pieces if s[1].chunk_store.recall(digest_of(piece))] == pieces[-kept:]


async def check(node, *, read):
    flaws = []

    async def report(flaw):
        flaws.append(flaw)

    await node.objects.verify(report, read=read)
    return flaws


@virtual
async def test_damage_is_never_served_and_a_check_mends_it_from_any_cache():
    async with site(3) as s:
        await s.store(f=[chunk(1)], g=[chunk(2)])
        await s[2].read(b"g")
        (name,) = s.names()
        s.bucket.unlisted.add(name)
        assert await check(s[1], read=True) == []
        s.bucket.objects[name] = s.bucket.objects[name][:-20] + bytes(20)
        assert await check(s[1], read=False) == []
        assert [flaw.is_mended for flaw in await check(s[1], read=True)] == [True]
        s.drop_caches()
        assert await s[3].read(b"g") == chunk(2)
        s.bucket.objects[name] = bytes(len(s.bucket.objects[name]))
        with pytest.raises(errors.Unavailable, match=name):
            await s[3].read(b"f")
        del s.bucket.objects[name]
        assert [flaw.lost for flaw in await check(s[1], read=False)] == [(digest_of(chunk(1)),)]
        await s.remove(b"f")
        assert await check(s[1], read=False) == []
        s.bucket.failure = errors.BucketUnavailable("gone")
        with pytest.raises(errors.BucketUnavailable):
            await check(s[1], read=False)


@virtual
async def test_foreign_objects_and_lost_rows_are_reported_and_nothing_is_deleted():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s[1].store.txn([], [delete(next(rows.objects(s[1].store)).key)])
        for name in "objects/notes.txt", rows.name_of(bytes(16)):
            await s.bucket.put(name, b"somebody else's")
        assert len(await check(s[1], read=False)) == 3
        await later(SWEEP_S)
        assert len(s.names()) == 3
        assert ["not written by this" in flaw.text for flaw in await check(s[1], read=False)] == [True] * 2


@virtual
async def test_the_empty_object_of_an_interrupted_upload_is_an_orphan():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.bucket.put(rows.name_of(bytes(16)), b"")
        assert await check(s[1], read=False) == []
        await later(SWEEP_S)
        assert len(s.names()) == 1


def test_read_ahead_forgets_the_file_that_was_read_longest_ago():
    ahead = ReadAhead()
    for ino in range(1000):
        ahead.advance(ino, 0, MIB)
        assert not ahead.neighbours(ino % 100 * 1000)
    assert ahead.advance(999, MIB, 2 * MIB) == (5 * MIB, 10 * MIB)
    assert ahead.advance(0, MIB, 2 * MIB) == (2 * MIB, 2 * MIB)


@virtual
async def test_queued_requests_share_the_failure_of_those_before_them():
    async with site() as s:
        for number in range(20):
            await s.store(**{f"f{number}": [chunk(number)]})
            await s[1].read(b"f%d" % number)
        s.drop_caches()
        s.bucket.delay_s, s.bucket.failure = 30, errors.BucketUnavailable("gone")
        digests = list(map(digest_of, chunks(20)))
        s[1].objects.tier.reader.read_ahead(digests)
        with pytest.raises(errors.BucketUnavailable), trio.fail_after(31):
            await s[1].replicator.fetch(digests[-1])
