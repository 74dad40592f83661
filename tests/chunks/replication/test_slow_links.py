"""A slow link makes the wait for a majority long, and one that has stopped ends it."""

from types import SimpleNamespace

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.replication import wire
from aspenfs.chunks.replication.push import ENSURE_TIMEOUT_S
from aspenfs.features.forge.core.lfs.objects import LfsUpload
from aspenfs.limits import CHUNK_PIN_S, KIB, MIB
from tests.support.cluster.chunk_cluster import chunk, cluster, run

RATE = 64 * KIB  # one chunk takes longer than any timeout


def put(node, numbers):
    return [node.volume.chunks.put(chunk(number, MIB)) for number in numbers]


def test_pins_last_through_a_long_wait_and_beyond_it():
    async def main():
        async with cluster(3, off=[3]) as nodes:

            async def collect():
                while True:
                    await trio.sleep(5)
                    await nodes[2].collect()

            nodes.nursery.start_soon(collect)
            nodes.network.bytes_per_s[2] = RATE
            digests = put(nodes[1], range(18))
            put(nodes[1], range(18, 36))  # another writer keeps the link busy
            with trio.fail_after(1.1 * 18 * MIB / RATE):
                await nodes[1].replicator.pusher.ensure(digests)
            await trio.sleep(CHUNK_PIN_S / 2)
            assert all(map(nodes[2].replicator.is_pinned, digests))
            await trio.sleep(600)
            assert nodes.network.asked(2, wire.PUT) == 36

    run(main)


def test_a_link_that_stops_times_out_although_a_learners_link_works():
    async def main():
        async with cluster(2, learners=1) as nodes:

            async def stop():
                await trio.sleep(55)
                nodes.network.bytes_per_s[2] = 0

            nodes.network.bytes_per_s = {2: RATE, 3: RATE}
            nodes.nursery.start_soon(stop)
            with pytest.raises(errors.NoQuorum), trio.fail_after(600):
                await nodes[1].replicator.pusher.ensure(put(nodes[1], range(9)))
            assert trio.current_time() == pytest.approx(55 + ENSURE_TIMEOUT_S, abs=2)

    run(main)


def test_bytes_that_a_peer_receives_and_never_stores_are_no_progress():
    async def main():
        async with cluster(2) as nodes:
            nodes.network.bytes_per_s[2] = MIB
            nodes.network.refusals = [(2, wire.PUT, errors.StorageError("EIO"))] * 100
            with pytest.raises(errors.NoQuorum), trio.fail_after(ENSURE_TIMEOUT_S + 1):
                await nodes[1].replicator.pusher.ensure(put(nodes[1], [1]))

    run(main)


def test_an_lfs_upload_is_read_at_the_pace_of_the_link():
    async def main():
        async with cluster(2) as nodes:
            nodes.network.bytes_per_s[2] = MIB
            objects = SimpleNamespace(chunks=nodes[1].volume.chunks, upload_key=bytes)
            upload = LfsUpload(objects, b"upload", alive=None)
            for number in range(12):
                await upload.add(chunk(number, MIB), 0)
            assert 4 * MIB < nodes.network.delivered[2] < 12 * MIB

    run(main)
