"""Bytes that nothing names any more go only when no start of the node can ask for them again."""

from pathlib import Path

import trio

from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.objects.rows import Manifest, registration
from aspenfs.features.files.core import layout
from aspenfs.state_machine.types import add, merge
from tests.support.cluster.node_on_disk import Node, opened
from tests.support.files.volumes import CALLER


def test_a_node_killed_after_collecting_garbage_starts_again(tmp_path: Path) -> None:
    async def test() -> None:
        node = Node(tmp_path)
        await node.volume.format()
        await node.make_and_remove(b"f", bytes(20_000))
        await ChunkCollector(node.volume.chunks).collect()
        await node.store.committed()
        node.die()
        with opened(tmp_path) as again:
            assert again.tree.content.read(1, 0, 1, 0) == b""
            assert again.volume.inode_count() == 1

    trio.run(test)


def test_an_entry_that_names_an_evicted_chunk_is_replayed(tmp_path: Path) -> None:
    async def test() -> None:
        node, digest = Node(tmp_path), bytes(32)
        await node.store.txn([], registration(Manifest.of_chunks(1, bytes(16), [(digest, b"evicted")])))
        await node.store.txn([], [merge(CHUNK_PREFIX + digest, add(0, 1))])
        revision = await node.store.committed()
        node.die()
        with opened(tmp_path) as again:
            assert again.store.revision >= revision
            assert next(again.store.scan(CHUNK_PREFIX, b"f/c"))[1].value[:8] == layout.I64(1)

    trio.run(test)


def test_a_node_killed_after_a_write_into_a_lost_chunk_starts_again(tmp_path: Path) -> None:
    async def test() -> None:
        with opened(tmp_path) as node:
            await node.volume.format()
            attr, handle = await node.tree.create(1, b"f", 0o644, 2, CALLER)
            await handle.write(0, bytes(200_000))
            await handle.release()
        node = Node(tmp_path)
        node.chunk_store.delete(list(node.chunk_store.digests()))
        handle = await node.tree.open(attr.ino, 2, CALLER)
        await handle.write(100_000, b"new")
        await handle.release()
        await node.store.committed()
        node.die()
        with opened(tmp_path) as again:
            assert bytes(again.tree.content.read(attr.ino, 100_000, 3, 200_000)) == b"new"

    trio.run(test)


def test_garbage_of_an_earlier_daemon_is_found_and_goes(tmp_path: Path) -> None:
    async def test() -> None:
        with opened(tmp_path) as node:
            await node.volume.format()
            for number in range(5):
                await node.make_and_remove(b"f", bytes([number]) * 20_000)
        with opened(tmp_path) as again:
            _, handle = await again.tree.create(1, b"kept", 0o644, 2, CALLER)
            await handle.write(0, bytes([3]) * 20_000)
            at: bytes | None = b""
            while at is not None:
                at = ChunkCollector(again.volume.chunks).find_garbage(at, 2)
            assert await ChunkCollector(again.volume.chunks).collect() == 4
            assert again.chunk_store.stats().chunks == 1
            assert next(again.store.scan(CHUNK_PREFIX, b"f/c"))[1].value == layout.I64(1)

    trio.run(test)


def test_bytes_wait_until_the_log_cannot_ask_for_them(tmp_path: Path) -> None:
    async def test() -> None:
        with opened(tmp_path) as node:
            await node.volume.format()
            await node.make_and_remove(b"f", bytes(20_000))
            assert await ChunkCollector(node.volume.chunks).collect() == 0
            assert node.chunk_store.stats().chunks == 1
            while node.store.replay_floor < node.store.revision - 1:
                await node.volume.txn([], [])
                await node.store.committed()
                node.store.pipeline.apply_now()
            assert await ChunkCollector(node.volume.chunks).collect() == 1
            assert node.chunk_store.stats().chunks == 0
            assert list(node.store.scan(CHUNK_PREFIX, b"f/c")) == []

    trio.run(test)


def test_bytes_that_are_spared_go_when_they_are_not_any_more(tmp_path: Path) -> None:
    async def test() -> None:
        with opened(tmp_path) as node:
            await node.volume.format()
            await node.make_and_remove(b"f", bytes(20_000))
            while node.store.replay_floor < node.store.revision - 1:
                await node.volume.txn([], [])
                await node.store.committed()
                node.store.pipeline.apply_now()
            asked: list[bytes] = []

            def spares(digest: bytes) -> bool:
                asked.append(digest)
                return len(asked) < 3

            node.volume.chunks.garbage.protect(spares)
            assert [await ChunkCollector(node.volume.chunks).collect() for _ in range(3)] == [0, 0, 1]
            assert node.chunk_store.stats().chunks == 0

    trio.run(test)
