"""Compares files/ between two revisions, by one pass over its names. It reads only changed inodes."""

import stat
from collections.abc import AsyncIterator
from operator import attrgetter
from typing import NamedTuple

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.directory_paths import subdirectory_path
from aspenfs.features.files.stored.reader import KIND, FilesReader
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.stored.actions import ADDED, MODIFIED, REMOVED, RENAMED
from aspenfs.stored.job import Diff, PagedRows, Report, paired, rows_below, shown


class Entry(NamedTuple):
    """A directory entry with its path. The inode 0 stands for an absent one."""

    ino: int
    is_directory: bool
    path: bytes


def entry_at(files: FilesReader, ino: int, path: bytes) -> Entry:
    return Entry(ino, bool(ino) and stat.S_ISDIR(files.inode(ino).mode), path)


def _entry(directory: Entry, name: bytes, value: bytes | None) -> Entry:
    ino, kind = (0, 0) if value is None else layout.DIRENT.unpack(value)
    is_directory = kind == layout.DIRECTORY
    return Entry(
        ino,
        is_directory,
        subdirectory_path(directory.path, name) if is_directory else directory.path + b"/" + name,
    )


async def paired_entries(
    old: PagedRows, before: Entry, new: PagedRows, after: Entry, report: Report
) -> AsyncIterator[tuple[bytes, Entry, Entry]]:
    """Yields each name of two directories, with its entry in both."""
    sides = (
        rows_below(rows, layout.dirent_key(directory.ino, b""), report)
        for rows, directory in ((old, before), (new, after))
    )
    async for name, old_row, new_row in paired(*sides):
        yield (
            name,
            _entry(before, name, old_row and old_row.value),
            _entry(after, name, new_row and new_row.value),
        )


_type_and_rights = attrgetter("mode", "uid", "gid", "rdev")


async def is_same(old: FilesReader, before: int, new: FilesReader, after: int, report: Report) -> bool:
    """Whether two inodes have the same type, mode, owner and extended attributes.

    Unless they are directories, their content and mtime must be the same too.
    """
    old_inode = old.inode(before)
    new_inode = new.inode(after)
    if _type_and_rights(old_inode) != _type_and_rights(new_inode):
        return False
    if old.xattrs(before, old_inode) != new.xattrs(after, new_inode):
        return False
    if stat.S_ISDIR(old_inode.mode):
        return True
    old_content = old_inode.size, old_inode.mtime, old.target(before)
    new_content = new_inode.size, new_inode.mtime, new.target(after)
    if old_content != new_content:
        return False
    is_untouched = (before, old_inode.ctime) == (after, new_inode.ctime)
    if is_untouched or not stat.S_ISREG(old_inode.mode):
        return True
    offset = 0
    while offset < old_inode.size:
        end = offset + CHUNK_BYTES_MAX
        old_extents = old.content.overlapping(before, offset, end)
        new_extents = new.content.overlapping(after, offset, end)
        if old_extents != new_extents:  # the same bytes can be stored in other pieces
            old_bytes = bytes(await old.read(before, offset, CHUNK_BYTES_MAX, old_inode.size))
            new_bytes = bytes(await new.read(after, offset, CHUNK_BYTES_MAX, old_inode.size))
            if old_bytes != new_bytes:
                return False
        elif not old_extents:  # a hole in both, so go on at the next extent of either
            next_extents = (
                *old.content.overlapping(before, end, old_inode.size, 1),
                *new.content.overlapping(after, end, old_inode.size, 1),
            )
            hole_end = min((extent.offset for extent in next_extents), default=old_inode.size)
            end = max(end, hole_end)
        offset = end
        await report.pause()
    return True


def is_joined(old: FilesReader, before: int, new: FilesReader, after: int) -> bool:
    """Whether a file has gained hard links, or has become a hard link of what was another file."""
    inode = new.inode(after)
    if inode.nlink < 2 or stat.S_ISDIR(inode.mode):
        return False
    return inode.nlink > old.inode(before).nlink or (before != after and _has_name(old, after))


