"""Edges: numbers at the ends of their ranges, files of very many extents, bytes that are lost."""

import os
from typing import Any
from unittest.mock import patch

import pytest

from aspenfs import errors
from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.features.files.core.content import EXTENTS_A_STEP
from aspenfs.features.files.core.layout import orphan_key
from aspenfs.limits import (
    FILE_BYTES_MAX,
    INLINE_EXTENT_BYTES_MAX,
    TXN_DELETED_KEYS_MAX,
    XATTR_BYTES_MAX,
    XATTR_VALUE_BYTES_MAX,
)
from aspenfs.state_machine.types import prefix_end, put
from aspenfs.vfs.tree import SetAttr
from tests.support.files.volumes import CALLER, Setup, run, scattered
from tests.support.trees.subject import Mounted


@pytest.mark.parametrize(
    ("wanted", "kept"),
    [
        (-1, -1),
        (-1_500_000_000, -1_500_000_000),
        (1 << 63, (1 << 63) - 1),
        (-(1 << 70), -(1 << 63)),
    ],
)
def test_times_beyond_64_bits_of_ns_are_kept_as_the_nearest(wanted: int, kept: int) -> None:
    async def test(setup: Setup) -> None:
        attr, _ = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
        after = await setup.tree.setattr(attr.ino, SetAttr(atime_ns=wanted, mtime_ns=wanted), CALLER)
        assert (after.atime_ns, after.mtime_ns) == (kept, kept)
        assert await setup.tree.getattr(attr.ino) == after

    run(test)


def test_a_write_over_more_extents_than_a_transaction_deletes() -> None:
    async def test(setup: Setup) -> None:
        count = TXN_DELETED_KEYS_MAX + 100
        ino = await scattered(setup, count)
        await setup.tree.writer.write(ino, 0, b"y" * (2 * count))
        assert bytes(setup.tree.content.read(ino, 0, 2 * count, 2 * count)) == b"y" * (2 * count)

    run(test)


def test_many_small_extents_are_cut_in_few_transactions_each_below_the_limits() -> None:
    async def test(setup: Setup) -> None:
        ino = await scattered(setup, TXN_DELETED_KEYS_MAX + 100)
        before = setup.store.revision
        await setup.tree.setattr(ino, SetAttr(size=1), CALLER)
        assert setup.store.revision - before < 25
        assert bytes(setup.tree.content.read(ino, 0, 10, 1)) == b"x"

    run(test)


def test_a_long_truncation_lets_others_work_between_its_steps() -> None:
    async def test(setup: Setup) -> None:
        turns = 0

        async def yield_to_loop() -> None:
            nonlocal turns
            turns += 1
            assert setup.problems() == []

        setup.volume.yield_to_loop = yield_to_loop
        attr, _ = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
        for index in range(500):
            await setup.tree.writer.write(attr.ino, index * 16384, index.to_bytes(2, "big") * 8192)
        await setup.tree.setattr(attr.ino, SetAttr(size=0), CALLER)
        assert turns >= 4

    run(test)


def test_bytes_that_are_lost_are_EIO_not_ENOENT() -> None:
    async def test(setup: Setup) -> None:
        _, handle = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
        await handle.write(0, b"z" * 20_000)
        held = dict(setup.chunk_store.chunks)
        setup.chunk_store.chunks.clear()
        with pytest.raises(errors.Corrupt):
            await handle.read(0, 20_000)
        setup.chunk_store.chunks.update(held)

    run(test)


def test_what_the_memory_of_garbage_cannot_hold_is_found_later() -> None:
    async def test(setup: Setup) -> None:
        setup.volume.chunks.garbage.most = 10
        _, handle = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
        for index in range(50):
            await handle.write(index * 16384, index.to_bytes(2, "big") * 8192)
        await handle.release()
        await setup.tree.unlink(1, b"f")
        assert len(setup.volume.chunks.garbage.candidates) == 10
        while setup.volume.chunks.garbage.overlooked:
            setup.volume.chunks.garbage.begin_search()
            ChunkCollector(setup.volume.chunks).find_garbage(b"", 1000)
            while await ChunkCollector(setup.volume.chunks).collect():
                pass
        assert setup.chunk_store.chunks == {}

    run(test)


def test_access_times_that_cannot_be_written_now_are_kept() -> None:
    async def test(setup: Setup) -> None:
        attr, handle = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
        await handle.write(0, b"x")
        await handle.read(0, 1)
        read_at = (await setup.tree.getattr(attr.ino)).atime_ns
        assert read_at > attr.atime_ns
        txn = setup.store.txn

        async def full(*arguments: object, **named: object) -> None:
            assert (await setup.tree.getattr(attr.ino)).atime_ns == read_at, (
                "it goes back while it is written"
            )
            raise errors.NoSpace("full")

        setup.store.txn = full  # type: ignore[method-assign,assignment]
        with pytest.raises(errors.NoSpace):
            await setup.tree.stats.flush_atimes()
        setup.store.txn = txn  # type: ignore[method-assign]
        assert (await setup.tree.getattr(attr.ino)).atime_ns == read_at
        await setup.tree.stats.flush_atimes()
        assert setup.tree.stats.atimes == {}
        assert setup.volume.inode(attr.ino).atime == read_at

    run(test)


