"""Holes that are made and found, copies that share chunks, and files without a name."""

import os
import random
from collections.abc import Awaitable, Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors, limits
from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.features.files.core import layout
from aspenfs.features.files.tree.open_files import OpenInode
from aspenfs.vfs.tree import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Attr, Usage
from tests.support.files.volumes import CALLER, Setup, run
from tests.support.sizes import sized

KIB, MIB = 1024, 1 << 20
PUNCH, ZERO = FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, FALLOC_ZERO_RANGE


class File:
    """A file, and a model of its bytes beside it."""

    def __init__(self, setup: Setup, attr: Attr, handle: OpenInode) -> None:
        self.setup, self.ino, self.handle = setup, attr.ino, handle
        self.model = bytearray()

    @classmethod
    async def make(cls, setup: Setup, name: bytes = b"f") -> File:
        attr, handle = await setup.tree.create(1, name, 0o644, os.O_RDWR, CALLER)
        assert isinstance(handle, OpenInode)
        return cls(setup, attr, handle)

    def _grow(self, size: int) -> None:
        self.model += bytes(max(0, size - len(self.model)))

    async def write(self, at: int, data: bytes) -> None:
        await self.setup.tree.writer.write(self.ino, at, data)
        self._grow(at + len(data))
        self.model[at : at + len(data)] = data

    async def allocate(self, mode: int, at: int, length: int) -> None:
        await self.handle.allocate(mode, at, length, False)
        if not mode & FALLOC_KEEP_SIZE:
            self._grow(at + length)
        if mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE):
            end = min(at + length, len(self.model))
            self.model[at:end] = bytes(max(0, end - at))

    async def copy_to(self, other: File, start: int, at: int, length: int) -> int:
        data = bytes(self.model[start : start + length])
        copied = await self.handle.copy(start, other.handle, at, length, False)
        assert copied == len(data)
        if data:
            other._grow(at + len(data))
            other.model[at : at + len(data)] = data
        return copied

    async def check(self) -> None:
        attr = await self.setup.tree.getattr(self.ino)
        content = self.setup.tree.content.read(self.ino, 0, attr.size + 10, attr.size)
        assert (attr.size, bytes(content)) == (len(self.model), bytes(self.model))

    async def check_holes(self) -> None:
        """What lseek(2) calls holes are zeros, and the regions alternate from the start to the end."""
        at, size = 0, len(self.model)
        while at < size:
            try:
                data = await self.handle.seek(at, os.SEEK_DATA)
            except errors.NoDevice:
                data = size
            assert self.model.count(0, at, data) == data - at
            if data < size:
                at = await self.handle.seek(data, os.SEEK_HOLE)
                assert data < at <= size
                assert at == size or at % 4096 == data % 4096 == 0
            else:
                at = size


OFFSETS = st.sampled_from([0, 1, 100, 4096, 16 * KIB, 64 * KIB - 1, 64 * KIB, 100_000, MIB, MIB + 5])
LENGTHS = st.sampled_from([1, 10, 4096, 16 * KIB - 1, 16 * KIB, 70_000, 300_000, MIB + 1])
STEP = st.tuples(
    st.sampled_from(
        ["write", "write", "punch", "zero", "zero-keep", "allocate", "keep", "copy", "copy-within"]
    ),
    OFFSETS,
    OFFSETS,
    LENGTHS,
)


@given(st.lists(STEP, max_size=20), st.integers(0, 1 << 30))
@settings(max_examples=sized(40, long=150))
def test_files_read_as_a_model_of_them(steps: list[tuple[str, int, int, int]], seed: int) -> None:
    modes = {"punch": PUNCH, "zero": ZERO, "zero-keep": ZERO | FALLOC_KEEP_SIZE, "allocate": 0, "keep": 1}

    async def test(setup: Setup) -> None:
        setup.tree.open_files.usage = lambda: Usage(4096, 1 << 20, 1 << 20, 0, 0)
        one, other = await File.make(setup, b"one"), await File.make(setup, b"other")
        noise = random.Random(seed)
        for kind, at, start, length in steps:
            if kind == "write":
                await one.write(at, noise.randbytes(length))
            elif kind == "copy":
                await one.copy_to(other, start, at, length)
            elif kind == "copy-within":
                if start + length <= at or at + length <= start:
                    await one.copy_to(one, start, at, length)
            else:
                await one.allocate(modes[kind], at, length)
            one, other = (one, other) if noise.random() < 0.7 else (other, one)
        for file in (one, other):
            await file.check()
            await file.check_holes()
            await file.handle.release()
        assert setup.problems() == []
        await setup.tree.unlink(1, b"one")
        await setup.tree.unlink(1, b"other")
        await setup.tree.reap()
        while await ChunkCollector(setup.volume.chunks).collect():
            pass
        assert setup.chunk_store.chunks == {}, "files that are gone leave no bytes behind"

    run(test)


