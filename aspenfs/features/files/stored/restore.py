"""Restores a path of files/ from a snapshot: decides what becomes of each name. `changes.py` does it.

A *unit*, such as a git repository or a database with its journal (`files/core/units.py`), is restored whole
or not at all. A dry run first shows whether the options allow all its changes. Then it is made in a *stage*,
a temporary directory, and takes its place in one transaction.

A *source* is an entry of the snapshot, and a *target* one of the live tree. An absent entry has the inode 0.
"""

import stat
from collections import ChainMap
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, override

from aspenfs import errors
from aspenfs.features.files.core import layout, units
from aspenfs.features.files.core.directory_paths import path_text
from aspenfs.features.files.core.units import TEMPORARY
from aspenfs.features.files.stored.changes import STAGED, FileChanges
from aspenfs.features.files.stored.diff import Entry, entry_at, is_joined, is_same, paired_entries
from aspenfs.features.files.stored.reader import KIND, FilesReader, OldFiles
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.stored.actions import DELETED, DIFFERS, OVERWRITTEN, RESTORED, SKIPPED, UNCHANGED
from aspenfs.stored.job import HeldReport, PresentRows, Restore, shown
from aspenfs.vfs.filesystem import FileSystem

_ONLY_WHOLE: Final = (
    "it has changed, and a repository or database can only be restored as a whole: restore this path "
    "beside it with --to, or in its place with --overwrite --delete"
)
_NOT_LINKED: Final = "it was restored as a separate file, because its hard link would cross a quota boundary"


class _Member(NamedTuple):
    """One name to restore."""

    name: bytes
    source: Entry
    target: Entry


