# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Prefixes that were emptied, lost or relocated, and state directories that were copied."""

from dataclasses import replace

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import settings
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects.tier import SWEEP_S
from aspenfs.limits import KIB
from tests.chunks.bucket.memory import MemoryBucket
from tests.chunks.objects.sites import chunks, later, site, virtual
from tests.support.cluster.chunk_cluster import chunk
from tests.support.waiting import until


@virtual
async def test_nothing_is_uploaded_or_evicted_while_the_prefix_has_no_marker():
    async with site() as s:
        old, new = chunks(25), chunks(20, 100)
        await s[1].create(b"old", *old)
        await trio.sleep(2)
        objects, s.bucket.objects = s.bucket.objects, {}  # the store has started without its volume
        with pytest.raises(errors.BucketRefused):
            await s[1].objects.tier.catalog.buckets.confirm(1)  # as the regular probe does
        await s[1].create(b"new", *new)
        await trio.sleep(5)
        assert s[1].has(*old, *new)
        assert not s.bucket.objects
        s.bucket.objects = objects
        await until(lambda: all(map(s.location, new)) and not s[1].has(*old))


@pytest.mark.parametrize("voters", [1, 3])
@virtual
async def test_bytes_written_in_a_restored_cluster_do_not_depend_on_the_old_objects(voters):
    async with site(voters) as s:
        await s.store(f=[chunk(1)])
        await s.connect(owner=b"the original one")
        del s.bucket.objects[s.names()[0]]
        await s[voters].create(b"again", chunk(1))
        await s[voters].create(b"filler", *chunks(6, 10, 200 * KIB))
        await later()
        assert s.location(chunk(1)) is None
        assert all(node.has(chunk(1)) for node in s)


@virtual
async def test_a_move_from_a_store_that_is_gone_takes_what_any_node_has_cached():
    async with site(3) as s:
        for number in range(9):
            await s.store(**{f"f{number}": [chunk(number), chunk(100 + number)]})
        for number in range(9):
            s[2].chunk_store.put(chunk(number))
        s.bucket.failure = errors.BucketUnavailable("gone")
        await s.change(target=2)
        await trio.sleep(4)
        assert (await s[1].objects.progress()).moved == 9
        s.bucket.failure = None
        await trio.sleep(15)
        assert await s[1].objects.progress() == (18, 18, 0, "", 0)


@virtual
async def test_an_abandoned_store_gets_no_request_and_goes_with_its_last_file():
    async with site() as s:
        await s.store(f=[chunk(1)])
        s.bucket.failure, lost = errors.BucketUnavailable("gone"), []
        s.bucket.requests.clear()
        places = settings.read(s[1].store).places
        await s.change(target=2, places={**places, 1: replace(places[1], is_abandoned=True)})

        async def report(flaw):
            lost.extend(flaw.lost)

        await s[1].objects.tier.catalog.buckets.confirm(1)
        await s[1].objects.verify(report, read=False)
        assert lost == [digest_of(chunk(1))]
        await s.remove(b"f")
        await later()
        assert await s[1].objects.progress() == (0, 0, 0, "", 0)
        assert not s.bucket.requests


@virtual
async def test_an_upload_to_the_former_address_of_a_place_is_not_registered():
    async with site() as s:
        s.bucket.delay_s = 5
        await s[1].create(b"f", chunk(1))
        await until(lambda: s.bucket.requests["put"])
        s.buckets[1] = MemoryBucket()
        place = settings.read(s[1].store).places[1]
        await s.change(places={1: replace(place, address=place.address._replace(prefix="copy"))})
        await trio.sleep(15)
        s.drop_caches()
        assert await s[1].read(b"f") == chunk(1)


@virtual
async def test_an_old_copy_of_the_state_deletes_no_object():
    async with site() as original:
        await original.store(f=[chunk(1)])
        await later(60)
        await original.store(g=[chunk(2)])
        await later(60)
    async with site() as copy:  # the same history, up to the first file
        await copy.store(f=[chunk(1)])
        await later(60)
        assert copy.names() == original.names()[:1]
        copy.bucket.objects.update(original.bucket.objects)
        await copy.remove(b"f")
        await later(SWEEP_S)
        assert copy.bucket.objects == original.bucket.objects
        assert "old copy" in str(copy[1].objects.failure)

        del copy.bucket.objects["generation"]
        await later(SWEEP_S)
        assert (copy.names(), copy[1].objects.failure) == ([], None)
