"""Chunks over the links that nodes really have: TLS on loopback, disks, syncs in threads."""

from pathlib import Path

import trio

from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.replication.group_sync import GroupSync
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.cluster.raft.types import Configuration, NodeId
from aspenfs.host.disk import RealDisk
from aspenfs.limits import KIB, MIB
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.cluster.chunk_cluster import chunk, on_disk
from tests.support.cluster.nodes import CLOCK, ENTROPY, Node, in_trio_without_leaks, make_nodes, running
from tests.support.waiting import until


class Host:
    def __init__(self, directory: Path, node: Node) -> None:
        self.chunk_store = ChunkStore.open(RealDisk(directory))
        store = MemoryStore(CLOCK, ENTROPY, trio.Event)
        self.replicator = ChunkReplicator(
            self.chunk_store,
            store,
            node.network,
            lambda: Configuration((1, 2, 3)),
            NodeId(node.id),
            CLOCK,
            GarbageCandidates(store),
            sync=GroupSync(self.chunk_store.sync, lambda: self.chunk_store.dirty),
            leads=lambda: node.id == 1,
        )

    def has(self, data: bytes) -> bool:
        return self.chunk_store.has(digest_of(data))


@in_trio_without_leaks
async def test_chunks_of_all_sizes_are_pushed_and_fetched_over_tls(tmp_path: Path) -> None:
    nodes = make_nodes(tmp_path, 3)
    hosts = [Host(tmp_path / f"b{node.id}", node) for node in nodes]
    sizes = [MIB, 1, MIB, 16 * KIB, 700 * KIB, MIB, MIB, MIB, 4 * KIB, MIB]
    pieces = [chunk(number, size) if size > 4 else b"x" for number, size in enumerate(sizes)]
    try:
        async with running(*nodes) as nursery:
            for host in hosts:
                await nursery.start(host.replicator.run)
            first, second, third = hosts
            digests = [first.replicator.put(piece) for piece in pieces]
            await first.replicator.pusher.ensure(digests)
            for piece in pieces:  # on a majority, not of all the same one
                assert sum(on_disk(host.chunk_store, piece) for host in hosts) >= 2
            await until(lambda: all(map(second.has, pieces)) and all(map(third.has, pieces)), what="pushed")
            await until(lambda: nodes[0].network.delivered_bytes(2) > sum(sizes), what="acknowledged")
            third.chunk_store.delete(digests)
            assert await third.replicator.fetch(digests[0], digests[1:]) == pieces[0]
            await until(lambda: all(map(third.has, pieces)), what="fetched ahead")
            assert await first.replicator.lacking(NodeId(3)) == (0, True)
    finally:
        for host in hosts:
            host.chunk_store.close()
