"""Restores a path of files/ from a snapshot. The copies share their chunks with it.

Each entry is made under a temporary name, which only root can open, and gets its real name when it is
complete. So an interrupted restore leaves no half file, and the next one removes the temporary names.
"""

import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.rename import rename
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.features.snapshots.core.actions import (
    DELETED,
    DIFFERS,
    OVERWRITTEN,
    RESTORED,
    SKIPPED,
    UNCHANGED,
)
from aspenfs.features.snapshots.service.files_diff import Entry, entry_at, is_same, paired_entries
from aspenfs.features.snapshots.service.job import PresentRows, Restore, rows_below, shown
from aspenfs.features.snapshots.tree.files import KIND, FilesReader, OldFiles
from aspenfs.limits import MIB
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from aspenfs.vfs.tree import Invalidation, Tree

TEMPORARY: Final = b".aspen-restore-"  # and the number of its inode
_COPY_BYTES: Final = 64 * MIB  # between two reports of progress
_CLEAN_UP_S: Final = 5.0
_SQLITE_HEADER: Final = b"SQLite format 3\0"
_SQLITE_JOURNALS: Final = b"-journal", b"-wal", b"-shm"


class _OwnFront:
    """The `Front` through which a restore makes its changes. It caches nothing."""

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None: ...
    def invalidate_all(self) -> None: ...
    def inode_changed(self, tree: Tree, ino: int) -> None: ...


