"""Ranges of a file: holes that are made and found, and ranges that are copied without their bytes
(fallocate(2), lseek(2), copy_file_range(2)).

A hole is what no extent covers. A copy names the chunks of its source, so it costs a row for each MiB; only
bytes that lie in the rows themselves are copied. Long work is done in steps, each one transaction with the
times of the inode: a crash leaves a prefix of the steps.
"""

from collections.abc import Iterator
from typing import Final

from aspenfs import errors
from aspenfs.filesystem.content import EXTENTS_A_STEP, INLINE_BYTES_A_STEP, REFERENCES_A_STEP, Content, Step
from aspenfs.filesystem.layout import (
    ALLOCATED,
    I64,
    MTIME,
    SIZE,
    TIMES2,
    Extent,
    Inode,
    inode_key,
    part,
)
from aspenfs.filesystem.references import References
from aspenfs.filesystem.volume import Fence, Volume
from aspenfs.filesystem.writing import BLOBS_MAX, Piece, Writer
from aspenfs.kv.types import Operation, add, merge, patch
from aspenfs.limits import CHUNK_BYTES_MAX, COPY_BYTES_MAX, FILE_BYTES_MAX

# Holes are reported in whole blocks, as on a local disk: who uses O_DIRECT goes on where one ends.
BLOCK_BYTES: Final = 4096


class Ranges:
    """Of one volume's files. Offsets and lengths in bytes."""

    def __init__(self, volume: Volume, content: Content, writer: Writer) -> None:
        self.volume, self.store, self.content, self.writer = volume, volume.store, content, writer

    # --- finding ---

    def data_from(self, ino: int, offset: int, size: int) -> int:
        """Where a file of `size` bytes has its next data, from `offset` on; `size` if there is none."""
        first = next(self.content.extents(ino, _floor(offset), size), None)
        return size if first is None else max(offset, _floor(first.offset))

    async def hole_from(self, ino: int, offset: int, size: int) -> int:
        """Where a file of `size` bytes has its next hole, from `offset` on; `size` if there is none."""
        if self.volume.opened(ino).allocated == size:
            return size  # however many extents there are: whoever copies a file asks this first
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
        """Makes [start, end) a hole, as far as the file goes; with `extends` it then goes to `end` at least.
        Stale, TooLarge."""
        if extends and end > FILE_BYTES_MAX:
            raise errors.TooLarge(f"a file has at most {FILE_BYTES_MAX} bytes")

        def plan(inode: Inode, start: int, references: References) -> Step:
            operations, freed, reached = self._cleared(ino, inode, start, end, references)
            now = self.volume.now()
            edits = [patch(MTIME, TIMES2(now, now))]
            if freed:
                edits.append(add(ALLOCATED, -freed))
            if extends and reached == end > inode.size:
                edits.append(patch(SIZE, I64(end)))
            return Step([*operations, merge(inode_key(ino), *edits)], freed, reached, now)

        await self.content.free_in_steps(ino, start, end, plan, fence, "hole in")

    def _cleared(
        self, ino: int, inode: Inode, start: int, end: int, references: References
    ) -> tuple[list[Operation], int, int]:
        """Operations that take a step's worth of extents out of [start, end), the bytes freed, and how far
        that step goes."""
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

    async def copy(self, source: int, start: int, ino: int, at: int, length: int, fence: Fence = None) -> int:
        """Copies up to `length` bytes from `start` of one file to `at` in another, or in the same one where
        the two ranges do not overlap; how many: fewer at the end of the source, beyond COPY_BYTES_MAX, and
        where something failed after the first step. Stale, TooLarge, NoSpace."""
        end = min(start + min(length, COPY_BYTES_MAX), self.volume.opened(source).size)
        if start >= end:
            return 0
        if at + end - start > FILE_BYTES_MAX:
            raise errors.TooLarge(f"a file has at most {FILE_BYTES_MAX} bytes")
        done = start
        while done < end:
            try:
                done = await self._copy_some(source, done, end, ino, at - start, fence)
            except errors.AspenError:
                if done == start:
                    raise
                break
            await self.volume.yield_to_loop()
        return done - start

    async def _copy_some(self, source: int, start: int, end: int, ino: int, shift: int, fence: Fence) -> int:
        """One step of a copy of [start, end) to `shift` bytes further on; how far it went."""
        pieces: list[Piece] = []
        reached = stop = start
        inline_bytes = 0
        try:
            for extent in self._runs(source, start, end):
                stop = extent.offset
                if reached < stop and self._has_data(ino, reached + shift, stop + shift):
                    break
                pieces.append(self._piece(extent, stop + shift))
                reached = stop = extent.offset + extent.length
                inline_bytes += len(extent.data or b"")
                if len(pieces) == BLOBS_MAX or inline_bytes >= CHUNK_BYTES_MAX:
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

    def _runs(self, ino: int, start: int, end: int) -> Iterator[Extent]:
        """The extents of [start, end), cut to that. Inline ones that touch are one, of CHUNK_BYTES_MAX at
        most."""
        some: list[bytes] = []
        begin = reached = start
        for extent in self.content.extents(ino, start, end):
            found = part(extent, max(start, extent.offset), min(end, extent.offset + extent.length))
            if some and (
                found.data is None
                or found.offset != reached
                or found.offset + found.length - begin > CHUNK_BYTES_MAX
            ):
                yield Extent(begin, reached - begin, b"".join(some), 0, b"")
                some = []
            if found.data is None:
                yield found
                continue
            if not some:
                begin = found.offset
            some.append(found.data)
            reached = found.offset + found.length
        if some:
            yield Extent(begin, reached - begin, b"".join(some), 0, b"")

    def _has_data(self, ino: int, start: int, end: int) -> bool:
        return bool(self.content.overlapping(ino, start, end, 1))

    def _piece(self, extent: Extent, at: int) -> Piece:
        now = self.volume.now()
        if extent.data is None:
            return self.writer.shared(now, at, extent.digest, extent.start, extent.length)
        return self.writer.piece(now, at, extent.data)


def _floor(offset: int) -> int:
    """Where the block of an offset begins."""
    return offset & -BLOCK_BYTES
