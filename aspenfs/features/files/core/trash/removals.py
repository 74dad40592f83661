"""Groups trash items into *removals*: what one command, such as one `rm -r`, deleted.

Programs delete journals and lock files all the time, and restoring one does harm: SQLite rolls a committed
transaction back, and git refuses to work. So these are left out. `vfs/removers.py` identifies
the removing process; `restore.py` restores. A remover is a *command* such as `rm`, a *writer* if it had
itself written the file, another program, or unknown (id 0).

An item is *cleanup* if a writer removed it, and either its name is that of a journal or lock file, or that
process removed the name three times or more. The exception is `NAME-wal` where `NAME` was removed with it and
had not changed since: that log may hold commits.

A removal is found in these steps:

1. The last item is that of the path itself, if it was removed. In an existing directory it is the newest one
   that is neither cleanup nor named like a journal or lock file. A writer's item is skipped if its inode is
   younger than the newest item that no writer removed, so a program that goes on working does not hide an
   accident.
2. The removal is all items of that remover that no pause separates from the last item: 15 s, or 10 minutes
   for a command. Cleanup is left out, and so is what a writer removed before it created the youngest of its
   own items.
3. Directories that were removed also get the items of other removers, if those were at work in them at the
   same time. If the removal took only directories, they get what other commands took before it, back to a
   pause of 15 s. Neither case includes what a program deleted before the removal began, a writer's items, or
   a remover that took only journals and lock files.
4. All unknown removers count as one. From their items, an existing directory gets no lock file, and a journal
   only with its database. The user is told which of the others are `doubtful`.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache
from typing import Final, NamedTuple

from aspenfs.features.files.core import units
from aspenfs.features.files.core.layout import Inode
from aspenfs.features.files.core.trash.rows import TrashItem
from aspenfs.features.files.core.trash.steps import Steps
from aspenfs.formats.editor_names import Use, pattern_for
from aspenfs.limits import TRASH_PAUSE_S

COMMAND_PAUSE_S: Final = 600  # `find` may search and `rm -i` may wait; longer, and a process id may be reused
_REPEATS_MIN: Final = 3  # a name that its writer removes so often is a lock file, whatever it is called
_NS_PER_S: Final = 10**9

_JOURNAL_OR_LOCK: Final = re.compile(rb".*(-journal|-wal|-shm|\.lck|\.pid|\.lock)|lock", re.I | re.S)
_EDITORS_LOCK: Final = pattern_for(Use.LOCK)
_DEPENDENCY_LIST: Final = re.compile(rb"(Cargo|Gemfile|Pipfile|composer|flake|poetry|uv|yarn)\.lock")


class RestorableItem(NamedTuple):
    """A trash item that can be restored."""

    item: TrashItem
    parent: int  # its directory's current inode number, which changes each time that is restored
    born_ns: int
    modified_ns: int

    @classmethod
    def of(cls, item: TrashItem, parent: int, inode: Inode) -> RestorableItem:
        return cls(item, parent, inode.birth_time, inode.mtime)


class Removals:
    """Selects what to restore among the trash items below one path. It may select a name more than once."""

    def __init__(self, steps: Steps) -> None:
        self._each = steps.each
        self._all: list[RestorableItem] = []
        self._repeats = Counter[tuple[int, int, bytes]]()  # by remover, directory and name

    def add(self, candidate: RestorableItem) -> None:
        self._all.append(candidate)
        if candidate.item.remover.is_writer:
            self._repeats[candidate.item.remover.id, candidate.parent, candidate.item.name] += 1

    async def leave_out_work_in_units(
        self, top: bytes, paths: Mapping[int, bytes], exists: Callable[[bytes], bool], *, is_by_time: bool
    ) -> None:
        """Drops what a program has removed within a unit that it left in place, as git removes a loose ref.

        A unit at `top` itself that is still there is what the user asks for. One that was removed matters
        only if the choice `is_by_time`, which spans several removals. `paths` has those of the directories.
        """
        # By path, the removers of each item whose name can make a unit, such as HEAD.
        removers: dict[bytes, set[int]] = {}
        async for entry in self._each(self._all):
            if entry.item.name in units.NAMES:
                path = paths[entry.parent] + b"/" + entry.item.name
                removers.setdefault(path, set()).add(entry.item.remover.id)

        exists = cache(exists)

        @cache
        def has_left_unit(remover: int, directory: bytes) -> bool:
            """Whether the directory is a unit by the names that this remover did not remove."""

            def was_left(name: bytes) -> bool:
                path = directory + b"/" + name
                removed_by = removers.get(path, set())
                if remover in removed_by:
                    return False
                return exists(path) or (is_by_time and bool(removed_by))

            if directory == top and units.is_unit(lambda name: exists(top + b"/" + name)):
                return False
            return units.is_unit(was_left)

        def is_work_in_unit(entry: RestorableItem) -> bool:
            if not _is_by_known_program(entry.item):
                return False
            directories = _up_to(top, paths[entry.parent])
            return any(has_left_unit(entry.item.remover.id, directory) for directory in directories)

        self._all = [entry async for entry in self._each(self._all) if not is_work_in_unit(entry)]

    async def since(self, since_ns: int) -> list[RestorableItem]:
        """Returns the items removed by any process since `since_ns`, without cleanup."""
        recent = await self._where(self._all, lambda item: item.removed_ns >= since_ns)
        return await self._without_cleanup(recent)

    async def last_item(self, directories: Collection[int]) -> TrashItem | None:
        """Returns an item of the last removal from these directories; None if programs only cleaned up."""
        candidates = []
        accident_ns = 0  # of the last removal by somebody else than a writer
        async for entry in self._each(self._all):
            if entry.parent not in directories or _is_journal_or_lock(entry.item) or self._is_cleanup(entry):
                continue
            candidates.append(entry)
            if not entry.item.remover.is_writer:
                accident_ns = max(accident_ns, entry.item.removed_ns)
        # A program that goes on making and deleting files must not hide the accident before it. So a file
        # does not count if it was made after that.
        last = None
        async for entry in self._each(candidates):
            if not 0 < accident_ns < entry.born_ns:
                last = newer(entry.item, last)
        return last

    async def around(self, last: TrashItem, existing: Collection[int]) -> list[RestorableItem]:
        """Returns all items of the removal of `last`. `existing` has the directories outside the trash."""
        run = await self._where(self._all, lambda item: item.remover.id == last.remover.id)
        run = await self._without_cleanup(await self._without_pause(run, last))
        made_ns = 0
        async for entry in self._each(run):
            if entry.item.remover.is_writer and entry.born_ns < last.removed_ns:
                made_ns = max(made_ns, entry.born_ns)
        # What a process deleted of its own files while it was still making others was part of its work.
        run = await self._where(run, lambda item: not item.remover.is_writer or item.removed_ns >= made_ns)
        if not last.remover.id:
            run = await self._without_lone_locks(run, existing)
        return run + await self._of_other_removers(run, last, existing)

    async def doubtful(self, chosen: list[RestorableItem]) -> set[TrashItem]:
        """Returns the items of unknown removers that a program may have deleted before the removal.

        Those are journals, lock files, and items that were gone when the last of the others was made or
        written.
        """
        worked_ns = 0
        async for entry in self._each(chosen):
            worked_ns = max(worked_ns, entry.born_ns)
            if not entry.item.directory_row and entry.modified_ns < entry.item.removed_ns:
                worked_ns = max(worked_ns, entry.modified_ns)
        return {
            entry.item
            async for entry in self._each(chosen)
            if not entry.item.remover.id
            and (entry.item.removed_ns < worked_ns or _is_journal_or_lock(entry.item))
        }

    async def _of_other_removers(
        self, run: list[RestorableItem], last: TrashItem, existing: Collection[int]
    ) -> list[RestorableItem]:
        """Returns the items that other processes deleted from the removed directories at that time."""
        others: dict[int, list[RestorableItem]] = {}  # by remover
        async for entry in self._each(self._all):
            remover = entry.item.remover
            if remover.id != last.remover.id and not remover.is_writer and entry.parent not in existing:
                others.setdefault(remover.id, []).append(entry)
        first = last
        async for entry in self._each(run):
            if entry.item.removed_ns < first.removed_ns:
                first = entry.item
        related: list[RestorableItem] = []
        files = await self._where(run, lambda item: not item.directory_row)
        if not files:  # as in `rm dir/*; rmdir dir`
            for items in others.values():
                related += await self._unless_only_locks(items)
            related = await self._without_pause(related, first, TRASH_PAUSE_S)
            return await self._without_earlier_work(related, first)
        for items in others.values():
            meanwhile = await self._where(
                items, lambda item: first.removed_ns < item.removed_ns < last.removed_ns
            )
            if meanwhile:
                its_run = await self._without_pause(items, meanwhile[0].item)
                related += await self._unless_only_locks(await self._without_earlier_work(its_run, first))
        return related

    def _is_cleanup(self, candidate: RestorableItem) -> bool:
        """Whether the item is a journal or lock file that was deleted by a process that had written it."""
        item = candidate.item
        repeats = self._repeats[item.remover.id, candidate.parent, item.name]
        return item.remover.is_writer and (_is_journal_or_lock(item) or repeats >= _REPEATS_MIN)

    async def _without_cleanup(self, candidates: list[RestorableItem]) -> list[RestorableItem]:
        """Filters out the journals and lock files that their own writers deleted.

        A write-ahead log is kept if its database was removed unchanged, because it may hold commits.
        """
        # The mtime of each file, under the name that its log would have.
        modified_ns = {
            (entry.parent, entry.item.name + b"-wal"): entry.modified_ns
            async for entry in self._each(candidates)
        }

        def may_hold_commits(entry: RestorableItem) -> bool:
            database_ns = modified_ns.get((entry.parent, entry.item.name), 0)
            return 0 < database_ns <= entry.item.removed_ns

        return [
            entry
            async for entry in self._each(candidates)
            if not self._is_cleanup(entry) or may_hold_commits(entry)
        ]

    async def _unless_only_locks(self, candidates: list[RestorableItem]) -> list[RestorableItem]:
        """Returns the candidates, or none if all are journals or locks, as when a script's `rm` unlocks."""
        others = await self._where(candidates, lambda item: not _is_journal_or_lock(item))
        return candidates if others else []

    async def _without_earlier_work(
        self, candidates: list[RestorableItem], first: TrashItem
    ) -> list[RestorableItem]:
        """Filters out what known programs deleted before a removal's `first` item, such as finished jobs."""
        return await self._where(
            candidates, lambda item: not _is_by_known_program(item) or item.removed_ns > first.removed_ns
        )

    async def _without_lone_locks(
        self, candidates: list[RestorableItem], existing: Collection[int]
    ) -> list[RestorableItem]:
        """Filters out the journals and lock files of existing directories, for an unknown remover.

        A journal stays if its database is among the candidates.
        """
        names = {(entry.parent, entry.item.name) async for entry in self._each(candidates)}
        return [
            entry
            async for entry in self._each(candidates)
            if entry.parent not in existing
            or not _is_journal_or_lock(entry.item)
            or (entry.parent, entry.item.name.rpartition(b"-")[0]) in names
        ]

    async def _without_pause(
        self, candidates: list[RestorableItem], item: TrashItem, pause_s: int = 0
    ) -> list[RestorableItem]:
        """Returns the candidates that no pause longer than `pause_s` separates from the removal of `item`.

        By default the pause depends on the item's remover.
        """
        pause_s = pause_s or (COMMAND_PAUSE_S if item.remover.is_command else TRASH_PAUSE_S)
        seconds = {entry.item.removed_ns // _NS_PER_S async for entry in self._each(candidates)}
        first = last = item.removed_ns // _NS_PER_S
        while earlier := seconds.intersection(range(first - pause_s, first)):
            first = min(earlier)
        while later := seconds.intersection(range(last + 1, last + pause_s + 1)):
            last = max(later)
        return await self._where(candidates, lambda other: first <= other.removed_ns // _NS_PER_S <= last)

    async def _where(
        self, candidates: list[RestorableItem], is_wanted: Callable[[TrashItem], bool]
    ) -> list[RestorableItem]:
        return [entry async for entry in self._each(candidates) if is_wanted(entry.item)]


def newer(item: TrashItem, other: TrashItem | None) -> TrashItem:
    return item if other is None or item.removed_ns > other.removed_ns else other


def _is_by_known_program(item: TrashItem) -> bool:
    return bool(item.remover.id) and not item.remover.is_command


def _up_to(top: bytes, path: bytes) -> Iterator[bytes]:
    """Yields `path` and the directories above it, up to `top`."""
    while len(path) >= len(top):
        yield path
        path = path.rpartition(b"/")[0]


def _is_journal_or_lock(item: TrashItem) -> bool:
    if _EDITORS_LOCK.fullmatch(item.name):
        return True
    return bool(_JOURNAL_OR_LOCK.fullmatch(item.name)) and not _DEPENDENCY_LIST.fullmatch(item.name)
