# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Work on objects that another change overtakes, or that reaches a bound."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import probes, settings
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.tier import SWEEP_S
from aspenfs.features.files.core.content import FileContent
from aspenfs.features.files.core.writer import FileWriter
from aspenfs.limits import CHUNK_FACTS_MAX, MIB, OBJECT_BYTES, OBJECT_UPLOADS_MAX
from aspenfs.state_machine.types import put
from tests.chunks.objects.sites import chunks, later, site, virtual
from tests.support.cluster.chunk_cluster import chunk
from tests.support.waiting import until


def overtake(node, key_prefix, change):
    """Awaits `change` just before the node's next transaction that begins by writing such a key."""
    usual = node.store.before_propose

    async def before_propose(command):
        if command.body[1][0][1].startswith(key_prefix):
            node.store.before_propose = usual
            await change()
        await usual(command)

    node.store.before_propose = before_propose


@virtual
async def test_two_changes_of_the_settings_both_take_effect():
    async with site(3) as s:
        overtake(s[2], settings.KEY, partial(s.change, upload="through"))
        await settings.change(s[2].store, lambda old: replace(old, cache_bytes=5 * MIB))
        now = settings.read(s[3].store)
        assert (now.upload, now.cache_bytes) == ("through", 5 * MIB)


@virtual
async def test_a_backup_that_begins_just_before_a_deletion_keeps_the_object():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.remove(b"f")
        overtake(s[1], rows.DEFERRALS, partial(s[1].store.txn, [], [put(rows.HOLDS + bytes(8), b"")]))
        await later()
        assert (s.location(chunk(1)), len(s.names())) == (None, 1)


@virtual
async def test_a_borrowed_chunk_moves_to_the_disks_although_the_settings_change_meanwhile():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.connect(owner=b"the original one")
        await s[1].create(b"again", chunk(1))
        overtake(s[1], b"f/b", partial(s.change, upload="through"))
        await until(lambda: s.location(chunk(1)) is None)


@virtual
async def test_a_daemon_that_ends_first_moves_its_borrowed_chunks_to_the_disks():
    async with site() as s:
        await s.store(f=[chunk(1)])
        await s.connect(owner=b"the original one")
        await s[1].create(b"again", chunk(1))
        assert s.location(chunk(1))
        await s[1].objects.tier.finish()
        assert s.location(chunk(1)) is None


@virtual
async def test_repacking_reports_a_store_that_is_gone_and_goes_on_later():
    async with site() as s:
        await s.store(kept=[chunk(1)], dead=chunks(2, 2))
        before = s.location(chunk(1))
        await s.remove(b"dead")
        s.bucket.failure = errors.BucketUnavailable("gone")
        await later()
        assert s[1].objects.tier.collector.failure is s.bucket.failure
        s.bucket.failure = None
        await later()
        assert s.location(chunk(1)) != before


@virtual
async def test_a_move_queues_little_and_ends_when_it_is_taken_back():
    async with site(connected=False) as s:
        await s[1].create(b"f", *chunks((OBJECT_UPLOADS_MAX + 3) * OBJECT_BYTES // MIB, size=MIB))
        await s.connect(cache_bytes=256 * MIB)
        s.bucket.delay_s, tier = 10, s[1].objects.tier
        await trio.sleep(5)
        assert tier.uploader.queued_bytes <= 2 * OBJECT_BYTES + MIB
        await s.change(target=0)
        sent = s.bucket.requests["put"]
        await until(lambda: tier.uploader.is_idle)
        assert not await tier.catalog.write({digest_of(chunk(1)): chunk(1)})
        assert (s.names(), s.bucket.requests["put"]) == ([], sent)


@virtual
async def test_a_chunk_that_is_written_twice_is_queued_once():
    async with site() as s:
        await s[1].create(b"f", chunk(1), chunk(1))
        assert s[1].objects.figures()["objects_queued_bytes"] == len(chunk(1))


@virtual
async def test_unqueued_chunks_are_uploaded_on_demand_and_only_the_latest_are_remembered():
    async with site(cache_bytes=64 * MIB) as s:
        digests = [s[1].chunk_store.put(b"%d" % number) for number in range(CHUNK_FACTS_MAX + 1)]
        uploader = s[1].objects.tier.uploader
        for some in digests[:1], digests[1:]:
            assert await uploader.ensure_durable(some)
        assert list(filter(uploader.may_expire, digests)) == digests[:1]


@virtual
async def test_only_the_leader_lists_the_store():
    async with site() as s:
        s[1].leads = False
        await later(SWEEP_S)
        assert not s.bucket.requests["list"]


@virtual
async def test_a_probe_of_an_unknown_place_is_refused():
    async with site(3) as s:
        probes.BucketProbes(s[2].store, s[2].objects.tier.catalog.buckets, s.network.ports[2], list)
        with pytest.raises(errors.ProtocolError, match="unknown object store"):
            await s.network.ports[1].request(2, probes.KIND, 0, timeout_s=1)


@virtual
async def test_a_read_gives_up_on_a_file_that_is_rewritten_during_every_fetch():
    async with site(3, connected=False) as s:
        ino, fetch = await s[1].create(b"f", chunk(0)), s[3].replicator.fetch
        s[3].chunk_store.delete([digest_of(chunk(0))])
        s[3].full, writer = True, FileWriter(s[1].volume, FileContent(s[1].volume))

        async def overtaken(digest, ahead):
            await writer.write(ino, 0, chunk(s[1].store.revision))
            return await fetch(digest, ahead)

        s[3].replicator.fetch = overtaken
        with pytest.raises(errors.Corrupt):
            await s[3].read(b"f")
