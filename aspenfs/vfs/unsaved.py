"""Collects the written bytes that cannot be stored, so that the daemon keeps them on its own disk.

Shells and Node ignore a failed write, and exit(2) ignores a failed close. So these bytes are *kept*:

- those that write(2) has accepted, if their tree gives them up later;
- those that a lost lock refuses, or that fail after they have waited in an outage;
- those of an open file whose name another host has removed during an outage.

The bytes that are still waiting get a *copy*, which goes when they are stored or kept. If the daemon ends
first, the copy stays, and so becomes a kept file. A secret gets such a file too, but never its text.

This module only decides. `daemon/mount/unsaved_folder.py` writes the files.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from aspenfs import errors
from aspenfs.limits import CHUNK_BYTES_MAX, UNSAVED_BYTES_MAX
from aspenfs.lru import Lru
from aspenfs.state_machine.patience import SAVING, Saving
from aspenfs.vfs.handles import NO_USER, Handle
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.locks.check import LockCheck
from aspenfs.vfs.locks.jobs import JobCheck
from aspenfs.vfs.tasks import Tasks
from aspenfs.vfs.writes import PAGE_BYTES, UnsavedWrite

_CONTINUED_MAX: Final = 1024  # so many kept files can get further bytes; later ones of the others begin anew
_POLL_S: Final = 0.05

type _CopyKey = tuple[int, int, bool]  # an inode, a user, and `UnsavedFile.is_inheritable`


@dataclass(eq=False, slots=True, weakref_slot=True)
class UnsavedFile:
    """One user's unsaved bytes of one file, in the order of their writes."""

    handle: Handle  # the bytes were last written through it, and belong to its user
    start: int | None  # the offset of the first byte, or None for appends
    next_offset: int | None  # a write that continues them has this offset
    is_whole: bool = False  # they are the file's new content, and no change in place
    is_incomplete: bool = False  # bytes are missing, or do not follow each other in the file
    pending: list[bytes] = field(default_factory=list)  # the disk lacks these bytes so far
    last_check: LockCheck | None = None  # it identifies the last write
    last_refused: bytes = b""  # the bytes of that write, if it has failed
    is_copy: bool = False
    is_inheritable: bool = False  # it is a copy of bytes that the daemon's successor would get too
    is_obsolete: bool = False  # it is a copy that must be removed
    is_removed: bool = False  # its owner has removed it from the disk, so later bytes begin a new one

    def take_pending(self) -> list[bytes]:
        parts = self.pending
        self.pending = []
        return parts


def _handle_of(write: UnsavedWrite) -> Handle | None:
    """Returns the open file of a write. A client's write at its member has none, nor has a mapped page."""
    return write.check.handle if isinstance(write.check, JobCheck) else None


def _is_secret(handle: Handle) -> bool:
    return handle.tree.has_values and not handle.tree.has_keys


