"""An open regular file of files/, as one descriptor of a program has it.

On a node alone a write is accepted when write(2) returns. On several it is committed by then, or,
where the kernel tells of each close, by the time close(2) or fsync(2) return (`filesystem/write_behind.py`):
then these return the error of a commit that failed. Reads of this host show what was written here.
"""

import os
from typing import TYPE_CHECKING

from aspenfs import errors
from aspenfs.vfs.tree import (
    FALLOC_KEEP_SIZE,
    FALLOC_PUNCH_HOLE,
    FALLOC_ZERO_RANGE,
    OpenFile,
    is_write_back,
    must_append_whole,
)

if TYPE_CHECKING:
    from aspenfs.views.files import FilesTree


class OpenInode(OpenFile):
    __slots__ = (
        "appends", "direct_io", "failures", "flags", "ino", "times_lost", "tree", "unprivileged", "writer"
    )  # fmt: skip

    def __init__(self, tree: "FilesTree", ino: int, flags: int, *, unprivileged: bool) -> None:
        self.tree, self.ino, self.flags, self.unprivileged = tree, ino, flags, unprivileged
        self.times_lost = tree.locks.times_lost
        self.writer: tuple[int, int] | None = None  # in `FilesTree.writers`
        self.appends = bool(flags & os.O_APPEND)
        self.direct_io = must_append_whole(flags, tree.store.alone)
        self.failures = tree.writes.failures[ino][0] if ino in tree.writes.failures else 0  # told already

    async def read(self, offset: int, size: int) -> bytes:
        tree = self.tree
        await tree.settled(self.ino)
        if tree.writes.files:
            await tree.writes.wait_range_committed(self.ino, offset, offset + size)
        try:
            inode = tree.volume.inode(self.ino)
            try:
                data = tree.content.read(self.ino, offset, size, inode.size)
            except errors.Corrupt as problem:
                data = await tree.content.read_through(self.ino, offset, size, problem)
        except errors.NotFound as error:  # this host was away for too long, and nobody kept the file for it
            raise errors.Stale(str(error)) from None
        tree.was_read(self.ino, inode)
        return data  # type: ignore[return-value]  # any buffer will do for the kernel

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        tree, ino = self.tree, self.ino
        if tree.locks.lost:
            self.check_locks()
        if unprivileged is None:
            unprivileged = self.unprivileged
        if (self.direct_io or unprivileged) and not mapped:
            await tree.before_write(ino, unprivileged)
        if tree.store.alone and ino not in tree.writes.files:
            at = await self._place(offset, len(data), mapped) if self.appends else offset
            await tree.writer.write(ino, at, data)
            return len(data)
        self._tell_failure()
        at = await self._place(offset, len(data), mapped) if self.appends else offset
        await tree.writes.write(ino, at, offset, data)
        return len(data)

    def check_locks(self) -> None:
        # The file was open when this host lost its locks.
        if self.tree.locks.lost.get(self.ino, 0) > self.times_lost:
            raise errors.LockLost(f"the locks on inode {self.ino} were lost while this host was cut off")

    def lock_granted(self) -> None:
        """Who has it open has a new lock."""
        self.times_lost = self.tree.locks.times_lost

    async def _place(self, offset: int, size: int, mapped: bool | None) -> int | None:
        """Where a write by a handle that appends goes; None: to the end, wherever that is at apply."""
        if mapped is None and self.flags & os.O_ACCMODE == os.O_RDWR:
            await self.tree.writes.wait_committed(self.ino)  # else the end is not known here
            mapped = is_write_back(self.flags, offset, size, self.tree.size_of(self.ino))
        return offset if mapped else None

    async def allocate(self, mode: int, offset: int, length: int, unprivileged: bool) -> None:
        """Space is reserved nowhere: bytes lie where they are appended, not where others were. A length that
        the disk of this host can not hold is refused."""
        tree, ino, end = self.tree, self.ino, offset + length
        extends = not mode & FALLOC_KEEP_SIZE
        await self._before_change(unprivileged)
        if mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE):
            await tree.ranges.clear(ino, offset, end, extends=extends)
        else:
            tree.check_room(ino, length)
            await tree.ranges.clear(ino, end, end, extends=extends)  # nothing, but for size and times
        await self._durable()

    async def seek(self, offset: int, whence: int) -> int:
        tree, ino, ranges = self.tree, self.ino, self.tree.ranges
        await self._settled()
        size = tree.size_of(ino)
        if offset >= size:
            raise errors.NoDevice(f"inode {ino} ends at {size}")
        if whence == os.SEEK_DATA:
            found = ranges.data_from(ino, offset, size)
            if found > offset and await self._mapped_settled(offset, found):
                found = ranges.data_from(ino, offset, size)
            if found >= size:
                raise errors.NoDevice(f"inode {ino} has no data behind {offset}")
            return found
        before, found = -1, await ranges.hole_from(ino, offset, size)
        while before < found < size:
            before = found
            if await self._mapped_settled(found, ranges.data_from(ino, found, size)):
                found = await ranges.hole_from(ino, found, size)
        return found

    async def _mapped_settled(self, start: int, end: int) -> bool:
        """Whether a program may have written into the hole [start, end) through a mapping: it is data now."""
        if self.ino not in self.tree.mappable:
            return False
        await self.tree.mount.write_back(self.ino, start, end)
        await self._settled()
        return True

    async def copy(
        self, offset: int, target: OpenFile, target_offset: int, length: int, unprivileged: bool
    ) -> int:
        if not isinstance(target, OpenInode):
            return await super().copy(offset, target, target_offset, length, unprivileged)
        tree, ino = self.tree, self.ino
        await self._settled()
        await target._before_change(unprivileged)
        tree.was_read(ino, tree.volume.opened(ino))
        copied = await tree.ranges.copy(ino, offset, target.ino, target_offset, length)
        await target._durable()
        return copied

    async def _before_change(self, unprivileged: bool) -> None:
        """Before bytes are changed by another call than write(2)."""
        self.check_locks()
        await self._settled()
        self._tell_failure()
        await self.tree.before_write(self.ino, unprivileged)

    async def _durable(self) -> None:
        """Behind such a call: the kernel sends no FSYNC, also where the file was opened with O_SYNC."""
        if self.flags & os.O_DSYNC:
            await self.tree.store.committed()

    def _tell_failure(self) -> None:
        """Raises the error of writes that failed after they had returned, once for each open file."""
        count, error = self.tree.writes.failures.get(self.ino, (0, None))
        if error is not None and count > self.failures:
            self.failures = count
            raise error.with_traceback(None)

    async def _settled(self) -> None:
        """Returns when what was written is committed or given up, and the file itself."""
        tree = self.tree
        if tree.writes.files:
            await tree.writes.wait_committed(self.ino)
        await tree.settled(self.ino)

    async def flush(self, thread: int = 0) -> None:
        self.tree.closed(self)
        await self._settled()
        self._tell_failure()

    async def sync(self, data_only: bool) -> None:
        await self._settled()
        self._tell_failure()
        await self.tree.store.committed()

    async def release(self) -> None:
        if self.tree.writes.files or self.tree.births.children:
            await self._settled()
        self.tree.released(self)
