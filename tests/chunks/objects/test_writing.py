# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Uploads, and the disk as a cache: who waits, and what may be evicted."""

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.local.format import digest_of
from aspenfs.daemon.status.metric_help import HELP
from aspenfs.limits import KIB, MIB, OBJECT_CHUNKS_MAX, OBJECT_WAIT_S
from aspenfs.state_machine.types import add, merge
from aspenfs.vfs.tree import Usage
from tests.chunks.objects.sites import CACHE_BYTES, chunks, later, site, virtual
from tests.support.cluster.chunk_cluster import chunk, damage
from tests.support.files.volumes import CALLER
from tests.support.waiting import until

GONE = errors.BucketUnavailable("the store is gone")
LARGE = chunks(64, size=64 * KIB)  # four times the cache


@virtual
async def test_nothing_runs_without_an_object_store():
    async with site(connected=False) as s:
        objects, disk = s[1].objects, Usage(4096, 100, 50, 0, 0)
        async with objects.holding():
            assert not s[1].store.leases()
        assert (s[1].replicator.objects, objects.figures(), objects.failure) == (None, {}, None)
        assert objects.usage(disk) is disk
        assert not any([*await objects.progress(), await objects.verify(None, read=True)])


@virtual
async def test_small_files_share_objects_that_reveal_nothing():
    async with site(cache_bytes=64 * MIB) as s:
        pieces = chunks(OBJECT_CHUNKS_MAX + 1)
        await s.store(**{f"f{number}": [piece] for number, piece in enumerate(pieces)})
        assert s.bucket.requests["put"] == s[1].objects.figures()["objects"] == 2
        stored = b"".join(s.bucket.objects[name] for name in s.names())
        assert len(stored) == s[1].objects.figures()["objects_bytes"]
        assert pieces[7][:32] not in stored
        assert digest_of(pieces[7]) not in stored
        usage = s[1].objects.usage(Usage(1, 100, 50, 0, 0))
        assert usage[1:3] == (len(stored) + (1 << 50), 1 << 50)


@pytest.mark.parametrize("voters", [1, 3])
@virtual
async def test_small_disks_take_in_more_than_they_hold_while_the_store_restarts(voters):
    async with site(voters) as s:

        async def restart():
            await until(s.names)
            s.bucket.failure = GONE
            await trio.sleep(20)
            assert s[1].objects.failure is GONE
            s.bucket.failure = None

        s.bucket.delay_s = 0.2
        s.nodes.nursery.start_soon(restart)
        handle = await s.open(b"f")
        for number, piece in enumerate(LARGE):
            await handle.write(number * len(piece), piece)
            assert max(node.chunk_store.total_bytes for node in s) < CACHE_BYTES * 1.25
        await trio.sleep(3)
        assert await s[voters].read(b"f") == b"".join(LARGE)
        assert not any(node.replicator.status().missing or node.objects.failure for node in s)


@virtual
async def test_chunks_that_cannot_be_uploaded_show_until_they_are():
    async with site() as s:
        objects, s.bucket.failure = s[1].objects, GONE
        await s[1].create(b"f", *LARGE[:2])
        await trio.sleep(60)
        figures, [(cause, _)] = objects.figures(), objects.warnings()
        assert cause.startswith("131,072 bytes are waiting, and no upload has succeeded for ")
        assert figures["objects_upload_failing"] == 1 < figures["objects_upload_failures_total"]
        assert 55 <= figures["objects_upload_stalled_seconds"] <= 60
        assert figures.keys() <= HELP.keys()
        s.bucket.failure = None
        await trio.sleep(5)
        gauges = "waiting_bytes", "upload_failing", "upload_stalled_seconds"
        assert not any([objects.warnings(), *(objects.figures()[f"objects_{name}"] for name in gauges)])


