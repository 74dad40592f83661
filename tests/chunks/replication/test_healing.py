"""Damage that the chunk store has recorded ends without a reader."""

import pytest
import trio

from aspenfs.chunks.replication.healing import ChunkHealer
from tests.support.cluster.chunk_cluster import chunk, cluster, damage, run

pytestmark = pytest.mark.parametrize("byte", [30, 100], ids=["header", "data"])


async def damage_and_heal(node, byte):
    damage(node, chunk(1), byte)
    list(node.chunk_store.verify())
    node.cluster.nursery.start_soon(ChunkHealer(node.replicator, node.volume.chunks.garbage).run)
    await trio.sleep(5)
    await node.collect()


@pytest.mark.parametrize("is_peer_away", [False, True])
def test_a_peers_copy_replaces_a_damaged_one(byte, is_peer_away):
    async def main():
        async with cluster(2) as nodes:
            await nodes[1].create(b"f", chunk(1), chunk(2))
            nodes.network.down = {2} if is_peer_away else set()
            await damage_and_heal(nodes[1], byte)
            assert nodes[1].chunk_store.stats().damaged == is_peer_away
            nodes.network.down.clear()
            await trio.sleep(5)
            stats = nodes[1].chunk_store.stats()
            assert (stats.chunks, stats.damaged, stats.repaired) == (2, 0, 1)

    run(main)


@pytest.mark.parametrize("is_named", [False, True])
def test_the_only_copy_is_deleted_only_if_nothing_names_it(byte, is_named):
    async def main():
        async with cluster(1) as nodes:
            nodes[1].chunk_store.put(chunk(1))
            await nodes[1].create(b"f", chunk(1 if is_named else 2))
            await damage_and_heal(nodes[1], byte)
            assert nodes[1].chunk_store.stats().damaged == is_named

    run(main)