def _counting(setup: Setup) -> list[int]:
    """The number of transactions from now on, in its only item."""
    count, real = [0], setup.store.txn

    def txn(*arguments: object, **named: object) -> Awaitable[object]:
        count[0] += 1
        return real(*arguments, **named)  # type: ignore[arg-type]

    setup.store.txn = txn  # type: ignore[method-assign,assignment]
    return count


def test_a_copy_stores_no_bytes() -> None:
    async def test(setup: Setup) -> None:
        one, other = await File.make(setup, b"one"), await File.make(setup, b"other")
        for index in range(64):
            await one.write(index * MIB, random.Random(index).randbytes(MIB))
        chunks = set(setup.chunk_store.chunks)
        transactions = _counting(setup)
        await one.copy_to(other, 0, 0, 64 * MIB)
        assert set(setup.chunk_store.chunks) == chunks
        assert transactions[0] <= 3
        await other.check()
        assert (await setup.tree.getattr(other.ino)).blocks == 64 * MIB // 512

    run(test)


def test_a_copy_of_very_much_is_cut_short() -> None:
    async def test(setup: Setup) -> None:
        one, other = await File.make(setup, b"one"), await File.make(setup, b"other")
        await setup.tree.content.truncate(one.ino, 3 << 40)
        assert await one.handle.copy(0, other.handle, 0, 3 << 40, False) == limits.COPY_BYTES_MAX
        assert (await setup.tree.getattr(other.ino)).size == limits.COPY_BYTES_MAX

    run(test)


def test_a_copy_that_fails_behind_its_first_step_tells_how_far_it_came() -> None:
    async def test(setup: Setup) -> None:
        one, other = await File.make(setup, b"one"), await File.make(setup, b"other")
        for index in range(40):
            await one.write(index * MIB, random.Random(index).randbytes(MIB))
        transactions, real = _counting(setup), setup.store.txn

        def txn(*arguments: object, **named: object) -> Awaitable[object]:
            if transactions[0] == 1:
                raise errors.NoSpace("full")
            return real(*arguments, **named)  # type: ignore[arg-type]

        setup.store.txn = txn  # type: ignore[method-assign,assignment]
        copied = await one.handle.copy(0, other.handle, 0, 40 * MIB, False)
        assert 0 < copied < 40 * MIB
        other.model = one.model[:copied]
        await other.check()
        with pytest.raises(errors.NoSpace):
            await one.handle.copy(0, other.handle, 0, 40 * MIB, False)

    run(test)


def test_a_copy_takes_holes_along() -> None:
    async def test(setup: Setup) -> None:
        one, other = await File.make(setup, b"one"), await File.make(setup, b"other")
        await one.write(10 * MIB, b"end")
        await other.write(0, b"x" * (2 * MIB))
        await one.copy_to(other, 0, 0, 11 * MIB)
        await other.check()
        assert (await setup.tree.getattr(other.ino)).blocks == 1

    run(test)


def test_a_long_hole_is_made_in_steps() -> None:
    async def test(setup: Setup) -> None:
        file = await File.make(setup)
        for index in range(300):
            await file.write(index * 20_000, random.Random(index).randbytes(20_000))
        transactions = _counting(setup)
        await file.allocate(PUNCH, 30_000, 5_900_000)
        assert 3 <= transactions[0] <= 5
        await file.check()
        assert (await setup.tree.getattr(file.ino)).blocks == (100_000 + 511) // 512

    run(test)


def test_space_that_is_not_there_is_refused_at_once() -> None:
    async def test(setup: Setup) -> None:
        file = await File.make(setup)
        free = 50 * 4096  # as `Setup` says
        await file.write(0, b"x" * 10_000)
        with pytest.raises(errors.NoSpace):
            await file.allocate(0, 0, free + 10_001)
        await file.allocate(0, 0, free + 10_000)  # some of it is there already
        with pytest.raises(errors.NoSpace):
            await file.allocate(FALLOC_KEEP_SIZE, 1 << 30, 1 << 30)
        with pytest.raises(errors.TooLarge):
            await file.allocate(0, limits.FILE_BYTES_MAX, 1)
        await file.check()

    run(test)


def test_only_the_pages_of_holes_are_written_back_before_they_are_reported() -> None:
    """The kernel drops them with that, and pages with data are worth keeping."""

    async def test(setup: Setup) -> None:
        file, ranges = await File.make(setup), []
        await file.write(0, b"x" * 8192)
        await file.write(MIB, b"x" * MIB)

        async def write_back(ino: int, start: int, end: int) -> None:
            ranges.append((start, end))
            if len(ranges) == 1:
                await file.write(8192, b"mapped")

        setup.mount.write_back = write_back  # type: ignore[method-assign]
        assert await file.handle.seek(100, os.SEEK_HOLE) == 12_288
        assert await file.handle.seek(100, os.SEEK_DATA) == 100
        assert await file.handle.seek(20_000, os.SEEK_DATA) == MIB
        assert await file.handle.seek(MIB, os.SEEK_HOLE) == 2 * MIB
        assert ranges == [(8192, MIB), (12_288, MIB), (20_000, MIB)]

    run(test)


