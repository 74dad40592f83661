"""The bytes of files: extents, their reads, writes and truncation, and the life of blobs.

Extents of a file never overlap, lie within its size, and are at most CHUNK_BYTES_MAX long; what no
extent covers reads as zeros. A write is one transaction with the size and times of its inode, so a
crash leaves a prefix of the writes. Small writes travel in the log; an inline extent that small
appends have grown to INLINE_EXTENT_BYTES_MAX is sealed as a blob, larger writes become blobs at once.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.filesystem.layout import (
    ALLOCATED,
    EXTENT_INLINE,
    EXTENT_PREFIX,
    I64,
    MTIME,
    SIZE,
    TIMES2,
    Extent,
    Inode,
    extent_key,
    inode_key,
    pack_extent,
    part,
    unpack_extent,
    unpack_inode,
)
from aspenfs.filesystem.quota_rows import growth
from aspenfs.filesystem.read_ahead import ReadAhead
from aspenfs.filesystem.references import References
from aspenfs.filesystem.volume import ATTEMPTS, Fence, Volume, conflict
from aspenfs.kv.keys import pack_u64
from aspenfs.kv.types import (
    EQUAL,
    Operation,
    add,
    compare_mod_revision,
    cut,
    delete_range,
    merge,
    patch,
    put,
)
from aspenfs.limits import (
    CHUNK_FETCH_AHEAD_BYTES,
    CHUNK_FETCH_AHEAD_MAX,
    FILE_BYTES_MAX,
    MIB,
    SMALL_CHUNK_BYTES,
    TXN_OPS_MAX,
)

# What one transaction releases at most; the least of the three ends it.
REFERENCES_A_STEP: Final = 96  # an operation each
EXTENTS_A_STEP: Final = 2_048  # in one range; some ms of the loop
INLINE_BYTES_A_STEP: Final = 2 * MIB  # read to be released
PAGE: Final = 64  # extents fetched at a time
NO_CHUNKS: Final[Mapping[bytes, bytes]] = {}
OPS_ROOM: Final = TXN_OPS_MAX - 8


class Step(NamedTuple):
    """One transaction of a truncation, or of making a hole."""

    operations: list[Operation]
    freed: int  # bytes
    reached: int  # offset
    now: int  # the inode's new mtime and ctime


class Content:
    """Reads and writes of one volume's files. Sizes and offsets in bytes."""

    def __init__(self, volume: Volume) -> None:
        self.volume, self.store, self.blobs = volume, volume.store, volume.blobs
        self._read_ahead = ReadAhead()

    # --- reading ---

    def read(
        self, ino: int, offset: int, size: int, file_size: int, chunks: Mapping[bytes, bytes] = NO_CHUNKS
    ) -> bytes | memoryview:
        """Up to `size` bytes, fewer only at the end of a file of `file_size` bytes. `chunks` are looked at
        for what can not be read here. Corrupt."""
        end = min(offset + size, file_size)
        if offset >= end:
            return b""
        first = self.store.get(EXTENT_PREFIX + pack_u64(ino) + b"\0\0\0\0\0\0\0\0") if offset == 0 else None
        if first is not None and first.value[0] == EXTENT_INLINE and len(first.value) > end:
            return first.value[1 : end + 1]
        extents = self.overlapping(ino, offset, end)
        if len(extents) == 1:
            only = extents[0]
            if only.offset <= offset and only.offset + only.length >= end:
                return self._bytes(only, offset, end, chunks)
        buffer = bytearray(end - offset)
        for extent in extents:
            start, stop = max(offset, extent.offset), min(end, extent.offset + extent.length)
            buffer[start - offset : stop - offset] = self._bytes(extent, start, stop, chunks)
        return memoryview(buffer)

    def _bytes(
        self, extent: Extent, start: int, stop: int, chunks: Mapping[bytes, bytes]
    ) -> bytes | memoryview:
        if extent.data is not None:
            return extent.data[start - extent.offset : stop - extent.offset]
        at, size = extent.start + start - extent.offset, stop - start
        try:
            return self.blobs.get(extent.digest, at, size)
        except (errors.NotFound, errors.Corrupt) as error:
            if extent.digest in chunks:
                return memoryview(chunks[extent.digest])[at : at + size]
            if isinstance(error, errors.Corrupt):
                raise
            advice = "`aspen check` names the files; restore them from a backup"
            raise errors.Corrupt("blobs", 0, f"there is no {error}, which a file names", advice) from error

    async def read_through(
        self, ino: int, offset: int, size: int, problem: errors.Corrupt
    ) -> bytes | memoryview:
        """As `read`, which failed with `problem`: fetches the missing chunks. Unavailable, BucketError."""
        replicas = self.volume.replicas
        if not replicas.is_clustered and replicas.objects is None:
            raise problem
        chunks: dict[bytes, bytes] = {}  # kept until the end of this call: the disk may have no room
        for _ in range(ATTEMPTS):
            file_size = self.volume.inode(ino).size  # others may change the file while we wait
            # A stored error would make a cycle with this frame, and keep `chunks` until it is collected.
            with suppress(errors.Corrupt):
                return self.read(ino, offset, size, file_size, chunks)
            end = min(offset + size, file_size)
            wanted = self._absent(ino, offset, end)
            low, high = end, end + CHUNK_FETCH_AHEAD_BYTES
            if replicas.objects is not None:
                low, high = self._read_ahead.advance(ino, offset, end)
            ahead = self._absent(ino, low, min(high, file_size))
            if replicas.objects is not None and file_size < SMALL_CHUNK_BYTES:
                ahead += self._absent_of_small(self._read_ahead.neighbours(ino))
            for at, digest in enumerate(wanted):
                if not self.blobs.has(digest) and digest not in chunks:  # it may have come meanwhile
                    others = [*wanted[at + 1 :], *ahead]
                    chunks[digest] = await replicas.fetch(digest, others)
        raise problem

    def _absent(self, ino: int, start: int, end: int) -> list[bytes]:
        """The blobs of [start, end) that can not be read here, in order; the first of very many."""
        if start >= end:
            return []
        extents = self.overlapping(ino, start, end, CHUNK_FETCH_AHEAD_MAX)
        digests = dict.fromkeys(extent.digest for extent in extents if extent.data is None)
        return [digest for digest in digests if not self.blobs.has(digest)]

    def _absent_of_small(self, inodes: range) -> Iterator[bytes]:
        for ino in inodes:
            with suppress(errors.NotFound, errors.Corrupt):  # another file's damage must not fail a read
                if (size := self.volume.inode(ino).size) < SMALL_CHUNK_BYTES:
                    yield from self._absent(ino, 0, size)

    def overlapping(self, ino: int, start: int, end: int, limit: int = 0) -> list[Extent]:
        """The extents with a byte in [start, end), in order; with a limit, no more than some that many."""
        found = self.store.range(extent_key(ino, 0), extent_key(ino, start + 1), limit=1, reverse=True)
        extents = [unpack_extent(key, record.value) for key, record in found]
        if extents and extents[0].offset + extents[0].length <= start:
            extents.clear()
        if end - start > 1:
            extents += [
                unpack_extent(key, record.value)
                for key, record in self.store.range(
                    extent_key(ino, start + 1), extent_key(ino, end), limit=limit
                )
            ]
        return extents

    def extents(self, ino: int, start: int, end: int) -> Iterator[Extent]:
        """As `overlapping`, a page at a time: the file must not change between two of them."""
        while start < end:
            found = self.overlapping(ino, start, end, PAGE)
            yield from found
            if len(found) < PAGE:
                return
            start = found[-1].offset + found[-1].length

    # --- taking bytes away ---

    def carve(
        self, ino: int, overlaps: Sequence[Extent], start: int, end: int, references: References
    ) -> tuple[list[Operation], int]:
        """Takes [start, end) out of the extents there; the operations and the (negative) bytes freed."""
        operations: list[Operation] = [delete_range(extent_key(ino, start), extent_key(ino, end))]
        freed = 0
        for extent in overlaps:
            stop = extent.offset + extent.length
            freed += min(stop, end) - max(extent.offset, start)
            pieces = 0
            if extent.offset < start:
                operations.append(
                    put(extent_key(ino, extent.offset), pack_extent(part(extent, extent.offset, start)))
                )
                pieces += 1
            if stop > end:
                operations.append(put(extent_key(ino, end), pack_extent(part(extent, end, stop))))
                pieces += 1
            if extent.data is None:
                references.change(extent.digest, pieces - 1)
        return operations, -freed

    async def truncate(self, ino: int, size: int, fence: Fence = None) -> Inode:
        """Sets the size; the inode after. A long tail is cut from its end in several transactions,
        each of which leaves a file of a size between the old and the new one."""
        if size > FILE_BYTES_MAX:
            raise errors.TooLarge(f"a file has at most {FILE_BYTES_MAX} bytes")

        def plan(inode: Inode, _: int, references: References) -> Step:
            operations: list[Operation] = []
            freed, reached = 0, size
            if size < inode.size and inode.allocated:
                operations, freed, reached = self._cut_tail(ino, inode.size, size, references)
                operations += references.operations()
            now = self.volume.now()
            edits = patch(SIZE, I64(reached)), add(ALLOCATED, -freed), patch(MTIME, TIMES2(now, now))
            return Step([*operations, merge(inode_key(ino), *edits)], freed, reached, now)

        inode, last = await self.free_in_steps(ino, FILE_BYTES_MAX, size, plan, fence, "truncate of")
        return inode._replace(
            size=size, allocated=inode.allocated - last.freed, mtime=last.now, ctime=last.now
        )

    async def free_in_steps(
        self, ino: int, offset: int, goal: int, plan: Callable[[Inode, int, References], Step], fence: Fence,
        what: str
    ) -> tuple[Inode, Step]:  # fmt: skip
        """Commits steps until one reaches `goal`; returns the inode before that step, and the step.
        `plan` gets the offset reached so far, and is called again if the inode changed meanwhile. Stale."""
        key = inode_key(ino)
        failures = 0
        while failures < ATTEMPTS:
            record = self.store.get(key)
            if record is None:
                raise errors.Stale(f"inode {ino} is gone")
            inode = unpack_inode(record.value)
            references = References()
            step = plan(inode, offset, references)
            same = compare_mod_revision(key, EQUAL, record.mod_revision)
            result = await self.volume.write(ino, same, step.operations, growth(inode, -step.freed), fence)
            if not result.succeeded:
                failures += 1
                continue
            self.volume.unreference(references.lost())
            if step.reached == goal:
                return inode, step
            offset = step.reached
            await self.volume.yield_to_loop()
        raise conflict(f"{what} inode {ino}")

    def _cut_tail(
        self, ino: int, end: int, size: int, references: References
    ) -> tuple[list[Operation], int, int]:
        """Operations that drop up to a step's worth of extents behind `size` of a file of `end` bytes,
        the bytes freed, and the size that the file then has."""
        freed, reached = self._tail(ino, end, size, references)
        operations = [delete_range(extent_key(ino, reached), extent_key(ino, end))] if freed else []
        if size and reached == size:
            for extent in self.overlapping(ino, size - 1, size):
                surplus = extent.offset + extent.length - size
                if surplus > 0:
                    freed += surplus
                    kept = part(extent, extent.offset, size)
                    key = extent_key(ino, extent.offset)
                    operations.append(
                        merge(key, cut(1 + kept.length))
                        if kept.data is not None
                        else put(key, pack_extent(kept))
                    )
        return operations, freed, reached

    def _tail(self, ino: int, end: int, size: int, references: References) -> tuple[int, int]:
        """Looks from `end`, the size of the file, at up to a step's worth of extents that begin at `size`
        or behind it: the bytes in them, and where the first of them begins; `size` if these are all."""
        # Not from beyond the end: what earlier steps have deleted there costs time until it is applied.
        low, high = extent_key(ino, size), extent_key(ino, end)
        freed = 0
        while found := self.store.range(low, high, limit=PAGE, reverse=True):
            for key, record in found:
                if (
                    len(references.deltas) == REFERENCES_A_STEP
                    or references.extents == EXTENTS_A_STEP
                    or references.inline_bytes > INLINE_BYTES_A_STEP
                ):
                    return freed, int.from_bytes(high[11:], "big")
                extent = unpack_extent(key, record.value)
                if extent.data is None:
                    references.change(extent.digest, -1)
                else:
                    references.inline_bytes += extent.length
                references.extents += 1
                freed += extent.length
                high = key
            if len(found) < PAGE:
                break
        return freed, size

    def release_operations(self, ino: int, size: int) -> tuple[list[Operation], References] | None:
        """Operations that drop all extents of a file of `size` bytes, if one transaction can hold them,
        else None."""
        references = References()
        freed, reached = self._tail(ino, size, 0, references)
        if reached:
            return None
        operations = [delete_range(extent_key(ino, 0), extent_key(ino, size))] if freed else []
        return operations + references.operations(), references