class FilesDiff:
    """One comparison. An inode at a name that is gone and at one that is new counts as renamed."""

    def __init__(self, job: Diff, old: FilesReader, new: FilesReader) -> None:
        self._job = job
        self._report = job.report
        self._old = old
        self._new = new
        self._directories: list[tuple[Entry, Entry]] = []  # still to compare
        # By inode: the names that it has lost or gained, until the other name of the rename turns up.
        self._lost_names: dict[int, list[Entry]] = {}
        self._gained_names: dict[int, list[Entry]] = {}

    async def run(self) -> None:
        names = self._job.names
        path = b"/".join((KIND, *self._job.names))
        before, after = (entry_at(side, side.walk(names), path) for side in (self._old, self._new))
        if not before.ino and not after.ino:
            raise errors.NotFound(f"{shown(KIND, names)} does not exist on either side of the comparison")
        await self._compare(before, after)
        while self._directories or self._lost_names or self._gained_names:
            if self._directories:
                await self._list(*self._directories.pop())
                continue
            # These were no renames: the inode's other name is outside the path, or is a hard link.
            is_gained = not self._lost_names
            _, entries = (self._gained_names if is_gained else self._lost_names).popitem()
            for entry in entries:
                await self._added_or_removed(entry, is_added=is_gained)

    def _has_changed(self, ino: int) -> bool:
        return layout.inode_key(ino) in self._job.changed

    async def _list(self, before: Entry, after: Entry) -> None:
        job = self._job
        mark = len(self._directories)
        if before.ino == after.ino and not self._has_changed(before.ino):  # so it has the same names
            async for name, row in rows_below(job.old, layout.dirent_key(before.ino, b""), self._report):
                ino, kind = layout.DIRENT.unpack(row.value)
                if kind == layout.DIRECTORY or self._has_changed(ino):
                    await self._compare(_entry(before, name, row.value), _entry(after, name, row.value))
        else:
            async for _, old_entry, new_entry in paired_entries(
                job.old, before, job.new, after, self._report
            ):
                await self._compare(old_entry, new_entry)
        # They are taken from the end, and should be reported in the order of their names.
        self._directories[mark:] = reversed(self._directories[mark:])

    async def _compare(self, before: Entry, after: Entry) -> None:
        """Compares what one name has led to before and after."""
        if before.ino and after.ino and before.is_directory == after.is_directory:
            await self._pair(before, after)
            return
        await self._compare_lost(before)
        await self._compare_gained(after)

    async def _compare_lost(self, entry: Entry) -> None:
        """Handles a name that no longer leads to its inode, which was removed or has another name now."""
        if not _has_name(self._new, entry.ino):
            await self._added_or_removed(entry, is_added=False)
        elif gained := self._gained_names.get(entry.ino):
            await self._renamed(entry, gained.pop())
        else:
            self._lost_names.setdefault(entry.ino, []).append(entry)

    async def _compare_gained(self, entry: Entry) -> None:
        """Handles a name that leads to another inode now, which is new or had another name before."""
        if not _has_name(self._old, entry.ino):
            await self._added_or_removed(entry, is_added=True)
        elif lost := self._lost_names.get(entry.ino):
            await self._renamed(lost.pop(), entry)
        else:
            self._gained_names.setdefault(entry.ino, []).append(entry)

    async def _renamed(self, source: Entry, target: Entry) -> None:
        await self._report.note(RENAMED, _path(target), old_path=_path(source))
        await self._pair(source, target)

    async def _pair(self, before: Entry, after: Entry) -> None:
        if before.is_directory:
            self._directories.append((before, after))
        if before.ino != after.ino or self._has_changed(before.ino):
            try:
                sides = self._old, before.ino, self._new, after.ino
                is_relinked = not before.is_directory and _is_relinked(*sides)
                if is_relinked or not await is_same(*sides, self._report):
                    await self._report.note(MODIFIED, _path(after))
            except errors.NotFound:  # during the comparison with the present
                await self._report.note(REMOVED, _path(before))

    async def _added_or_removed(self, entry: Entry, *, is_added: bool) -> None:
        if entry.ino:
            await self._report.note(ADDED if is_added else REMOVED, _path(entry))
        if entry.is_directory:
            absent = entry._replace(ino=0)
            self._directories.append((absent, entry) if is_added else (entry, absent))


def _is_relinked(old: FilesReader, before: int, new: FilesReader, after: int) -> bool:
    """Whether a name has joined other hard links, or has left its own."""
    is_parted = new.inode(after).nlink < old.inode(before).nlink
    return before != after and (is_parted or is_joined(old, before, new, after))


def _has_name(files: FilesReader, ino: int) -> bool:
    row = files.store.get(layout.inode_key(ino)) if ino else None
    return row is not None and layout.unpack_inode(row.value).nlink > 0


def _path(entry: Entry) -> bytes:
    return entry.path + b"/" if entry.is_directory else entry.path
