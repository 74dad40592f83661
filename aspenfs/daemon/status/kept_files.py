"""Writes a mount's unsaved bytes to their folder in a thread, and warns of the files that are there.

`vfs/unsaved.py` decides which bytes those are, and `daemon/mount/unsaved_folder.py` has the layout.
"""

import logging
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import trio

from aspenfs.daemon.mount.unsaved_folder import KeptFile, UnsavedFolder, folder_of, target_of
from aspenfs.daemon.status.open_paths import OpenPaths
from aspenfs.daemon.waiting_record import FileList, printable
from aspenfs.monitoring import conditions
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.lost import LostFile
from aspenfs.vfs.unsaved import UnsavedFile

log = logging.getLogger(__name__)

_SCAN_S: Final = 1.0  # while files are kept, the folder is read this often
_SCANNED_FILES_A_S: Final = 1000  # with more files it is read less often, so that they cost no more
_INHERITED_S: Final = 3.0  # by then a successor has made its own copies of the writes that still wait


class _Change(NamedTuple):
    file: KeptFile
    parts: Sequence[bytes] | None  # the bytes to add, or None if the file must be removed


class KeptFiles:
    def __init__(self, filesystem: FileSystem, paths: OpenPaths, state_dir: Path) -> None:
        self._filesystem = filesystem
        self._paths = paths
        self._folder = UnsavedFolder(folder_of(state_dir))
        self._changed = trio.Event()
        self._turn = trio.Lock()  # one thread at a time uses the folder
        self._last_time = datetime.now(UTC)
        # Maps each unsaved file that was written to its file in the folder, for as long as the former exists.
        self._kept_as = WeakKeyDictionary[UnsavedFile, KeptFile]()
        # Maps the stem of each copy that a successor must remove to its handle, until the copy ends.
        self._inheritable: dict[bytes, int] = filesystem.inodes.table("unsaved.copies")
        self._inherited_stems = set[bytes]()  # those of the previous daemon, once the mount is taken over
        self._copy_stems = set(self._inheritable)  # the warning leaves these out
        self._unmade: list[KeptFile] = []  # the disk has had no room even for their names
        self._files = self._folder.scan()
        filesystem.unsaved.on_change = self._wake

    def _take_over(self) -> None:
        self._inherited_stems = set(self._inheritable)
        for stem in self._inherited_stems:
            if (handle := self._filesystem.handles.get(self._inheritable[stem])) is None:
                continue
            self._paths.remember(handle, target_of(stem))
            if handle.tree.has_values and isinstance(handle.target, LostFile):
                self._end_copy(stem)  # a secret's draft has ended with a crash, so its name is kept

    def _wake(self) -> None:
        self._changed.set()

    async def run(self) -> None:
        """Keeps the folder up to date until the daemon ends. Call it once the mount answers."""
        self._take_over()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._remove_inherited_later)
            while True:
                pause_s = max(_SCAN_S, len(self._files) / _SCANNED_FILES_A_S)
                with trio.move_on_after(pause_s if self._files else float("inf")):
                    await self._changed.wait()
                await self.write()

    async def _remove_inherited_later(self) -> None:
        await trio.sleep(_INHERITED_S)
        await self.remove_inherited_copies()

    async def remove_inherited_copies(self) -> None:
        """Removes the previous daemon's copies of the drafts and WRITEs that this one has taken over."""
        stems = self._inherited_stems & self._copy_stems
        if stems:
            async with self._turn:
                await self._apply([_Change(file, None) for file in self._files if file.stem in stems])
            for stem in stems:
                self._end_copy(stem)

    def _end_copy(self, stem: bytes) -> None:
        self._copy_stems.discard(stem)
        if stem in self._inheritable:
            del self._inheritable[stem]

    async def write(self) -> None:
        """Brings the folder up to date, and reads it again."""
        async with self._turn:
            self._changed = trio.Event()
            changes = [_Change(file, ()) for file in self._unmade]
            changes += filter(None, map(self._change_for, self._filesystem.unsaved.take_changes()))
            with trio.CancelScope(shield=True):  # the bytes are nowhere else
                await self._apply(changes)

    def _change_for(self, unsaved: UnsavedFile) -> _Change | None:
        file = self._kept_as.get(unsaved)
        parts = unsaved.take_pending()
        if unsaved.is_obsolete:
            return None if file is None else _Change(file, None)
        is_new = file is None
        if file is None:
            # The times differ, so that the names are unique and sort in the order of the writes.
            self._last_time = max(datetime.now(UTC), self._last_time + timedelta(microseconds=1))
            path = self._paths.of(unsaved.handle)
            file = self._kept_as[unsaved] = KeptFile.new(
                unsaved.handle.uid, self._last_time, path, unsaved.start, is_whole=unsaved.is_whole
            )
            self._files.append(file)
        file.is_incomplete |= unsaved.is_incomplete
        if unsaved.is_copy:
            self._copy_stems.add(file.stem)
            if unsaved.is_inheritable:
                self._inheritable[file.stem] = unsaved.handle.target.handle
        elif is_new:
            target = printable(target_of(file.stem))
            log.warning("writes to %s were not stored: see %s/%d", target, self._folder.path, file.owner)
        return _Change(file, parts)

    async def _apply(self, changes: Sequence[_Change]) -> None:
        on_disk = await trio.to_thread.run_sync(self._apply_and_scan, changes)
        removed = {file for file, parts in changes if parts is None}
        for file in removed:
            self._end_copy(file.stem)
        touched = dict.fromkeys([*self._unmade, *(file for file, _ in changes)])
        self._unmade = [file for file in touched if not (file.name or file in removed)]
        self._files = [*on_disk, *self._unmade]
        stems = {file.stem for file in self._files}
        for unsaved, file in self._kept_as.items():
            unsaved.is_removed = file.stem not in stems

    def _apply_and_scan(self, changes: Sequence[_Change]) -> list[KeptFile]:
        """Runs in a thread. All bytes are written before any is synced, since a crash of the daemon spares
        them then. A copy goes only when the file that takes its place is durable.
        """
        written = [(file, parts) for file, parts in changes if parts is not None]
        for file, parts in written:
            self._folder.append(file, parts)
        for file, _ in written:
            self._folder.sync(file)
        for change in changes:
            if change.parts is None:
                self._folder.remove(change.file)
        return self._folder.scan()

    def warnings(self) -> list[conditions.Finding]:
        files = [file for file in self._files if file.stem not in self._copy_stems]
        if not files:
            return []
        targets = {printable(target_of(file.stem)) for file in files}
        owners = {file.owner for file in files}
        folder = self._folder.path
        place = f"{folder}/{min(owners)}/" if len(owners) == 1 else f"{folder}/, in a folder for each uid"
        cause = f"writes to these files were not stored: {FileList(sorted(targets))}"
        advice = (
            f"their bytes are kept in {place}; run those jobs again, or put "
            "the bytes back if they are whole, and then remove them there"
        )
        return [conditions.WRITES_LOST(cause, advice, subject=conditions.HOST)]