@virtual
async def test_the_store_stands_in_for_nodes_with_smaller_caches():
    async with site(3, caches={1: 64 * MIB}) as s:
        await s[1].create(b"f", *LARGE)
        assert s[2].chunk_store.total_bytes < CACHE_BYTES * 1.25
        assert all(s.location(piece) or s[2].has(piece) or s[3].has(piece) for piece in LARGE)


@virtual
async def test_deleted_chunks_that_are_still_pinned_do_not_fill_the_cache():
    async with site(3) as s:
        for piece in LARGE:
            await s[1].create(b"f", piece)
            await s.remove(b"f")
        await trio.sleep(3)
        assert s[2].replicator.is_pinned(digest_of(LARGE[0]))
        assert max(node.chunk_store.total_bytes for node in s) < CACHE_BYTES


@pytest.mark.parametrize("failure", [GONE, errors.BucketFull("the store is full")])
@virtual
async def test_a_full_cache_refuses_writes_and_loses_nothing(failure):
    async with site() as s:
        s.bucket.failure = failure
        with pytest.raises(errors.NoSpace, match=str(failure)), trio.fail_after(OBJECT_WAIT_S + 5):
            await s[1].create(b"f", *LARGE)
        await s[1].create(b"small", b"needs no chunk")
        assert await s[1].read(b"f") == b"".join(LARGE[:16])
        s.bucket.failure = None
        await s[1].create(b"g", *LARGE[16:])
        assert await s[1].read(b"f") + await s[1].read(b"g") == b"".join(LARGE)


@pytest.mark.parametrize("upload", ["behind", "through"])
@virtual
async def test_writers_wait_for_an_upload_that_is_slow_but_advances(upload):
    async with site(upload=upload) as s:
        s.bucket.delay_s, s.bucket.is_sending = 1.5 * OBJECT_WAIT_S, True
        handle = await s.open(b"f")
        for number, piece in enumerate(LARGE[: 20 if upload == "behind" else 1]):
            await handle.write(number * len(piece), piece)
        await handle.sync(False)
        assert s.location(LARGE[0])


@virtual
async def test_through_waits_at_close_and_fsync_for_the_chunks_of_that_file():
    async with site(upload="through") as s:
        handle, other = await s.open(b"f"), await s.open(b"g")
        await handle.write(0, chunk(1))
        assert not s.location(chunk(1))
        await handle.flush()
        assert s.location(chunk(1))
        await handle.write(0, chunk(2))
        for s.bucket.failure, seconds in (errors.BucketRefused("no"), 3), (GONE, OBJECT_WAIT_S + 3):
            with pytest.raises(type(s.bucket.failure)), trio.fail_after(seconds):
                await handle.sync(False)
            await other.flush()
        s.bucket.failure = None
        await handle.sync(False)
        assert s.location(chunk(2))
        await handle.write(0, chunk(3))
        await s.change(target=0)
        await handle.flush()
        assert not s.location(chunk(3))


@virtual
async def test_through_uploads_packs_and_messages_before_they_are_named():
    async with site(upload="through") as s:
        counted = s[1].volume.chunks
        for _ in range(2):
            digest = counted.put(chunk(1))
            await counted.txn([], [], {digest: 1})
            assert len(s.names()) == 1
            await later(60)
        s.drop_caches()
        assert await counted.read(digest, 4, 8) == chunk(1)[4:12]


@virtual
async def test_the_leader_uploads_for_a_dead_writer_but_not_for_a_slow_one():
    async with site(3) as s:
        s.bucket.delay_s = 20
        await s[2].create(b"slow", chunk(1))
        await until(lambda: s.location(chunk(1)))
        assert s.bucket.requests["put"] == 1
        s.bucket.delay_s = 0
        await s[2].create(b"dead", chunk(2))
        await until(lambda: all(node.has(chunk(2)) for node in s))
        assert not s.location(chunk(2))
        s.kill(s[2])
        await trio.sleep(1)
        damage(s[1], chunk(2))
        await until(lambda: s.location(chunk(2)))


