# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""Which copies of chunks are saved or delayed, and that enough remain."""

from itertools import count

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.core.references import References
from aspenfs.chunks.objects.bypass import PATIENCE_S, REST_S
from aspenfs.chunks.replication import wire
from aspenfs.chunks.replication.push import RENEW_S, SPREAD_S
from aspenfs.cluster.raft.types import Configuration
from aspenfs.limits import MIB, OBJECT_BYTES, SMALL_CHUNK_BYTES
from tests.chunks.objects.sites import chunks, site, virtual
from tests.support.cluster.chunk_cluster import chunk, on_disk
from tests.support.waiting import until

LARGE = chunk(1, SMALL_CHUNK_BYTES)


def holders(s, data):
    return [node.number for node in s if on_disk(node.chunk_store, data)]


async def write_ahead(node, first):
    """Puts the chunks of half an object before it names any, as a writer ahead of the log does."""
    pieces, references = chunks(OBJECT_BYTES // MIB // 2, first, MIB), References()
    for piece in pieces:
        references.change(node.replicator.put(piece), 1)
    node.store.ahead.needs_chunk = references.deltas.__contains__
    await node.store.txn([], references.operations())
    return pieces


@virtual
async def test_through_names_a_stream_after_its_upload_and_sends_it_to_no_node():
    async with site(3, upload="through", cache_bytes=256 * MIB) as s:
        s.bucket.delay_s, before = 0.1, s[1].store.revision
        pieces = await write_ahead(s[1], 0)
        assert all(map(s.location, pieces))
        assert s[1].store.revision - before == len(s.names()) + 1
        await trio.sleep(3)
        assert not any(s[number].has(piece) for number in (2, 3) for piece in pieces)


@pytest.mark.parametrize(("delay_s", "failure"), [(5, None), (0, errors.BucketRefused("no"))])
@virtual
async def test_a_stream_goes_to_a_majority_while_the_store_is_slow_or_refuses(delay_s, failure):
    async with site(3, upload="through", cache_bytes=256 * MIB) as s:
        s.bucket.delay_s, s.bucket.failure = delay_s, failure
        with trio.fail_after(PATIENCE_S * 1.5):
            for first in 0, 10:
                assert all(len(holders(s, piece)) >= 2 for piece in await write_ahead(s[1], first))
        s.bucket.delay_s, s.bucket.failure = 0, None
        await trio.sleep(REST_S + 1)
        assert not any(s[2].has(piece) or s[3].has(piece) for piece in await write_ahead(s[1], 20))


@pytest.mark.parametrize("data", [chunk(2), LARGE], ids=["small", "large"])
@virtual
async def test_a_write_that_waits_for_its_commit_does_not_wait_for_the_store(data):
    async with site(3, upload="through") as s:
        s.bucket.delay_s = 5
        with trio.fail_after(SPREAD_S / 2):
            await s[1].create(b"f", data)
        assert len(holders(s, data)) >= 2


@pytest.mark.parametrize(("upload", "at_once"), [("through", 0), ("behind", 1)])
@virtual
async def test_copies_of_small_chunks_that_no_writer_needs_are_sent_later_and_together(upload, at_once):
    async with site(3, upload=upload) as s:
        for piece in (pieces := chunks(5)):
            s[1].replicator.put(piece)
            await trio.sleep(SPREAD_S / 10)
            assert s[2].has(piece) + s[3].has(piece) == at_once
        await trio.sleep(SPREAD_S)
        assert all(node.has(*pieces) for node in s)
        assert sum(kind == wire.PUT for _, _, kind, _ in s.network.requests) <= at_once * len(pieces) + 2


@pytest.mark.parametrize("voters", [3, 5])
@virtual
async def test_behind_sends_large_chunks_to_a_majority_and_the_rest_follows_if_the_store_lags(voters):
    async with site(voters) as s:
        s.bucket.delay_s = 30
        await s[1].create(b"f", chunk(2), LARGE)
        await trio.sleep(0.5)
        assert (len(holders(s, LARGE)), len(holders(s, chunk(2)))) == (voters // 2 + 1, voters)
        await until(lambda: len(holders(s, LARGE)) == voters, 3)


@pytest.mark.parametrize("is_full", [False, True])
@virtual
async def test_a_hung_or_full_recipient_is_replaced_and_then_avoided(is_full):
    async with site(3) as s:
        s[2].full, s.network.hung = is_full, set() if is_full else {2}
        pieces = chunks(3, size=SMALL_CHUNK_BYTES)
        with trio.fail_after(RENEW_S * 1.5):
            await s[1].create(b"f", *pieces)
        assert [holders(s, piece) for piece in pieces] == [[1, 3]] * 3
        assert s.network.asked(2, wire.PUT) == 1


@pytest.mark.parametrize(
    ("voters", "connected", "must"), [(1, True, True), (3, False, True), (3, True, False)]
)
@virtual
async def test_only_a_cluster_with_a_store_syncs_its_log_without_its_chunks(voters, connected, must):
    async with site(voters, connected=connected) as s:
        assert s[1].replicator.must_sync_with_log == must


@virtual
async def test_a_node_syncs_before_it_reports_that_it_lacks_nothing():
    async with site(3) as s:
        await trio.sleep(0.1)
        s[3].chunk_store.put(LARGE)
        assert await s[1].replicator.lacking(3) == (0, True)
        assert holders(s, LARGE) == [3]


@virtual
async def test_the_only_voter_syncs_its_chunks_with_its_log_although_a_learner_has_come():
    async with site() as s:
        s.nodes.configuration = Configuration((1,), learners=(2,))
        assert s[1].replicator.must_sync_with_log


@pytest.mark.parametrize("is_full", [False, True])
@virtual
async def test_a_steady_writer_does_not_keep_a_learner_from_being_complete(is_full):
    async def write():
        for number in count():
            await s[1].create(b"f%d" % number, chunk(number, SMALL_CHUNK_BYTES))
            await trio.sleep(0.2)

    async with site(3, cache_bytes=256 * MIB) as s:
        s.nodes.configuration = Configuration((1, 2), learners=(3,))
        s.bucket.delay_s, s[3].full = 30, is_full
        s.nodes.nursery.start_soon(write)
        await trio.sleep(2)
        assert (await s[1].replicator.lacking(3) == (0, True)) != is_full


@virtual
async def test_all_chunks_of_a_hung_recipient_go_to_another_at_once():
    async with site(3, cache_bytes=256 * MIB) as s:
        s.network.hung, s.network.delay_s = {2}, {3: 0.2}
        digests = list(map(s[1].replicator.put, chunks(40, size=SMALL_CHUNK_BYTES)))
        with trio.fail_after(1):
            await s[1].replicator.pusher.ensure(digests)


@pytest.mark.parametrize("distant", [2, 3])
@virtual
async def test_of_two_idle_voters_the_faster_one_gets_the_chunk(distant):
    async with site(3) as s:
        s.network.delay_s = {distant: 0.2}
        await s.store(small=[chunk(2)])
        with trio.fail_after(0.1):
            await s[1].create(b"f", LARGE)