def test_a_file_without_holes_is_not_searched_for_them() -> None:
    """A copy begins with that question, and a TiB has a million extents."""

    async def test(setup: Setup) -> None:
        file = await File.make(setup)
        for index in range(10):
            await file.write(index * MIB, random.Random(index).randbytes(MIB))
        looks, real = [0], setup.tree.content.overlapping

        def counted(ino: int, start: int, end: int, limit: int = 0) -> list[layout.Extent]:
            looks[0] += 1
            return real(ino, start, end, limit)

        setup.tree.content.overlapping = counted  # type: ignore[method-assign]
        assert await file.handle.seek(5, os.SEEK_HOLE) == 10 * MIB
        assert looks == [0]
        await file.allocate(PUNCH, 3 * MIB, 4096)
        assert await file.handle.seek(5, os.SEEK_HOLE) == 3 * MIB

    run(test)


@pytest.mark.parametrize("linked", [True, False])
def test_a_file_without_a_name_ends_with_its_last_handle_unless_it_gets_one(linked: bool) -> None:
    async def test(setup: Setup) -> None:
        tree = setup.tree
        attr, handle = await tree.make_unnamed(1, 0o640, os.O_RDWR, CALLER)
        assert attr.nlink == 0
        await handle.write(0, b"data" * 10_000)
        assert await tree.reap() == 0
        if linked:
            assert (await tree.link(attr.ino, 1, b"name")).nlink == 1
        await handle.release()
        assert await tree.reap() == (0 if linked else 1)
        assert (setup.store.get(layout.inode_key(attr.ino)) is not None) is linked
        if linked:
            assert bytes(tree.content.read(attr.ino, 0, 8, 40_000)) == b"datadata"
            await tree.unlink(1, b"name")
            assert setup.store.get(layout.inode_key(attr.ino)) is None

    run(test)


def test_a_file_that_lost_its_name_or_was_made_with_o_excl_gets_none() -> None:
    async def test(setup: Setup) -> None:
        tree = setup.tree
        exclusive, _ = await tree.make_unnamed(1, 0o600, os.O_RDWR | os.O_EXCL, CALLER)
        removed = await File.make(setup, b"removed")
        await tree.unlink(1, b"removed")
        for ino in (exclusive.ino, removed.ino):
            with pytest.raises(errors.NotFound):
                await tree.link(ino, 1, b"name")

    run(test)


def test_every_type_of_inode_has_its_time_of_birth() -> None:
    async def test(setup: Setup) -> None:
        tree = setup.tree
        made: list[Callable[[], Awaitable[Attr]]] = [
            lambda: tree.mkdir(1, b"directory", 0o755, CALLER),
            lambda: tree.symlink(1, b"symlink", b"target", CALLER),
            lambda: tree.mknod(1, b"fifo", 0o010644, 0, CALLER),
        ]
        nodes = {attr.ino: attr.ctime_ns for attr in [await make() for make in made]}
        file = await File.make(setup)
        nodes[file.ino] = (await tree.getattr(file.ino)).ctime_ns
        await file.write(0, b"later")
        await tree.mkdir(next(iter(nodes)), b"below", 0o755, CALLER)
        await tree.link(file.ino, 1, b"second")
        await tree.rename(1, b"symlink", next(iter(nodes)), b"moved", 0)
        assert {ino: tree.birth_time_ns(ino) for ino in nodes} == nodes
        assert tree.birth_time_ns(1) > 0
        assert tree.birth_time_ns(999_999) == 0

    run(test)


def test_a_rename_leaves_a_whiteout_of_the_caller() -> None:
    async def test(setup: Setup) -> None:
        tree = setup.tree
        await tree.mkdir(1, b"d", 0o755, CALLER)
        file = await File.make(setup, b"old")
        await tree.rename(1, b"old", (await tree.lookup(1, b"d")).ino, b"new", 4, CALLER)
        await tree.rename(1, b"d", 1, b"e", 4, CALLER)
        for name in (b"old", b"d"):
            left = await tree.lookup(1, name)
            assert (left.mode, left.rdev, left.nlink, left.uid) == (0o020000, 0, 1, CALLER.uid)
        directory = (await tree.lookup(1, b"e")).ino
        assert (await tree.lookup(directory, b"new")).ino == file.ino
        with pytest.raises(errors.InvalidArgument):
            await tree.rename(1, b"e", 1, b"d", 6, CALLER)

    run(test)
