"""Extents: what was written is read back, sizes and allocation are right, blobs are counted."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors, limits
from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.features.files.core import layout
from aspenfs.vfs.tree import SetAttr
from tests.support.files.volumes import CALLER, Setup, run
from tests.support.sizes import sized

KIB = 1024


async def new_file(setup: Setup, name: bytes = b"f") -> tuple[int, object]:
    attr, handle = await setup.tree.create(1, name, 0o644, 2, CALLER)
    return attr.ino, handle


async def read_all(setup: Setup, ino: int) -> bytes:
    size = (await setup.tree.getattr(ino)).size
    return bytes(setup.tree.content.read(ino, 0, size + 10, size))


STEP = st.one_of(
    st.tuples(
        st.just("write"),
        st.sampled_from([0, 1, 100, 4096, 16 * KIB, 64 * KIB - 1, 64 * KIB, 100_000, 1 << 20]),
        st.sampled_from([1, 10, 4096, 16 * KIB - 1, 16 * KIB, 70_000]),
    ),
    st.tuples(st.just("append"), st.just(0), st.sampled_from([1, 5000, 16 * KIB, 40_000])),
    st.tuples(
        st.just("truncate"), st.sampled_from([0, 1, 5000, 64 * KIB, 150_000, (1 << 20) + 7]), st.just(0)
    ),
)


@given(st.lists(STEP, max_size=25), st.integers(0, 1 << 30))
@settings(max_examples=sized(30, long=120))
def test_a_file_reads_as_the_bytes_that_were_written(steps: list[tuple[str, int, int]], seed: int) -> None:
    async def test(setup: Setup) -> None:
        ino, handle = await new_file(setup)
        model = bytearray()
        noise = random.Random(seed)
        for kind, at, length in steps:
            if kind == "truncate":
                await setup.tree.setattr(ino, SetAttr(size=at), CALLER)
                model = model[:at] + bytes(max(0, at - len(model)))
                continue
            at = len(model) if kind == "append" else at
            data = noise.randbytes(length)
            await setup.tree.writer.write(ino, None if kind == "append" else at, data)
            model += bytes(max(0, at - len(model)))
            model[at : at + length] = data
        assert await read_all(setup, ino) == bytes(model)
        for _ in range(5):
            at, size = noise.randrange(len(model) + 1), noise.randrange(200_000)
            assert bytes(setup.tree.content.read(ino, at, size, len(model))) == bytes(model[at : at + size])
        assert setup.problems() == []
        await handle.release()  # type: ignore[attr-defined]
        await setup.tree.unlink(1, b"f")
        await setup.tree.reap()
        while await ChunkCollector(setup.volume.chunks).collect():
            pass
        assert setup.chunk_store.chunks == {}, "a file that is gone leaves no bytes behind"
        assert setup.volume.inode_count() == 1

    run(test)


def test_a_write_over_many_small_extents_is_split_to_fit_transactions() -> None:
    async def test(setup: Setup) -> None:
        ino, _ = await new_file(setup)
        await setup.tree.writer.write(ino, 0, bytes(1 << 20))
        for at in range(0, 1 << 20, 8 * KIB):
            await setup.tree.writer.write(ino, at, b"x" * 4096)
        await setup.tree.writer.write(ino, 4096, b"y" * ((1 << 20) - 8192))
        data = await read_all(setup, ino)
        assert data == b"x" * 4096 + b"y" * ((1 << 20) - 8192) + bytes(4096)

    run(test)


def test_many_distinct_chunk_pieces_under_one_write_fit_transactions() -> None:
    async def test(setup: Setup) -> None:
        ino, _ = await new_file(setup)
        expected = bytearray(299 * 4096 + 16 * KIB)
        for index in range(300):
            data = random.Random(index).randbytes(16 * KIB)
            await setup.tree.writer.write(ino, index * 4096, data)
            expected[index * 4096 : index * 4096 + 16 * KIB] = data
        assert await read_all(setup, ino) == bytes(expected)
        await setup.tree.writer.write(ino, 0, b"z" * (1 << 20))
        expected[: 1 << 20] = b"z" * (1 << 20)
        assert await read_all(setup, ino) == bytes(expected)

    run(test)


def test_holes_take_no_space_and_read_as_zeros() -> None:
    async def test(setup: Setup) -> None:
        ino, _ = await new_file(setup)
        await setup.tree.writer.write(ino, 10 << 30, b"end")
        attr = await setup.tree.getattr(ino)
        assert (attr.size, attr.blocks) == ((10 << 30) + 3, 1)
        assert bytes(setup.tree.content.read(ino, 5 << 30, 10, attr.size)) == bytes(10)

    run(test)


def test_small_appends_are_sealed_into_chunks() -> None:
    async def test(setup: Setup) -> None:
        ino, _ = await new_file(setup)
        for _ in range(100):
            await setup.tree.writer.write(ino, None, b"a" * 4000)
        assert await read_all(setup, ino) == b"a" * 400_000
        extents = list(setup.store.scan(layout.extent_key(ino, 0), layout.extent_key(ino, 1 << 60)))
        assert len(extents) <= 7
        assert setup.chunk_store.chunks

    run(test)


def test_the_size_limit_is_EFBIG() -> None:
    async def test(setup: Setup) -> None:
        ino, _ = await new_file(setup)
        with pytest.raises(errors.TooLarge):
            await setup.tree.writer.write(ino, limits.FILE_BYTES_MAX, b"x")
        with pytest.raises(errors.TooLarge):
            await setup.tree.setattr(ino, SetAttr(size=limits.FILE_BYTES_MAX + 1), CALLER)
        await setup.tree.setattr(ino, SetAttr(size=limits.FILE_BYTES_MAX), CALLER)

    run(test)


def test_identical_chunks_are_stored_once_and_kept_until_the_last_reference() -> None:
    async def test(setup: Setup) -> None:
        one, _ = await new_file(setup, b"one")
        two, _ = await new_file(setup, b"two")
        data = b"same" * 10_000
        await setup.tree.writer.write(one, 0, data)
        await setup.tree.writer.write(two, 0, data)
        assert len(setup.chunk_store.chunks) == 1
        await setup.tree.setattr(one, SetAttr(size=0), CALLER)
        await ChunkCollector(setup.volume.chunks).collect()
        assert await read_all(setup, two) == data
        await setup.tree.setattr(two, SetAttr(size=0), CALLER)
        await ChunkCollector(setup.volume.chunks).collect()
        assert setup.chunk_store.chunks == {}

    run(test)


def test_a_long_file_is_truncated_in_steps_and_leaves_nothing() -> None:
    async def test(setup: Setup) -> None:
        ino, _ = await new_file(setup)
        for index in range(200):
            await setup.tree.writer.write(ino, index * 20_000, random.Random(index).randbytes(20_000))
        attr = await setup.tree.setattr(ino, SetAttr(size=30_000), CALLER)
        assert (attr.size, attr.blocks) == (30_000, (30_000 + 511) // 512)
        assert await read_all(setup, ino) == (
            random.Random(0).randbytes(20_000) + random.Random(1).randbytes(20_000)[:10_000]
        )
        await setup.tree.setattr(ino, SetAttr(size=40_000), CALLER)
        assert (await read_all(setup, ino))[30_000:] == bytes(10_000)

    run(test)