class UnsavedWrites:
    """The unsaved bytes of one mount. The daemon sets `on_change`, and then calls `take_changes`."""

    def __init__(self, inodes: MountInodes, tasks: Tasks) -> None:
        self._inodes = inodes
        self._tasks = tasks
        self.on_change: Callable[[], None] = lambda: None
        self.keeps_writes = False  # writes wait through an outage, so one that times out was not meant to
        # Maps the id of a WRITE to its bytes, from its start until its handler has an outcome.
        self.running: dict[int, UnsavedWrite] = {}
        # Holds the handles whose writes wait in an outage or were kept, until they are stored or it is
        # released. Any failure of their writes is kept.
        self._troubled_handles: dict[int, None] = inodes.table("unsaved.handles")
        # Maps an inode to the handle that has emptied it, and whether that has written since. An entry goes
        # with that handle, or as soon as a write at offset 0 could be a change in place.
        self._emptied: dict[int, tuple[int, bool]] = inodes.table("unsaved.emptied")
        # Maps an inode and a user to the kept file that gets their next bytes.
        self._kept: Lru[tuple[int, int], UnsavedFile] = Lru(_CONTINUED_MAX)
        # Has each copy from `copy_waiting` until its writes are stored or kept.
        self._copies: dict[_CopyKey, UnsavedFile] = {}
        # Maps a handle to its writes since the start of an outage, until `check_name` has decided on it.
        self._unchecked: dict[Handle, list[UnsavedWrite]] = {}
        self._nameless: set[Handle] = set()  # their files have none, so each write is kept, until the release
        # This host has itself removed these open inodes, as programs do with temporary files.
        self._removed_here: set[int] = set()
        # Holds the files that differ from the disk, in the order of their changes, until `take_changes`.
        self._changed: dict[UnsavedFile, None] = {}
        self._pending_bytes = 0
        inodes.keep_unsaved = self.keep

    @property
    def has_work(self) -> bool:
        """Whether an outage has left something for `check_names` or `end_stored_copies`."""
        return bool(self._copies or self._unchecked)

    def take_changes(self) -> list[UnsavedFile]:
        """Returns the files that have changed since the last call."""
        changed = list(self._changed)
        self._changed.clear()
        self._pending_bytes = 0
        return changed

    def _note_change(self, file: UnsavedFile) -> None:
        self._changed[file] = None
        self.on_change()

    def _extend(self, file: UnsavedFile, write: UnsavedWrite, skipped_bytes: int = 0) -> None:
        """Adds a write to a file, except its first `skipped_bytes`."""
        has_room = self._pending_bytes + write.length <= UNSAVED_BYTES_MAX  # the disk may hang
        data = write.read() if has_room and not _is_secret(file.handle) else b""
        if len(data) < write.length or write.offset != file.next_offset or _is_secret(file.handle):
            file.is_incomplete = True
        file.pending.append(data[skipped_bytes:])
        self._pending_bytes += len(data)
        file.next_offset = None if write.offset is None else write.offset + write.length
        file.last_check = write.check
        file.last_refused = b""

    def _new_file(self, handle: Handle, first: UnsavedWrite) -> UnsavedFile:
        """Returns an empty file, to which `first` is about to be added."""
        is_whole = first.is_whole or (first.offset == 0 and self._has_emptied(_handle_of(first) or handle))
        return UnsavedFile(handle, first.offset, first.offset, is_whole)

    # --- new content, or a change in place ---

    def note_emptied(self, inode: int, fh: int) -> None:
        """Records that a handle begins a new content: by O_TRUNC, O_EXCL, or a truncation to 0."""
        self._emptied[inode] = fh, False

    def note_edit(self, inode: int) -> None:
        """Records that a file may have more than the writes of the handle that has emptied it."""
        if inode in self._emptied:
            del self._emptied[inode]

    def before_write(self, inode: int, fh: int, offset: int | None) -> None:
        """A new content has its first write at offset 0, and no other, unlike a header that comes last."""
        if inode in self._emptied and self._emptied[inode] != (fh, offset != 0):
            self.note_edit(inode)

    def after_write(self, inode: int, fh: int) -> None:
        """Records that a WRITE has succeeded."""
        if self._emptied.get(inode) == (fh, False):
            self._emptied[inode] = fh, True

    def _has_emptied(self, handle: Handle) -> bool:
        return handle.inode in self._emptied and self._emptied[handle.inode][0] == handle.target.handle

    # --- bytes that are not stored ---

    def keep(self, write: UnsavedWrite, error: errors.AspenError | None = None) -> None:
        """Implements `Mount.keep_unsaved`."""
        handle = _handle_of(write)
        if handle is None or handle in self._nameless:  # those of the latter were kept when they returned
            return
        if error is None or self._is_kept_after(error, handle):
            self._extend(self._kept_file(handle, write), write)

    def _is_kept_after(self, error: errors.AspenError, handle: Handle) -> bool:
        """Whether an error comes of a lost lock or an outage, unlike a value that is too large, say."""
        if isinstance(error, errors.LockLost) or handle.target.handle in self._troubled_handles:
            return True
        return self.keeps_writes and isinstance(error, errors.ClusterError)

    def _kept_file(self, handle: Handle, write: UnsavedWrite) -> UnsavedFile:
        """Returns the file for the next bytes of a handle, which take the place of its copies."""
        key = handle.inode, handle.uid
        file = self._kept.get(key)
        # Only appends go on across handles: two refused writes at offset 0 do not follow each other.
        are_appends = file is not None and file.next_offset is None and write.offset is None
        if file is None or file.is_removed or not (file.handle is handle or are_appends):
            file = self._kept.keep(key, self._new_file(handle, write))
        if file.handle is not handle:
            file.handle = handle
            file.last_refused = b""
        self._note_trouble(handle)
        self._unchecked.pop(handle, None)
        self._note_change(file)
        for is_inheritable in (False, True):
            self._end_copy((*key, is_inheritable))
        return file

    def _note_trouble(self, handle: Handle) -> None:
        if (fh := handle.target.handle) in self._inodes.handles:
            self._troubled_handles.setdefault(fh, None)

    async def keep_refused(self, write: UnsavedWrite, error: errors.AspenError, *, may_go_on: bool) -> None:
        """Keeps the bytes of a WRITE that has failed, after those that its handle has written before.

        `may_go_on` means that the WRITE succeeds all the same, so that the program's offset advances.
        """
        handle = _handle_of(write)
        if handle is None or not self._is_kept_after(error, handle):
            return
        while self._has_earlier_writes(handle) and SAVING.get().lasts():
            await self._tasks.wait(self._tasks.event(), _POLL_S)
        file = self._kept_file(handle, write)
        if file.last_check is write.check:  # its tree has given it up already, as with `-o sync`
            return
        data = write.read()
        # Python writes its buffer again after a failure, with whatever the program has added since.
        repeated_bytes = len(file.last_refused) if data.startswith(file.last_refused) else 0
        self._extend(file, write, repeated_bytes)
        if not may_go_on:
            file.next_offset = write.offset
            file.last_refused = data
        if write.length >= PAGE_BYTES:  # it may be a full buffer, whose program then drops all that follows
            file.is_incomplete = True

    @staticmethod
    def _has_earlier_writes(handle: Handle) -> bool:
        """Whether the tree has yet to store or give up a handle's writes. A draft fails with its write."""
        writes = () if handle.tree.has_values else handle.target.unsaved_writes()
        return any(_handle_of(write) is handle for write in writes)

    def _end_trouble(self, fh: int) -> None:
        if fh in self._troubled_handles:
            del self._troubled_handles[fh]

    def note_released(self, handle: Handle) -> None:
        self._end_trouble(handle.target.handle)
        self._unchecked.pop(handle, None)
        self._nameless.discard(handle)
        if self._has_emptied(handle):
            del self._emptied[handle.inode]
        if handle.inode not in self._inodes.open_counts:
            self._removed_here.discard(handle.inode)

    # --- files that lose their name ---

    @property
    def follows_names(self) -> bool:
        """Whether `note_written` has anything to do."""
        return bool(self._unchecked or self._nameless)

    def note_removal(self, inode: int | None) -> None:
        """Records that this host takes the name of a file, or makes one without a name."""
        if inode is not None and inode in self._inodes.open_counts:
            self._removed_here.add(inode)

    def note_outage(self) -> None:
        """Begins to follow each file that is open for writing. `note_written` adds its later writes.

        One without a waiting WRITE counts too, since the kernel may have held that behind another request.
        """
        for handle in self._inodes.handles.values() if self.keeps_writes else ():
            # The inode of a secret stands for a path, and a topic's file fails without its name.
            can_lose_name = handle.tree.checks_paths or handle.tree.has_keys
            is_followed = handle in self._unchecked or handle in self._nameless
            is_own = handle.uid != NO_USER and handle.inode not in self._removed_here
            if can_lose_name and handle.target.saves_data and is_own and not is_followed:
                waiting = (write for writes in self._waiting_writes(handle).values() for write in writes)
                self._unchecked[handle] = [write for write in waiting if _handle_of(write) is handle]

    async def note_written(self, write: UnsavedWrite) -> None:
        """Follows a WRITE that has succeeded, before its reply."""
        handle = _handle_of(write)
        if handle in self._nameless:
            self._keep_once(handle, write)
        elif handle in self._unchecked:
            if not any(earlier.check is write.check for earlier in self._unchecked[handle]):
                self._unchecked[handle].append(write)
            await self.check_name(handle)

    async def note_synced(self, handle: Handle) -> None:
        """Follows a sync or close that has succeeded, before its reply."""
        if self._unchecked.get(handle):  # without writes to keep, a close must not wait through the outage
            await self.check_name(handle)

    def _keep_once(self, handle: Handle, write: UnsavedWrite) -> None:
        file = self._kept_file(handle, write)
        if file.last_check is not write.check:  # else it was still running when `check_name` kept it
            self._extend(file, write)

    async def check_name(self, handle: Handle) -> None:
        """Keeps the writes that have waited through an outage, if their file has lost its name meanwhile.

        Say that logrotate on another host has compressed and removed a log. The late lines then land in a
        file that nobody can open. It waits for the end of the outage, as far as its caller's writes do.
        """
        has_draft = handle.tree.has_values and bool(handle.target.unsaved_writes())  # its store comes first
        if handle not in self._unchecked or has_draft:
            return
        try:
            has_name = await self._has_name(handle)
        except errors.AspenError:  # the next call tries again
            return
        writes = self._unchecked.pop(handle, None)
        if writes is not None and not has_name:  # without any, another call has decided meanwhile
            self._nameless.add(handle)
            for write in writes:
                self._extend(self._kept_file(handle, write), write)

    async def _has_name(self, handle: Handle) -> bool:
        tree, ino = self._inodes.locate(handle.inode)
        try:
            with Saving():
                await self._inodes.coherence.barrier()
                return bool((await tree.getattr(ino)).nlink)
        except errors.NotFound, errors.Stale:
            return False

    async def check_names(self) -> None:
        for handle in list(self._unchecked):
            await self.check_name(handle)

    # --- bytes that wait ---

    def _waiting_writes(self, handle: Handle) -> dict[_CopyKey, list[UnsavedWrite]]:
        """Returns the unsaved writes to a handle's file, by the key of their copy."""
        accepted = handle.target.unsaved_writes()
        # A successor inherits drafts, and repeats each WRITE that has no reply, except an append.
        writes = [(write, handle.tree.has_values) for write in accepted]
        for write in self.running.values():
            writer = _handle_of(write)
            if writer is None or writer.inode != handle.inode:
                continue
            if not any(other.check is write.check for other in accepted):
                writes.append((write, not writer.target.appends))
        writes_by_key = dict[_CopyKey, list[UnsavedWrite]]()
        for write, is_inheritable in writes:
            if writer := _handle_of(write):
                writes_by_key.setdefault((writer.inode, writer.uid, is_inheritable), []).append(write)
        return writes_by_key

    async def copy_waiting(self, handles: Iterable[Handle]) -> None:
        """Brings the copies of these open files up to date, in an outage."""
        for handle in handles:
            writes_by_key = self._waiting_writes(handle)
            for key, writes in writes_by_key.items():
                await self._copy(key, writes)
            key = handle.inode, handle.uid, True
            if writes_by_key and key not in writes_by_key:
                self._end_copy(key)
            elif not writes_by_key and key not in self._copies and handle.uid != NO_USER:
                # Its program waits before its first write, and discards its output if the mount ends.
                self._begin_copy(key, UnsavedFile(handle, None, None, is_incomplete=True))

    async def _copy(self, key: _CopyKey, writes: list[UnsavedWrite]) -> None:
        former = self._copies.get(key)
        handle = _handle_of(writes[-1])
        assert handle is not None  # only such writes have a key
        if handle in self._nameless or (former is not None and former.last_check is writes[-1].check):
            return
        copy = self._new_file(handle, writes[0])
        for write in writes:
            self._extend(copy, write)
            if write.length >= CHUNK_BYTES_MAX // 4:  # its bytes were read from a chunk on the disk
                await self._tasks.pause()
        self._begin_copy(key, copy)

    def _begin_copy(self, key: _CopyKey, copy: UnsavedFile) -> None:
        copy.is_copy = True
        copy.is_inheritable = key[2]
        self._note_trouble(copy.handle)
        self._note_change(copy)  # it reaches the disk before the former one goes
        self._end_copy(key)
        self._copies[key] = copy

    def _end_copy(self, key: _CopyKey) -> None:
        if (copy := self._copies.pop(key, None)) is not None:
            copy.is_obsolete = True
            self._note_change(copy)

    def end_stored_copies(self) -> None:
        """Ends the copies whose writes wait no more."""
        for key, copy in list(self._copies.items()):
            if self._is_waiting(copy):
                continue
            self._end_copy(key)
            handle = copy.handle
            has_other_copy = any(other.handle is handle for other in self._copies.values())
            if not (has_other_copy or handle in self._nameless):
                self._end_trouble(handle.target.handle)

    def _is_waiting(self, copy: UnsavedFile) -> bool:
        handle = copy.handle
        if copy.last_check is None:  # it has no bytes
            return handle.target.has_unsaved_data or self._inodes.coherence.inodes.has_getattr(handle.inode)
        writes = self._waiting_writes(handle).values()
        return any(write.check is copy.last_check for same_key in writes for write in same_key)

    def take_over(self) -> None:
        for fh in self._troubled_handles.keys() - self._inodes.handles.keys():
            self._end_trouble(fh)
        for inode, (fh, _) in list(self._emptied.items()):
            if fh not in self._inodes.handles:
                del self._emptied[inode]