class _Pass:
    """Restores name by name, without regard to units.

    A dry run fills `unchanged` with the live inode of each source that it equals. A pass that fills a stage
    links those files there, so that they need no room in a quota.
    """

    def __init__(
        self,
        job: Restore,
        old: OldFiles,
        tree: FilesTree,
        filesystem: FileSystem,
        unchanged: dict[int, int] | None = None,
    ) -> None:
        self._job = job
        self._report = job.report
        self._old = old
        self._unchanged = unchanged
        self._tree = tree
        self._filesystem = filesystem
        self._changes = FileChanges(job, old, tree, filesystem)
        self._live = FilesReader(tree.volume)
        self._rows = PresentRows(tree.store)
        self._directories: list[tuple[Entry, Entry]] = []  # whose entries are still to restore
        # The live copies of each source inode that has several names: one, unless quotas separate the names.
        self.copies = ChainMap[int, tuple[int, ...]]()
        self.sources = ChainMap[int, int]()  # the source inode of each of those copies
        self.separate: list[bytes] = []  # the paths that a quota has kept from being hard links
        self.parted: set[int] = set()  # the live inodes that a quota has kept out of a stage

    async def restore_all(self, parent: int, members: Sequence[_Member]) -> None:
        """Restores some names of a directory, with all that is below them."""
        for name, source, target in members:
            if source.ino:
                await self._restore(parent, name, source, target)
            else:
                await self._changes.delete(parent, name, target, self._report)
        while self._directories:
            await self._fill(*self._directories.pop())

    async def _fill(self, source: Entry, target: Entry) -> None:
        """Restores the entries of a directory, and then its times."""
        job = self._job
        queued_before = len(self._directories)
        changes_before = self._change_count()
        handled_names: set[bytes] = set()  # of units, such as a database with its journals
        await self._changes.clean(target.ino)
        async for name, old, live in paired_entries(job.old, source, self._rows, target, self._report):
            if name in handled_names:
                continue
            if unit_names := await self._restore_unit(source.ino, name, target.ino, _Member(name, old, live)):
                handled_names.update(unit_names)
            elif old.ino and name != TEMPORARY + b"%d" % old.ino:
                await self._restore(target.ino, name, old, live)
            elif live.ino and job.deletes:
                await self._changes.delete(target.ino, name, live, self._report)
        # The list is a stack, so this makes the subdirectories follow in the order of their names.
        self._directories[queued_before:] = reversed(self._directories[queued_before:])
        if changes_before != self._change_count() or source.ino != target.ino or job.overwrites:
            await self._changes.set_times(source.ino, target.ino)

    async def _restore_unit(
        self, old_parent: int, old_name: bytes, parent: int, member: _Member
    ) -> list[bytes]:
        """Restores or skips the unit of this name, if there is one. Returns the names of its members."""
        return []

    def _change_count(self) -> int:
        counts = self._report.counts
        return counts[RESTORED] + counts[OVERWRITTEN] + counts[DELETED]

    async def _restore(self, parent: int, name: bytes, source: Entry, target: Entry) -> None:
        """Restores one name that the snapshot has, and reports the outcome.

        A missing target is made, an equal one stays, and another one needs --overwrite. The entries of a
        directory are queued for later. The copy of a file with several names is remembered.
        """
        job = self._job
        ino = target.ino
        details = {}
        copies = self.copies.get(source.ino, ())
        linked = ino if ino in copies else self._linkable(copies, parent)  # the copy to link to, or 0
        if not target.ino:
            action = RESTORED
            ino = await self._make(parent, name, source, target, linked)
        elif await self._can_stay(source.ino, ino, linked):
            action = UNCHANGED
            if self._unchanged is not None and not source.is_directory:
                self._unchanged[source.ino] = ino
        elif not job.overwrites:
            action = SKIPPED
            details = {"reason": DIFFERS}
        elif target.is_directory and source.is_directory:
            action = OVERWRITTEN
            await self._changes.set_attributes(source.ino, ino)
        elif target.is_directory and not job.deletes:
            action = SKIPPED
            details = {"reason": "it is a directory now, which only --delete removes"}
        else:
            if target.is_directory or source.is_directory:
                await self._changes.delete(parent, name, target, self._report)
                target = target._replace(ino=0)
            action = OVERWRITTEN
            ino = await self._make(parent, name, source, target, linked)
        if source.is_directory:
            # If a skipped file has the name, nothing can be restored below it.
            if target.is_directory or not target.ino:
                self._directories.append((source, source._replace(ino=ino)))
        elif ino and not linked and action != SKIPPED:
            self._remember_copy(source, ino, copies, action)
        path = source.path + b"/" if source.is_directory else source.path
        await self._report.note(action, path, **details)

    def _remember_copy(self, source: Entry, ino: int, earlier_copies: tuple[int, ...], action: str) -> None:
        """Records the copy of a file if the file has several names, so that the others become hard links."""
        if self._old.inode(source.ino).nlink <= 1:
            return
        self.copies[source.ino] = (*earlier_copies, ino)
        self.sources[ino] = source.ino
        # If there is an earlier copy, a quota has prevented the link to it.
        if earlier_copies and (action != UNCHANGED or ino in self.parted):
            self.separate.append(source.path)

    def _linkable(self, inodes: Sequence[int], parent: int) -> int:
        """Returns the first of the inodes that may get a name in `parent`, or 0."""
        return next((ino for ino in inodes if self._changes.can_link(ino, parent)), 0)

    async def _can_stay(self, source: int, ino: int, linked: int) -> bool:
        """Whether an inode equals its source. With --overwrite, hard links count too."""
        sides = self._old, source, self._live, ino
        if self._job.overwrites and linked != ino:
            # It should be a link to another copy, is the copy of another source, or has gained other names.
            has_wrong_links = linked or ino in self.sources or is_joined(*sides)
            if has_wrong_links:
                return False
        return await is_same(*sides, self._report)

    async def _make(self, parent: int, name: bytes, source: Entry, target: Entry, linked: int) -> int:
        if self._unchanged and source.ino in self._unchanged and not linked:
            linked = self._linkable([self._unchanged[source.ino]], parent)
            if not linked:
                self.parted.add(self._unchanged[source.ino])
        return await self._changes.make(parent, name, source, target, linked)


