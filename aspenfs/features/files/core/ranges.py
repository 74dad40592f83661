"""Punches holes, finds holes, and copies without moving data: fallocate(2), lseek(2), copy_file_range(2).

A hole is a range that no extent covers. A copy references the chunks of its source, so it costs one row per
MiB; only inline bytes are really copied. Long operations run in steps, each one transaction that also updates
the inode's times, so a crash leaves a prefix of the steps.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.chunks.core.extents import Extent, slice_extent
from aspenfs.chunks.core.references import References
from aspenfs.features.files.core.content import (
    EXTENTS_A_STEP,
    INLINE_BYTES_A_STEP,
    REFERENCES_A_STEP,
    FileContent,
    FreeStep,
)
from aspenfs.features.files.core.layout import ALLOCATED, I64, MTIME, SIZE, TIMES2, Inode, inode_key
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.core.writer import NEW_CHUNKS_MAX, FileWriter, WritePiece
from aspenfs.file_locks.fences import Fence
from aspenfs.limits import CHUNK_BYTES_MAX, COPY_BYTES_MAX, FILE_BYTES_MAX
from aspenfs.state_machine.types import Operation, add, merge, patch

# Holes are reported in whole blocks, as on a local disk: a program with O_DIRECT reads on where a hole ends.
BLOCK_BYTES: Final = 4096


class FileRanges:
    """Finds holes, punches holes and copies ranges in one volume's files. All units are bytes."""

    def __init__(self, volume: Volume, content: FileContent, writer: FileWriter) -> None:
        self.volume = volume
        self.store = volume.store
        self.content = content
        self.writer = writer

    # --- finding ---

    def seek_data(self, ino: int, offset: int, size: int) -> int:
        """Returns the offset of the next data from `offset` on in a file of `size` bytes, or else `size`."""
        first = next(self.content.extents(ino, _floor(offset), size), None)
        return size if first is None else max(offset, _floor(first.offset))

    async def seek_hole(self, ino: int, offset: int, size: int) -> int:
        """Returns the offset of the next hole from `offset` on in a file of `size` bytes, or else `size`."""
        if self.volume.opened(ino).allocated == size:
            return size  # it has no hole; cp asks this first, and need not wait for a scan of all extents
        while True:
            for count, extent in enumerate(self.content.extents(ino, _floor(offset), size), 1):
                if _floor(extent.offset) > offset:
                    return offset
                offset = max(offset, _floor(extent.offset + extent.length + BLOCK_BYTES - 1))
                if count == EXTENTS_A_STEP:
                    break
            else:
                return min(offset, size)
            await self.volume.yield_to_loop()

    # --- holes ---

    async def clear(
        self, ino: int, start: int, end: int, fence: Fence = None, *, extends: bool = False
    ) -> None:
        """Punches a hole at [start, end). With `extends`, a shorter file also grows to `end`.

        Raises Stale or TooLarge.
        """
        if extends and end > FILE_BYTES_MAX:
            raise errors.TooLarge(f"the file is too large: the limit is {FILE_BYTES_MAX} bytes")

        def plan(inode: Inode, start: int, references: References) -> FreeStep:
            operations, freed, reached = self._cleared(ino, inode, start, end, references)
            now = self.volume.now()
            edits = [patch(MTIME, TIMES2(now, now))]
            if freed:
                edits.append(add(ALLOCATED, -freed))
            if extends and reached == end and end > inode.size:
                edits.append(patch(SIZE, I64(end)))
            return FreeStep([*operations, merge(inode_key(ino), *edits)], freed, reached, now)

        clear = partial(self.content.free_in_steps, ino, start, end, plan, fence, "hole in")
        await self.volume.repetitions.make(ino, clear)

    def _cleared(
        self, ino: int, inode: Inode, start: int, end: int, references: References
    ) -> tuple[list[Operation], int, int]:
        """Plans one step of punching a hole. Returns the operations, the bytes freed and the end reached."""
        if start >= min(end, inode.size) or not inode.allocated:
            return [], 0, end
        overlaps: list[Extent] = []
        digests: set[bytes] = set()
        inline_bytes = 0
        for extent in self.content.extents(ino, start, end):
            if (
                len(digests) == REFERENCES_A_STEP
                or len(overlaps) == EXTENTS_A_STEP
                or inline_bytes > INLINE_BYTES_A_STEP
            ):
                end = extent.offset
                break
            overlaps.append(extent)
            if extent.data is None:
                digests.add(extent.digest)
            else:
                inline_bytes += extent.length
        if not overlaps:
            return [], 0, end
        operations, freed = self.content.carve(ino, overlaps, start, end, references)
        return [*operations, *references.operations()], -freed, end

    # --- copies ---

    async def copy(
        self,
        source: int,
        start: int,
        ino: int,
        at: int,
        length: int,
        fence: Fence = None,
        origin: FileContent | None = None,
    ) -> int:
        """Copies up to `length` bytes from `start` of `source` to `at` of `ino`, and returns their number.

        Within one file the ranges must not overlap. `origin` has the source if that is in a snapshot.

        The copy is short at the end of the source, beyond COPY_BYTES_MAX, or if a step after the first fails.
        The first step may raise Stale, TooLarge or NoSpace.
        """
        origin = origin or self.content
        end = min(start + min(length, COPY_BYTES_MAX), origin.volume.opened(source).size)
        if start >= end:
            return 0
        if at + end - start > FILE_BYTES_MAX:
            raise errors.TooLarge(f"the file is too large: the limit is {FILE_BYTES_MAX} bytes")
        done = start
        while done < end:
            try:
                runs = _runs(origin, source, done, end)
                done = await self._copy_some(runs, done, end, ino, at - start, fence)
            except errors.AspenError:
                if done == start:
                    raise
                break
            await self.volume.yield_to_loop()
        return done - start

    async def _copy_some(
        self, runs: Iterator[Extent], start: int, end: int, ino: int, shift: int, fence: Fence
    ) -> int:
        """Copies the first part of [start, end), and returns the source offset reached.

        `runs` are the extents of that range, and `shift` is the target's offset minus the source's.
        """
        pieces: list[WritePiece] = []
        # The pieces end at `reached`. From there to `stop` the source has a hole, which is punched last.
        reached = stop = start
        inline_bytes = 0
        try:
            for extent in runs:
                stop = extent.offset
                if reached < stop and self._has_data(ino, reached + shift, stop + shift):
                    break  # the target has data where the source has a hole
                pieces.append(self._piece(extent, stop + shift))
                reached = stop = extent.offset + extent.length
                inline_bytes += len(extent.data or b"")
                if len(pieces) == NEW_CHUNKS_MAX or inline_bytes >= CHUNK_BYTES_MAX:
                    break
            else:
                stop = end
            written = 0
            while written < len(pieces):
                written += len(await self.writer.write_some(ino, pieces[written:], fence))
        finally:
            for piece in pieces:
                self.writer.done_with(piece)
        if reached < stop:
            await self.clear(ino, reached + shift, stop + shift, fence, extends=True)
        return stop

    def _has_data(self, ino: int, start: int, end: int) -> bool:
        return bool(self.content.overlapping(ino, start, end, 1))

    def _piece(self, extent: Extent, at: int) -> WritePiece:
        now = self.volume.now()
        if extent.data is None:
            return self.writer.shared(now, at, extent.digest, extent.start, extent.length)
        return self.writer.piece(now, at, extent.data)


def _runs(content: FileContent, ino: int, start: int, end: int) -> Iterator[Extent]:
    """Yields the extents in [start, end), clipped to it. Adjacent inline ones are merged up to a chunk."""
    pieces: list[bytes] = []
    begin = reached = start
    for extent in content.extents(ino, start, end):
        clipped = slice_extent(extent, max(start, extent.offset), min(end, extent.offset + extent.length))
        is_adjacent_inline = clipped.data is not None and clipped.offset == reached
        fits = clipped.offset + clipped.length - begin <= CHUNK_BYTES_MAX
        if pieces and not (is_adjacent_inline and fits):
            yield Extent(begin, reached - begin, b"".join(pieces), 0, b"")
            pieces = []
        if clipped.data is None:
            yield clipped
            continue
        if not pieces:
            begin = clipped.offset
        pieces.append(clipped.data)
        reached = clipped.offset + clipped.length
    if pieces:
        yield Extent(begin, reached - begin, b"".join(pieces), 0, b"")


def _floor(offset: int) -> int:
    """Rounds an offset down to the start of its block."""
    return offset & -BLOCK_BYTES