class FilesRestore:
    """One restore. It does not wait for each commit: the caller syncs the tree afterwards."""

    def __init__(self, job: Restore, old: OldFiles, tree: FilesTree, filesystem: FileSystem) -> None:
        self._job, self._report, self._old = job, job.report, old
        self._tree, self._filesystem, self._front = tree, filesystem, _OwnFront()
        self._live, self._rows = FilesReader(tree.volume), PresentRows(tree.store)
        self._directories: list[tuple[Entry, Entry]] = []  # whose entries are still to restore
        self._copies: dict[int, int] = {}  # of the snapshot's inodes with several names
        self._losses = tree.store.ahead.lost_count

    async def run(self) -> None:
        job, path = self._job, b"/".join((KIND, *self._job.to))
        source = entry_at(self._old, self._old.walk(job.names), path)
        if not source.ino:
            raise errors.NotFound(f"the snapshot {job.snapshot.name} has no {shown(KIND, job.names)}")
        parent = await self._parent()
        if parent and job.to:
            await self._clean(parent)
        target = entry_at(self._live, self._live.walk(job.to), path)
        if target.is_directory and not source.is_directory and job.to != job.names:
            raise errors.IsADirectory(
                f"{shown(KIND, job.to)} is a directory: give --to the file's new name, such as "
                f"{shown(KIND, (*job.to, job.names[-1]))}"
            )
        name, above = job.to[-1] if job.to else b"", self._old.walk(job.names[:-1])
        if not job.names or not await self._restore_database(above, job.names[-1], parent, name, source):
            await self._restore(parent, name, source, target)
        while self._directories:
            await self._fill(*self._directories.pop())
        await self._tree.gate.sync()
        self._check_losses()

    async def _parent(self) -> int:
        """Returns the target's directory; 0 in a dry run that would make it. In the source's own place,
        missing directories are made as the snapshot has them.
        """
        job, parent = self._job, layout.ROOT
        for count, name in enumerate(job.to[:-1], 1):
            path = b"/".join((KIND, *job.to[:count]))
            entry = entry_at(self._live, self._live.child(parent, name), path)
            if not entry.ino and job.to[:count] == job.names[:count] and count < len(job.names):
                source = entry_at(self._old, self._old.walk(job.names[:count]), path)
                entry = source._replace(ino=await self._make(parent, name, source, entry))
                await self._report.note(RESTORED, path + b"/")
            elif not entry.is_directory:
                raise errors.NotADirectory(
                    f"there is no directory {shown(KIND, job.to[:count])} to restore into"
                )
            parent = entry.ino
        return parent

    async def _clean(self, directory: int) -> None:
        """Removes the temporary names that a killed daemon has left."""
        async for rest, row in rows_below(self._rows, layout.dirent_key(directory, TEMPORARY), self._report):
            ino, kind = layout.DIRENT.unpack(row.value)
            if rest == b"%d" % ino and not self._job.is_dry_run:
                await self._remove(directory, TEMPORARY + rest, kind == layout.DIRECTORY)

    async def _fill(self, source: Entry, target: Entry) -> None:
        """Restores the entries of a directory, and then its times."""
        job, mark, done = self._job, len(self._directories), self._done()
        journals: set[bytes] = set()
        await self._clean(target.ino)
        async for name, one, other in paired_entries(job.old, source, self._rows, target, self._report):
            if name in journals:
                continue
            if one.ino and name != TEMPORARY + b"%d" % one.ino:
                if found := await self._restore_database(source.ino, name, target.ino, name, one):
                    journals.update(found)
                else:
                    await self._restore(target.ino, name, one, other)
            elif other.ino and job.deletes:
                await self._delete(target.ino, name, other)
        self._directories[mark:] = reversed(self._directories[mark:])
        if not job.is_dry_run and (done != self._done() or source.ino != target.ino or job.overwrites):
            old, new = self._old.inode(source.ino), self._live.inode(target.ino)
            if old.entries == new.entries and old.mtime != new.mtime:
                await self._tree.attributes.change(target.ino, {"atime": old.atime, "mtime": old.mtime})
                self._filesystem.announce(self._tree, Invalidation(target.ino), self._front)

    def _done(self) -> int:
        counts = self._report.counts
        return counts[RESTORED] + counts[OVERWRITTEN] + counts[DELETED]

    async def _restore_database(
        self, old_parent: int, old_name: bytes, parent: int, name: bytes, source: Entry
    ) -> list[bytes]:
        """If `source` is an SQLite database with a journal on either side, restores all of these files or
        none, and returns their names. SQLite destroys a database beside a journal of another time.
        """
        old, live, files = self._old, self._live, []
        for suffix in (*_SQLITE_JOURNALS, b"") if not source.is_directory else ():
            one = entry_at(old, old.child(old_parent, old_name + suffix), source.path + suffix)
            other = entry_at(live, live.child(parent, name + suffix), one.path)
            if one.ino or other.ino:
                files.append((name + suffix, one, other))
        if len(files) < 2 or any(one.is_directory or other.is_directory for _, one, other in files):
            return []
        inode = old.inode(source.ino)
        if not stat.S_ISREG(inode.mode) or (
            bytes(await old.read(source.ino, 0, len(_SQLITE_HEADER), inode.size)) != _SQLITE_HEADER
        ):
            return []
        for _, one, other in () if self._job.overwrites else files:
            if other.ino and not (one.ino and await is_same(old, one.ino, live, other.ino, self._report)):
                await self._report.note(SKIPPED, source.path, reason=DIFFERS)
                break
        else:
            for each, one, other in files:
                await (
                    self._restore(parent, each, one, other) if one.ino else self._delete(parent, each, other)
                )
        return [each for each, _, _ in files]

    async def _restore(self, parent: int, name: bytes, source: Entry, target: Entry) -> None:
        job, ino, details = self._job, target.ino, {}
        needs_link = job.overwrites and self._copies.get(source.ino, ino) != ino
        if not target.ino:
            action, ino = RESTORED, await self._make(parent, name, source, target)
        elif not needs_link and await is_same(self._old, source.ino, self._live, target.ino, self._report):
            action = UNCHANGED
            self._note_copy(source.ino, ino)
        elif not job.overwrites:
            action, details = SKIPPED, {"reason": DIFFERS}
        elif target.is_directory and source.is_directory:
            action = OVERWRITTEN
            if not job.is_dry_run:
                await self._copy_attributes(source.ino, ino)
                self._filesystem.announce(self._tree, Invalidation(ino), self._front)
        elif target.is_directory and not job.deletes:
            action, details = SKIPPED, {"reason": "it is a directory now, which only --delete removes"}
        else:
            if target.is_directory or source.is_directory:
                await self._delete(parent, name, target)
                target = target._replace(ino=0)
            action, ino = OVERWRITTEN, await self._make(parent, name, source, target)
        if source.is_directory and (target.is_directory or not target.ino):
            self._directories.append((source, source._replace(ino=ino)))
        await self._report.note(action, source.path + b"/" * source.is_directory, **details)

    def _note_copy(self, source: int, ino: int) -> None:
        inode = self._old.inode(source)
        if inode.nlink > 1 and not stat.S_ISDIR(inode.mode):
            self._copies.setdefault(source, ino)

    # --- changes ---

    async def _make(self, parent: int, name: bytes, source: Entry, target: Entry) -> int:
        """Gives a copy of `source` the name, in place of `target` if that exists. Returns its inode."""
        if self._job.is_dry_run:
            return 0
        tree, linked = self._tree, self._copies.get(source.ino)
        ino = linked or await tree.volume.new_id()
        temporary = TEMPORARY + b"%d" % ino
        try:
            if linked:
                await tree.names.link(ino, parent, temporary)
                self._filesystem.announce(tree, Invalidation(ino), self._front)
            else:
                await self._copy(parent, temporary, source.ino, ino)
            self._check_losses()
            if target.ino:
                move: Callable[[], Awaitable[object]] = partial(
                    tree.rename, parent, temporary, parent, name, 0
                )
            else:
                move = partial(rename, tree.names, parent, temporary, parent, name, RENAME_NOREPLACE)
            await self._filesystem.change_names(
                tree, [(parent, temporary), (parent, name)], move, self._front
            )
        except BaseException as error:
            with trio.move_on_after(_CLEAN_UP_S, shield=True), suppress(errors.AspenError):
                await self._remove(parent, temporary, source.is_directory)
            path = source.path.decode(errors="backslashreplace")
            if isinstance(error, errors.QuotaExceeded):
                both = ", and for the present file until it is replaced" * bool(target.ino)
                raise errors.QuotaExceeded(
                    f"{path} was not restored: {error}; make room for it{both}"
                ) from None
            if isinstance(error, errors.NotFound | errors.AlreadyExists):
                raise errors.Conflict(f"{path} was changed during the restore: run it again") from None
            raise
        self._note_copy(source.ino, ino)
        return ino

    async def _copy(self, parent: int, name: bytes, source: int, ino: int) -> None:
        old, inode, ranges = self._old, self._old.inode(source), self._tree.open_files.ranges
        size = inode.size if stat.S_ISREG(inode.mode) else 0
        if size:
            await old.check_whole(source, inode)
        mode = stat.S_IFMT(inode.mode)
        await self._tree.names.make(parent, name, mode, 0, 0, inode.rdev, old.target(source), ino)
        offset = 0
        while offset < size:
            hole = old.ranges.seek_data(source, offset, size) - offset
            copied = await ranges.copy(source, offset, ino, offset, hole + _COPY_BYTES, origin=old.content)
            offset += copied
            self._report.bytes += copied
            await self._report.pause()
        await self._copy_attributes(source, ino)

    async def _copy_attributes(self, source: int, ino: int) -> None:
        attributes, inode = self._tree.attributes, self._old.inode(source)
        wanted, present = self._old.xattrs(source, inode), self._live.xattrs(ino, self._live.inode(ino))
        for name in present.keys() - wanted.keys():
            await attributes.remove(ino, name)
        change = {field: getattr(inode, field) for field in ("uid", "gid", "mode", "atime", "mtime")}
        if wanted:  # an access ACL sets the mode, which must not open the inode to the group of root
            await attributes.change(ino, {"uid": inode.uid, "gid": inode.gid})
        for name, value in wanted.items() - present.items():
            await attributes.set(ino, name, value)
        await attributes.change(ino, change)

    async def _delete(self, parent: int, name: bytes, entry: Entry) -> None:
        """Removes an entry with all that is below it."""
        stack = [(parent, name, entry, False)]
        while stack:
            parent, name, entry, is_emptied = stack.pop()
            if entry.is_directory and not is_emptied:
                stack.append((parent, name, entry, True))
                absent = entry._replace(ino=0)
                async for below, _, one in paired_entries(
                    self._rows, absent, self._rows, entry, self._report
                ):
                    stack.append((entry.ino, below, one, False))
                continue
            if not self._job.is_dry_run:
                await self._remove(parent, name, entry.is_directory)
            await self._report.note(DELETED, entry.path + b"/" * entry.is_directory)

    async def _remove(self, parent: int, name: bytes, is_directory: bool) -> None:
        remove = partial(self._tree.rmdir if is_directory else self._tree.unlink, parent, name)
        with suppress(errors.NotFound):
            await self._filesystem.change_names(self._tree, [(parent, name)], remove, self._front)

    def _check_losses(self) -> None:
        if self._tree.store.ahead.lost_count != self._losses:
            raise errors.Lost("this node was cut off, and its last changes are lost: run the restore again")