def test_the_attributes_of_an_inode_have_a_common_limit() -> None:
    """One transaction removes them with the inode, so it must not have to hold half a gigabyte."""

    async def test(setup: Setup) -> None:
        attr, handle = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
        count = XATTR_BYTES_MAX // XATTR_VALUE_BYTES_MAX
        for index in range(count):
            await setup.tree.setxattr(attr.ino, b"user.%d" % index, bytes(XATTR_VALUE_BYTES_MAX))
        with pytest.raises(errors.NoSpace):
            await setup.tree.setxattr(attr.ino, b"user.one-more", b"x")
        await setup.tree.setxattr(attr.ino, b"user.0", b"short")
        await setup.tree.setxattr(attr.ino, b"user.one-more", b"x")
        await handle.release()

    run(test)


def test_a_hole_is_found_after_more_extents_than_one_step_reads() -> None:
    async def test(setup: Setup) -> None:
        ino = await scattered(setup, EXTENTS_A_STEP + 1)
        await setup.tree.setattr(ino, SetAttr(size=1 << 20), CALLER)
        file = await setup.tree.open(ino, os.O_RDONLY, CALLER)
        assert await file.seek(0, os.SEEK_HOLE) == 2 * EXTENTS_A_STEP + 4096

    run(test)


def test_an_orphan_row_without_an_inode_is_deleted() -> None:
    async def test(setup: Setup) -> None:
        await setup.store.txn([], [put(orphan_key(99), b"")])
        assert setup.tree.orphans.recover() == await setup.tree.reap() == 1
        assert setup.store.get(orphan_key(99)) is None

    run(test)


async def write_together(setup: Setup, ino: int, *writes: tuple[int, bytes]) -> int:
    """Writes pieces to `f` as a copy does, and checks its content. Returns the number of calls it took."""
    writer, at, calls = setup.tree.writer, Mounted(setup.tree), 0
    expected = bytearray(await at.read(b"f"))
    pieces = [writer.piece(0, offset, data) for offset, data in writes]
    while pieces:
        calls += 1
        for _ in await writer.write_some(ino, pieces):
            writer.done_with(pieces.pop(0))
    for offset, data in writes:
        expected[offset : offset + len(data)] = data
    assert await at.read(b"f") == expected
    assert not setup.volume.chunks.pinned
    return calls


@pytest.mark.parametrize(
    ("offsets", "calls"), [((0, 2), 1), ((-2, 0), 2), ((0, 1), 2)], ids=["adjacent", "same extent", "overlap"]
)
def test_pieces_at_the_end_of_a_full_inline_extent(offsets: tuple[int, int], calls: int) -> None:
    async def test(setup: Setup) -> None:
        ino = await scattered(setup, 0)
        for _ in range(INLINE_EXTENT_BYTES_MAX // 4096):
            await setup.tree.writer.write(ino, None, b"x" * 4096)
        first, second = (INLINE_EXTENT_BYTES_MAX + offset for offset in offsets)
        assert await write_together(setup, ino, (first, b"ab"), (second, b"cd")) == calls

    run(test)


def test_a_small_piece_over_more_extents_than_one_step_reads() -> None:
    async def test(setup: Setup) -> None:
        ino, data = await scattered(setup, EXTENTS_A_STEP), b"abc" * (EXTENTS_A_STEP + 1)
        await write_together(setup, ino, (0, data), (len(data), b"tail"))

    run(test)


def test_pieces_are_written_up_to_the_largest_size() -> None:
    async def test(setup: Setup) -> None:
        ino, writer = await scattered(setup, 0), setup.tree.writer
        pieces = [writer.piece(0, FILE_BYTES_MAX + offset, b"x") for offset in (-1, 0, 1)]
        assert await writer.write_some(ino, pieces) == [FILE_BYTES_MAX - 1]
        with pytest.raises(errors.TooLarge):
            await writer.write_some(ino, pieces[1:])

    run(test)


def test_a_read_in_a_cluster_gives_up_on_a_chunk_that_stays_damaged() -> None:
    async def test(setup: Setup) -> None:
        at = Mounted(setup.tree)
        await at.create(b"f", b"z" * 20_000)
        with (
            patch.object(setup.volume.chunks.replicas, "is_clustered", True),
            patch.object(setup.chunk_store, "get", side_effect=errors.Corrupt("blobs", 0, "bad sector", "")),
            pytest.raises(errors.Corrupt, match="bad sector"),
        ):
            await at.read(b"f")

    run(test)


def test_a_chunk_that_is_written_again_during_its_collection_stays_and_the_others_go() -> None:
    async def test(setup: Setup) -> None:
        at, collector = Mounted(setup.tree), ChunkCollector(setup.volume.chunks)
        for name in (b"a", b"b"):
            await at.create(name, name * 20_000)
            await at.unlink(name)

        async def overtaken(*parts: Any) -> Any:
            del setup.store.txn
            await at.create(b"a", b"a" * 20_000)
            return await setup.store.txn(*parts)

        setup.store.txn = overtaken  # type: ignore[method-assign,assignment]
        while await collector.collect():
            pass
        assert await at.read(b"a") == b"a" * 20_000
        assert (
            len(setup.store.range(CHUNK_PREFIX, prefix_end(CHUNK_PREFIX)))
            == len(setup.chunk_store.chunks)
            == 1
        )

    run(test)