class FilesRestore(_Pass):
    """One restore of a path. Unlike a `_Pass`, it restores each unit as a whole."""

    async def run(self) -> None:
        job = self._job
        path = b"/".join((KIND, *self._job.to))
        source = entry_at(self._old, self._old.walk(job.names), path)
        if not source.ino:
            raise self._not_found()
        await self._refuse_part_of_unit(source)
        parent = await self._parent()
        if parent and job.to:
            await self._changes.clean(parent)
        target = entry_at(self._live, self._live.walk(job.to), path)
        if target.is_directory and not source.is_directory and job.to != job.names:
            raise errors.IsADirectory(
                f"{shown(KIND, job.to)} is a directory: give --to the file's new name, such as "
                f"{shown(KIND, (*job.to, job.names[-1]))}"
            )
        member = _Member(job.to[-1] if job.to else b"", source, target)
        above = self._old.walk(job.names[:-1])
        involves_root = not job.names or not job.to  # files/ itself is no unit
        if involves_root or not await self._restore_unit(above, job.names[-1], parent, member):
            await self.restore_all(parent, [member])
        await self._changes.sync()
        for path in self.separate:
            await self._report.note(SKIPPED, path, reason=_NOT_LINKED)

    def _not_found(self) -> errors.NotFound:
        names = self._job.names
        cause = ""
        for count in range(1, len(names)):
            if link := self._old.target(self._old.walk(names[:count])):
                above = shown(KIND, names[:count])
                cause = f": {above} was a symbolic link to {path_text(link)}; give the real path"
        return self._job.not_found(KIND, cause)

    async def _parent(self) -> int:
        """Returns the target's directory, or 0 in a dry run that would make it.

        Missing directories on the source's own path are made as the snapshot has them.
        """
        job = self._job
        parent = layout.ROOT
        for count, name in enumerate(job.to[:-1], 1):
            path = b"/".join((KIND, *job.to[:count]))
            entry = entry_at(self._live, self._live.child(parent, name), path)
            is_above_source = count < len(job.names) and job.to[:count] == job.names[:count]
            if not entry.ino and is_above_source:
                source = entry_at(self._old, self._old.walk(job.names[:count]), path)
                entry = source._replace(ino=await self._changes.make(parent, name, source, entry))
                await self._report.note(RESTORED, path + b"/")
            elif not entry.is_directory:
                raise errors.NotADirectory(
                    f"there is no directory {shown(KIND, job.to[:count])} to restore into"
                )
            parent = entry.ino
        return parent

    # --- units ---

    async def _refuse_part_of_unit(self, source: Entry) -> None:
        """Raises InvalidArgument if the target is a database's journal, or a directory within a unit.

        A single file of a repository, such as .git/config, may be restored alone.
        """
        live = self._live
        to = self._job.to
        unit = list[bytes]()
        if not source.is_directory:
            database = [*to[:-1], units.database_of(to[-1])]
            if database[-1] != to[-1] and await _has_header(live, live.walk(database)):
                unit = database
        elif not _is_unit(self._old, source.ino):
            above = (list(to[:count]) for count in range(len(to) - 1, 0, -1))
            unit = next((names for names in above if _is_unit(live, live.walk(names))), [])
        if unit:
            raise errors.InvalidArgument(
                f"{shown(KIND, to)} is part of {shown(KIND, unit)}, which can only be restored as a whole: "
                "restore that, or put the part elsewhere with --to"
            )

    @override
    async def _restore_unit(
        self, old_parent: int, old_name: bytes, parent: int, member: _Member
    ) -> list[bytes]:
        name, source, _ = member
        if source.is_directory:
            return [name] if await self._restore_directory(parent, *member) else []
        return await self._restore_database(old_parent, old_name, parent, name, source)

    async def _restore_database(
        self, old_parent: int, old_name: bytes, parent: int, name: bytes, source: Entry
    ) -> list[bytes]:
        """Restores a database together with its journals, or not at all, and returns their names.

        SQLite destroys a database beside a journal of another time. The result is empty unless the name is
        that of a database with a journal on either side. A dry run over the files decides whether they are
        skipped, are left as they are, or are replaced.
        """
        job = self._job
        files = self._with_journals(old_parent, old_name, parent, name, source)
        if not await self._is_database(files):
            return []
        unchanged: dict[int, int] = {}
        dry_run, dry_report = await self._pass(parent, files, unchanged, is_dry_run=True)
        counts = dry_report.counts
        if not source.ino and not job.deletes:
            pass  # the database is newer than the snapshot, and keeps its journals
        elif counts[SKIPPED] or (counts[DELETED] and source.ino and not job.overwrites):
            # The removal of a newer journal changes the database too, so it needs --overwrite.
            await self._report.note(SKIPPED, source.path, reason=DIFFERS)
        elif job.is_dry_run or counts[UNCHANGED] == len(files):
            await self._accept(dry_run, dry_report)
        else:
            copy = await self._replace_together(parent, files, unchanged)
            await self._accept(copy, dry_report)
        return [file.name for file in files]

    def _with_journals(
        self, old_parent: int, old_name: bytes, parent: int, name: bytes, source: Entry
    ) -> list[_Member]:
        """Returns the journals that a name has on either side, and then its file; nothing if it has none."""
        files: list[_Member] = []
        for suffix in (*units.JOURNALS, b""):
            if not suffix and not files:
                break  # there is no journal
            old_ino = self._old.child(old_parent, old_name + suffix)
            old = entry_at(self._old, old_ino, source.path + suffix)
            live = entry_at(self._live, self._live.child(parent, name + suffix), old.path)
            if old.ino or live.ino:
                files.append(_Member(name + suffix, old, live))
        return files

    async def _is_database(self, files: Sequence[_Member]) -> bool:
        """Whether none of these is a directory, and one has a header of SQLite on either side."""
        if any(old.is_directory or live.is_directory for _, old, live in files):
            return False
        headers = [
            await _has_header(self._old, old.ino) or await _has_header(self._live, live.ino)
            for _, old, live in files
        ]
        return any(headers)

    async def _replace_together(
        self, parent: int, files: Sequence[_Member], unchanged: dict[int, int]
    ) -> _Pass:
        """Restores files into a stage, and publishes those that differ. Returns the pass that made them."""
        changed = [(name, old, live) for name, old, live in files if unchanged.get(old.ino) != live.ino]
        async with self._changes.stage(parent, files[-1].target) as stage:
            to_stage = [_Member(name, old, old._replace(ino=0)) for name, old, _ in files if old.ino]
            copy, _ = await self._pass(stage, to_stage, unchanged)
            moved = [name for name, old, _ in changed if old.ino]
            replaced = [name for name, _, live in changed if live.ino]
            await self._changes.publish_files(stage, parent, moved, replaced)
        return copy

    async def _restore_directory(self, parent: int, name: bytes, source: Entry, target: Entry) -> bool:
        """If the directory must return in one step, restores or skips it, and returns True."""
        job = self._job
        is_present = _is_unit(self._live, target.ino)
        unchanged = dict[int, int]()
        if not (is_present or _is_unit(self._old, source.ino)):
            return False
        dry_run, dry_report = await self._pass(
            parent, [_Member(name, source, target)], unchanged, is_dry_run=True
        )
        counts = dry_report.counts
        if counts[SKIPPED] or (counts[DELETED] and target.is_directory and not job.deletes):
            await self._report.note(SKIPPED, source.path + b"/", reason=_ONLY_WHOLE)
        elif job.is_dry_run:
            await self._accept(dry_run, dry_report)
        elif is_present and not counts[OVERWRITTEN] + counts[DELETED]:
            return False  # files are only missing, so it is filled in place: a program may be using it
        else:
            async with self._changes.stage(parent, target) as stage:
                copy, _ = await self._pass(
                    stage, [_Member(STAGED, source, source._replace(ino=0))], unchanged
                )
                await self._changes.publish_directory(stage, parent, name, target)
            await self._accept(copy, dry_report)
        return True

    async def _pass(
        self, parent: int, members: Sequence[_Member], unchanged: dict[int, int], *, is_dry_run: bool = False
    ) -> tuple[_Pass, HeldReport]:
        """Runs a pass over a unit. Its hard links and its report count only after `_accept`."""
        report = HeldReport(self._report.pause)
        job = replace(self._job, deletes=True, is_dry_run=is_dry_run, report=report)
        inner = _Pass(job, self._old, self._tree, self._filesystem, unchanged)
        inner.copies.maps.append(self.copies)
        inner.sources.maps.append(self.sources)
        if not is_dry_run:
            self._report.show_staged(report)
        await inner.restore_all(parent, members)
        return inner, report

    async def _accept(self, inner: _Pass, report: HeldReport) -> None:
        self.copies.update(inner.copies.maps[0])
        self.sources.update(inner.sources.maps[0])
        self.separate += inner.separate
        self.parted |= inner.parted
        self._report.show_staged(None)
        await report.pass_to(self._report)


def _is_unit(files: FilesReader, directory: int) -> bool:
    return units.is_unit(partial(files.child, directory))


async def _has_header(files: FilesReader, ino: int) -> bool:
    """Whether a file begins as a database or its journal does."""
    # A present file that is unreadable is a reason for a restore, and must not prevent it.
    unreadable = () if isinstance(files, OldFiles) else (errors.Corrupt, errors.Unavailable, errors.NotFound)
    with suppress(*unreadable):
        if ino and stat.S_ISREG((inode := files.inode(ino)).mode):
            return bool(units.HEADER.match(bytes(await files.read(ino, 0, units.HEADER_BYTES, inode.size))))
    return False
