"""File content: reading extents, truncating files, and releasing their chunk references.

The extents of a file never overlap, lie within its size, and are at most CHUNK_BYTES_MAX long. Bytes that no
extent covers read as zeros. An extent is either inline, with its bytes in the row, or a part of a chunk.
Writes are in `writer.py`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.extents import Extent, slice_extent
from aspenfs.chunks.core.references import References
from aspenfs.features.files.core.layout import (
    ALLOCATED,
    EXTENT_INLINE,
    EXTENT_PREFIX,
    I64,
    MTIME,
    SIZE,
    TIMES2,
    Inode,
    extent_key,
    inode_key,
    pack_extent,
    unpack_extent,
    unpack_inode,
)
from aspenfs.features.files.core.quotas.rows import growth_charges
from aspenfs.features.files.core.read_ahead import ReadAhead
from aspenfs.features.files.core.volume import Volume
from aspenfs.file_locks.fences import Fence
from aspenfs.limits import (
    CHUNK_FETCH_AHEAD_BYTES,
    CHUNK_FETCH_AHEAD_MAX,
    FILE_BYTES_MAX,
    MIB,
    SMALL_CHUNK_BYTES,
    TXN_OPS_MAX,
)
from aspenfs.state_machine import slots
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import (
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

_FETCH_ROUNDS_MAX: Final = 64  # of one read, while others change the file's chunks
# Limits on what one transaction frees; the first one reached ends the step.
REFERENCES_A_STEP: Final = 96  # an operation each
EXTENTS_A_STEP: Final = 2_048  # in one range; some ms of the loop
INLINE_BYTES_A_STEP: Final = 2 * MIB  # read to be released
PAGE: Final = 64  # extents fetched at a time
NO_CHUNKS: Final[Mapping[bytes, bytes]] = {}
OPS_ROOM: Final = TXN_OPS_MAX - 8


class FreeStep(NamedTuple):
    """One transaction of a truncation or hole punch, which may take several."""

    operations: list[Operation]
    freed: int  # bytes
    reached: int  # offset
    now: int  # the inode's new mtime and ctime


class FileContent:
    """Reads and truncates the files of one volume. Sizes and offsets are in bytes."""

    def __init__(self, volume: Volume) -> None:
        self.volume = volume
        self.store = volume.store
        self.chunk_store = volume.chunks.local
        self._read_ahead = ReadAhead()

    # --- reading ---

    def read(
        self, ino: int, offset: int, size: int, file_size: int, chunks: Mapping[bytes, bytes] = NO_CHUNKS
    ) -> bytes | memoryview:
        """Returns up to `size` bytes of a file of `file_size` bytes; fewer only at its end.

        `chunks` supplies, by digest, chunks that cannot be read locally. Raises Corrupt if a chunk is missing
        or damaged.
        """
        end = min(offset + size, file_size)
        if offset >= end:
            return b""
        # Most small files are one inline extent at offset 0, whose row has a type byte and then the data.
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
            start = max(offset, extent.offset)
            stop = min(end, extent.offset + extent.length)
            buffer[start - offset : stop - offset] = self._bytes(extent, start, stop, chunks)
        return memoryview(buffer)

    def _bytes(
        self, extent: Extent, start: int, stop: int, chunks: Mapping[bytes, bytes]
    ) -> bytes | memoryview:
        if extent.data is not None:
            return extent.data[start - extent.offset : stop - extent.offset]
        at = extent.start + start - extent.offset
        size = stop - start
        try:
            return self.chunk_store.get(extent.digest, at, size)
        except (errors.NotFound, errors.Corrupt) as error:
            if extent.digest in chunks:
                return memoryview(chunks[extent.digest])[at : at + size]
            if isinstance(error, errors.Corrupt):
                raise
            advice = "`aspen check` names the files; restore them from a backup"
            raise errors.Corrupt(
                "blobs", 0, f"{error} is missing, but a file refers to it", advice
            ) from error

    async def read_through(
        self, ino: int, offset: int, size: int, problem: errors.Corrupt
    ) -> bytes | memoryview:
        """Repeats a `read` that failed with `problem`, after fetching the missing chunks.

        They come from other nodes or the object store. Raises Unavailable or BucketError if a fetch fails.
        """
        replicas = self.volume.chunks.replicas
        if not replicas.is_clustered and replicas.objects is None:
            raise problem
        chunks: dict[bytes, bytes] = {}  # kept until the end of this call: the disk may have no room
        for _ in range(_FETCH_ROUNDS_MAX):
            file_size = self.volume.inode(ino).size  # others may change the file while we wait
            # A stored error would make a cycle with this frame, and keep `chunks` until it is collected.
            with suppress(errors.Corrupt):
                return self.read(ino, offset, size, file_size, chunks)
            end = min(offset + size, file_size)
            wanted = self._absent(ino, offset, end)
            low = end  # [low, high) is fetched ahead
            high = end + CHUNK_FETCH_AHEAD_BYTES
            if replicas.objects is not None:
                low, high = self._read_ahead.advance(ino, offset, end)
            ahead = self._absent(ino, low, min(high, file_size))
            if replicas.objects is not None and file_size < SMALL_CHUNK_BYTES:
                ahead += self._absent_of_small(self._read_ahead.neighbours(ino))
            for at, digest in enumerate(wanted):
                if not self.chunk_store.has(digest) and digest not in chunks:  # it may have come meanwhile
                    others = [*wanted[at + 1 :], *ahead]
                    chunks[digest] = await replicas.fetch(digest, others)
        raise problem

    def _absent(self, ino: int, start: int, end: int) -> list[bytes]:
        """Returns the digests of the chunks in [start, end) that this node lacks, in file order.

        It looks at about CHUNK_FETCH_AHEAD_MAX extents at most.
        """
        if start >= end:
            return []
        extents = self.overlapping(ino, start, end, CHUNK_FETCH_AHEAD_MAX)
        digests = dict.fromkeys(extent.digest for extent in extents if extent.data is None)
        return [digest for digest in digests if not self.chunk_store.has(digest)]

    def _absent_of_small(self, inodes: range) -> Iterator[bytes]:
        for ino in inodes:
            with suppress(errors.NotFound, errors.Corrupt):  # another file's damage must not fail a read
                if (size := self.volume.inode(ino).size) < SMALL_CHUNK_BYTES:
                    yield from self._absent(ino, 0, size)

    def overlapping(self, ino: int, start: int, end: int, limit: int = 0) -> list[Extent]:
        """Returns the extents that overlap [start, end), in order; with a `limit`, at most about so many."""
        preceding = self.store.range(extent_key(ino, 0), extent_key(ino, start + 1), limit=1, reverse=True)
        extents = [unpack_extent(key, record.value) for key, record in preceding]
        if extents and extents[0].offset + extents[0].length <= start:
            extents.clear()
        if end - start > 1:
            following = self.store.range(extent_key(ino, start + 1), extent_key(ino, end), limit=limit)
            extents += [unpack_extent(key, record.value) for key, record in following]
        return extents

    def extents(self, ino: int, start: int, end: int) -> Iterator[Extent]:
        """Yields the extents that overlap [start, end). The file must not change meanwhile."""
        while start < end:
            page = self.overlapping(ino, start, end, PAGE)
            yield from page
            if len(page) < PAGE:
                return
            start = page[-1].offset + page[-1].length

    # --- taking bytes away ---

    def carve(
        self, ino: int, overlaps: Sequence[Extent], start: int, end: int, references: References
    ) -> tuple[list[Operation], int]:
        """Returns the operations that cut [start, end) out of the extents `overlaps`.

        It also returns the resulting change in allocated bytes, which is zero or negative.
        """
        operations: list[Operation] = [delete_range(extent_key(ino, start), extent_key(ino, end))]
        freed = 0
        for extent in overlaps:
            stop = extent.offset + extent.length
            freed += min(stop, end) - max(extent.offset, start)
            remainders = 0  # of this extent, each of which refers to its chunk
            if extent.offset < start:
                head = slice_extent(extent, extent.offset, start)
                operations.append(put(extent_key(ino, extent.offset), pack_extent(head)))
                remainders += 1
            if stop > end:
                tail = slice_extent(extent, end, stop)
                operations.append(put(extent_key(ino, end), pack_extent(tail)))
                remainders += 1
            if extent.data is None:
                references.change(extent.digest, remainders - 1)
        return operations, -freed

    async def truncate(self, ino: int, size: int, fence: Fence = None) -> Inode:
        """Sets a file's size, and returns the updated inode.

        A long tail is cut from its end in several transactions, each of which leaves a size between the old
        and the new one.
        """
        if size > FILE_BYTES_MAX:
            raise errors.TooLarge(f"the file is too large: the limit is {FILE_BYTES_MAX} bytes")

        def plan(inode: Inode, _: int, references: References) -> FreeStep:
            operations: list[Operation] = []
            freed = 0
            reached = size
            if size < inode.size and inode.allocated:
                operations, freed, reached = self._cut_tail(ino, inode.size, size, references)
                operations += references.operations()
            now = self.volume.now()
            edits = patch(SIZE, I64(reached)), add(ALLOCATED, -freed), patch(MTIME, TIMES2(now, now))
            return FreeStep([*operations, merge(inode_key(ino), *edits)], freed, reached, now)

        inode, last = await self.free_in_steps(ino, FILE_BYTES_MAX, size, plan, fence, "truncate of")
        return inode._replace(
            size=size, allocated=inode.allocated - last.freed, mtime=last.now, ctime=last.now
        )

    async def free_in_steps(
        self,
        ino: int,
        offset: int,
        goal: int,
        plan: Callable[[Inode, int, References], FreeStep],
        fence: Fence,
        what: str,
    ) -> tuple[Inode, FreeStep]:
        """Commits the steps that `plan` builds, until one reaches the offset `goal`.

        `plan` receives the offset reached so far, and is called again if the inode changed concurrently.
        Returns the inode before the last step, and that step. Raises Stale if the inode is gone.
        """
        key = inode_key(ino)
        retry = Retry(f"{what} inode {ino}: too many concurrent changes")
        while True:
            record = self.store.get(key)
            if record is None:
                raise errors.Stale(f"inode {ino} no longer exists")
            inode = unpack_inode(record.value)
            references = References()
            step = plan(inode, offset, references)
            same = compare_mod_revision(key, EQUAL, record.mod_revision)
            operations = [*step.operations, *slots.outcome(ino)] if step.reached == goal else step.operations
            result = await self.volume.write(ino, same, operations, growth_charges(inode, -step.freed), fence)
            if not result.succeeded:
                retry.attempt()
                continue
            self.volume.chunks.unreference(references.lost())
            if step.reached == goal:
                return inode, step
            offset = step.reached
            await self.volume.yield_to_loop()

    def _cut_tail(
        self, ino: int, end: int, size: int, references: References
    ) -> tuple[list[Operation], int, int]:
        """Plans one step of shrinking a file from `end` to `size` bytes.

        Returns the operations, the bytes freed, and the file's size after the step.
        """
        freed, reached = self._tail(ino, end, size, references)
        operations = [delete_range(extent_key(ino, reached), extent_key(ino, end))] if freed else []
        if size and reached == size:  # the last step also shortens the extent that crosses the new end
            for extent in self.overlapping(ino, size - 1, size):
                surplus = extent.offset + extent.length - size
                if surplus > 0:
                    freed += surplus
                    head = slice_extent(extent, extent.offset, size)
                    key = extent_key(ino, extent.offset)
                    if head.data is not None:
                        operations.append(merge(key, cut(1 + head.length)))  # 1 for the type byte
                    else:
                        operations.append(put(key, pack_extent(head)))
        return operations, freed, reached

    def _tail(self, ino: int, end: int, size: int, references: References) -> tuple[int, int]:
        """Selects as many extents as one step may delete, backwards from the file's `end` to `size`.

        Returns their total bytes, and the offset of the first, or `size` if none remain.
        """
        # Not from beyond the end: what earlier steps have deleted there costs time until it is applied.
        low = extent_key(ino, size)
        high = extent_key(ino, end)
        freed = 0
        while page := self.store.range(low, high, limit=PAGE, reverse=True):
            for key, record in page:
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
            if len(page) < PAGE:
                break
        return freed, size

    def release_operations(self, ino: int, size: int) -> tuple[list[Operation], References] | None:
        """Returns the operations and reference changes that delete all extents of a file of `size` bytes.

        Returns None if they do not fit into one transaction.
        """
        references = References()
        freed, reached = self._tail(ino, size, 0, references)
        if reached:
            return None
        operations = [delete_range(extent_key(ino, 0), extent_key(ino, size))] if freed else []
        return operations + references.operations(), references