@virtual
async def test_eviction_needs_a_durable_location_and_a_majority_and_spares_what_is_read():
    async with site(cache_bytes=2 * MIB) as s:
        pieces, store = LARGE[:20], s[1].store
        store.floor = store.revision
        await s[1].create(b"f", *pieces)
        await s[1].read(b"f", 0, 1)
        await s.change(cache_bytes=MIB)
        await trio.sleep(3)
        store.floor, store.lagging = None, True
        await trio.sleep(3)
        assert s[1].has(*pieces)
        store.lagging = False
        await trio.sleep(1)
        assert [s[1].has(piece) for piece in pieces[:2]] == [True, False]


@virtual
async def test_the_cache_leaves_room_on_its_disk():
    async with site(cache_bytes=None) as s:
        for s.disk_size, limit in ((800 * MIB, 700 * MIB), 200 * MIB), ((800 * MIB, 150 * MIB), 50 * MIB):
            await trio.sleep(1)
            assert s[1].objects.figures()["objects_cache_limit_bytes"] == limit


@virtual
async def test_an_evicted_chunk_is_partly_overwritten_and_named_again_without_the_store():
    async with site(3) as s:
        await s.store(f=[chunk(1)])
        s.bucket.failure = GONE
        handle = await s[2].tree.open((await s[2].tree.lookup(1, b"f")).ino, 2, CALLER)
        await handle.write(100, b"new")
        from_group = [merge(CHUNK_PREFIX + digest_of(chunk(1)), add(0, 1))]  # groups compare no counts
        await s[2].store.txn([], from_group)
        s.bucket.failure = None
        assert await s[3].read(b"f") == chunk(1)[:100] + b"new" + chunk(1)[103:]


@virtual
async def test_writing_the_bytes_of_a_lost_object_again_restores_them():
    async with site() as s:
        await s.store(f=[chunk(1)])
        del s.bucket.objects[s.names()[0]]
        await s.store(g=[chunk(1)])
        assert await s[1].read(b"f") == chunk(1)


@virtual
async def test_a_node_without_a_majority_uploads_nothing():
    async with site() as s:
        await s[1].create(b"f", chunk(1))
        s[1].store.lagging = True
        await trio.sleep(5)
        assert not s.names()


@virtual
async def test_a_chunk_that_is_pinned_during_the_barrier_is_not_evicted():
    async with site() as s:

        async def barrier():
            s[1].replicator.pins.add(digest_of(LARGE[0]))

        s[1].store.barrier = barrier
        await s[1].create(b"f", *LARGE)
        assert [s[1].has(piece) for piece in LARGE[:2]] == [True, False]


@virtual
async def test_eviction_waits_for_another_compaction():
    async with site() as s:
        await s.store(f=LARGE[:3])
        s[1].chunk_store.sync()
        compaction = s[1].chunk_store.collect()
        next(compaction)
        await s[1].create(b"g", *LARGE[3:16])
        await trio.sleep(3)
        assert s[1].has(*LARGE[3:16])
        compaction.close()
        await until(lambda: not s[1].has(LARGE[3]))


@virtual
async def test_a_writer_that_waits_for_the_cache_ends_the_lingering():
    async with site() as s:
        with trio.fail_after(0.9):
            await s[1].create(b"f", *LARGE[:20])


@virtual
async def test_a_chunk_that_is_damaged_on_the_only_disk_holds_up_no_other():
    async with site(connected=False) as s:
        await s[1].create(b"f", chunk(1), chunk(2))
        damage(s[1], chunk(1))
        await s.connect()
        await until(lambda: s.location(chunk(2)))
        assert not s.location(chunk(1))


@virtual
async def test_full_disks_refuse_writes_again_after_a_move_to_them():
    async with site(3, target=0) as s:
        s[2].full = s[3].full = True
        with pytest.raises(errors.NoSpace):
            await s[1].create(b"f", chunk(1))
