"""The open files of a client and their locks, and what becomes of them when the connection changes.

A write to files/ returns when it is on its way, and its error is reported by a later write, fsync(2) or
close(2). When a member no longer has a handle, the changes through it that were not synced count as lost, and
so do its locks (the table in docs/clients.md).
"""

import errno
import logging
import os
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, SECRETS
from aspenfs.features.client_mounts.core.protocol import CONTENT_BYTES_MAX, DATA_BYTES_MAX, LOCK_WAIT
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.link import Link, RemoteCall
from aspenfs.limits import FILE_BYTES_MAX, LOST_INODES_MAX
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.lock_table import Lock, Table, same_owner, with_lock, without_range
from aspenfs.vfs.processes import same_process
from aspenfs.vfs.tree import OpenFile

log = logging.getLogger(__name__)

_CONTENTS_MAX: Final = 128  # open files that keep the content that came with their open
_CHANGES_LOST: Final = "changes of this file were not synced when its member was lost, and may be lost too"


def _decode(locks: Any) -> Table:
    return tuple(map(Lock._make, locks))


class RemoteFiles:
    """All open files of a client, and its record of their locks. `Lock.handle` is a file's `number` there."""

    def __init__(self, link: Link, table: Tables) -> None:
        self.link = link
        self.by_number: dict[int, RemoteFile] = {}
        self.by_inode: dict[RemoteInode, list[RemoteFile]] = {}
        self.with_content: dict[RemoteFile, None] = {}  # oldest first
        self._facts = table("client.files")
        self.held: dict[tuple[int, int], Table] = table("client.locks", _decode)  # by tree and inode
        # Lost exclusive locks that their owners have not released. They keep all writes from the file.
        self.forfeited: dict[tuple[int, int], Table] = table("client.forfeited", _decode)
        self._last_number: int = self._facts.get("generation", 0) << 40
        self._facts["generation"] = self._facts.get("generation", 0) + 1
        self.losses: dict[str, int] = table("client.losses")  # "files" and "locks", since the mount began
        # The losses that fsync(2) has yet to report. An inode has True while its loss must stop a rename.
        inodes, numbers, self._has_loss = self._facts.get("errors", ((), (), False))
        self._lost_inodes: dict[tuple[int, int], bool] = dict(inodes)
        self._sync_errors: dict[int, errors.AspenError] = dict.fromkeys(numbers, errors.Lost(_CHANGES_LOST))
        self._is_record_old = False

    def new_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def add(self, file: "RemoteFile") -> None:
        self.by_number[file.number] = file
        self.by_inode.setdefault(file.inode, []).append(file)
        self.count_content(file)

    def count_content(self, file: "RemoteFile") -> None:
        if file.content is not None and file.inode.table.tree != SECRETS:
            self.with_content[file] = None
            if len(self.with_content) > _CONTENTS_MAX:
                next(iter(self.with_content)).drop_content()

    def remove(self, file: "RemoteFile") -> None:
        del self.by_number[file.number]
        self._sync_errors.pop(file.number, None)
        self.with_content.pop(file, None)
        self.by_inode[file.inode].remove(file)
        if not self.by_inode[file.inode]:
            del self.by_inode[file.inode]

    def data_changed(self, inode: RemoteInode) -> None:
        """Drops what this process has cached of a file's bytes. An open secret keeps its value."""
        if inode.table.tree != SECRETS:
            for file in self.by_inode.get(inode, ()):
                file.drop_content()

    def note_loss(self, kind: str, inode: RemoteInode) -> None:
        self.losses[kind] = self.losses.get(kind, 0) + 1
        what = "the locks on a file" if kind == "locks" else "changes of a file that were not synced"
        log.warning("lost with a member: %s: inode=%d", what, inode.table.mount.inode_of(inode.ino))

    # --- errors that outlast write(2) and close(2), as on a member ---

    def keep_error(self, file: "RemoteFile", error: errors.AspenError) -> None:
        """Keeps an error for the next fsync(2) of each descriptor that shares the file's changes, or of one
        that is opened later.
        """
        for other in file.sharers():
            self._sync_errors.setdefault(other.number, error)
        self._lost_inodes[file.key] = self._has_loss = self._is_record_old = True
        if file.is_new and isinstance(error, errors.Lost):
            self._lost_inodes[FILES, file.inode.parent] = False
        while len(self._lost_inodes) > LOST_INODES_MAX:
            del self._lost_inodes[next(iter(self._lost_inodes))]
        self.update_ledger()
        file.inode.table.mount.invalidate_data(file.inode.ino)

    def take_error(self, file: "RemoteFile") -> errors.AspenError | None:
        """Returns the error for fsync(2), which then counts as reported."""
        error = self._sync_errors.pop(file.number, None)
        if self._lost_inodes.pop(file.key, None) is not None:
            error = error or errors.Lost(_CHANGES_LOST)
        self._is_record_old |= error is not None
        return error

    async def sync_directory(self, ino: int) -> None:
        """Commits the names in a directory of files/. Raises Lost once if a new file's may be lost."""
        for file in [one for one in self.by_number.values() if one.is_new and one.inode.parent == ino]:
            if file.late_error is None and file.number in self.by_number:
                with suppress(errors.AspenError):  # `keep_error` has it
                    await file.flush()
        await self.link.run_call(RemoteCall("sync", ()))
        if self._lost_inodes.pop((FILES, ino), None) is not None:
            self._is_record_old = True
            raise errors.Lost("a new file in this directory may have been lost with a member")

    def allow_rename(self, inode: RemoteInode) -> bool:
        """Records that a program has received the inode's error, or has emptied the file. Returns False if
        a rename was allowed already.
        """
        key = inode.table.tree, inode.ino
        if was_refused := self._lost_inodes.get(key, False):
            self._lost_inodes[key], self._is_record_old = False, True
        return was_refused

    def before_link(self, inode: RemoteInode) -> None:
        """Raises Lost once for a file that may be incomplete, so that it replaces no good one."""
        if self.allow_rename(inode):
            raise errors.Lost(_CHANGES_LOST)

    def raise_any_loss(self) -> None:
        """For `aspen sync`: raises Lost once after a loss."""
        if self._has_loss:
            self._has_loss, self._is_record_old = False, True
            raise errors.Lost("a write that had returned has failed since the last `aspen sync`")

    def update_ledger(self) -> None:
        """Records the errors that are left. Call it often, but not before the reply that reports one."""
        if self._is_record_old:
            self._facts["errors"] = tuple(self._lost_inodes.items()), tuple(self._sync_errors), self._has_loss
            self._is_record_old = False

    # --- another connection ---

    def synced(self, numbers: Collection[int]) -> None:
        """Records that a member has left in order, and committed the changes of these files alone."""
        for file in self.by_number.values():
            if file.number in numbers:
                file.synced_by = file.accepted_by
            elif file.is_unsynced:
                file.lose_changes()

    def resume(self, kept: Collection[int], queued: Collection[int]) -> None:
        """Opens all files at a new connection's member, which still has the handles `kept`. The calls that
        open or release the handles `queued` will be repeated.
        """
        for file in reversed(self.by_number.values()):
            if file.number not in kept:
                self._lose_locks(file)
                if file.is_unsynced:
                    file.lose_changes()
            if file.end is None:
                arguments = file.inode, file.number, file.flags
                self.link.start(RemoteCall("reopen", arguments, done=file.reopened), is_first=True)
        for number in kept:
            is_open = number in self.by_number and self.by_number[number].end is None
            if not (is_open or number in queued):
                self.link.start(RemoteCall("discard", (number,)), is_first=True)

    def _lose_locks(self, file: "RemoteFile") -> None:
        key = file.key
        if lost := [lock for lock in self.held.get(key, ()) if lock.handle == file.number]:
            _change(self.held, key, lambda table: tuple(lock for lock in table if lock not in lost))
            _change(self.forfeited, key, lambda table: (*table, *(one for one in lost if one.is_exclusive)))
            for other in self.by_inode[file.inode]:
                other.set_lock_lost(True)
            self.note_loss("locks", file.inode)

    # --- locks ---

    def _file(self, inode: RemoteInode, handle: int) -> "RemoteFile":
        for file in self.by_inode.get(inode, ()):
            if file.handle == handle:
                return file
        raise errors.BadHandle(f"no open file {handle}")

    def may_have_locks(self, inode: RemoteInode) -> bool:
        key = inode.table.tree, inode.ino
        return key in self.held or key in self.forfeited

    def check_forfeited(self, inode: RemoteInode) -> None:
        key = inode.table.tree, inode.ino
        if key in self.forfeited and not any(lock.is_exclusive for lock in self.held.get(key, ())):
            raise errors.LockLost("a process still relies on a lock of this file that was lost with a member")

    async def lock(self, inode: RemoteInode, wanted: Lock, *, waits: bool) -> None:
        file = self._file(inode, wanted.handle)

        def done(call: RemoteCall) -> None:
            if call.error is None:
                _change(self.held, file.key, partial(with_lock, wanted=wanted._replace(handle=file.number)))
                _change(self.forfeited, file.key, lambda table: _without(table, partial(same_owner, wanted)))

        try:
            await file.call(LOCK_WAIT if waits else "lock", _fields(wanted), done=done)
        except errors.NoQuorum as error:
            raise errors.NoLocks(str(error)) from None

    async def unlock(self, inode: RemoteInode, owner: Lock) -> None:
        """Releases a range. It counts as locked until the answer, so that a write which is still on its way
        is not repeated at a member where the lock is lost.
        """
        if self.may_have_locks(inode):
            file = self._file(inode, owner.handle)
            change = partial(without_range, owner=owner, start=owner.start, end=owner.end)
            # After these errors the member has no lock of this file, or its session ends.
            with suppress(errors.NoQuorum, errors.AccessDenied, errors.Stale, errors.Lost):
                await file.call("unlock", _fields(owner), done=lambda _: self._release(file, change))

    async def test_lock(self, inode: RemoteInode, wanted: Lock) -> Lock | None:
        found = (await self._file(inode, wanted.handle).call("test_lock", _fields(wanted))).result
        if found is None:
            return None
        return wanted._replace(is_exclusive=found[0], start=found[1], end=found[2], pid=found[3])

    def release_locks(self, inode: RemoteInode, owner: int, handle: int) -> Signal | None:
        """Implements `Tree.release_locks`. The member releases the locks of a handle when that is closed."""
        if not self.may_have_locks(inode):
            return None
        if handle:
            file = self._file(inode, handle)
            self._release(file, lambda table: _without(table, lambda lock: lock.handle == file.number))
            return None

        def is_owners(lock: Lock) -> bool:
            return lock.owner == owner and not lock.is_flock

        file = self.by_inode[inode][0]
        held = [lock for lock in self.held.get(file.key, ()) if is_owners(lock)]

        def release(_: object = None) -> None:  # after the answer, as in `unlock`
            self._release(file, lambda table: _without(table, is_owners))

        if held:
            return self.link.start(RemoteCall("close_locks", (held[0].handle, owner), done=release))
        release()
        return None

    def _release(self, file: "RemoteFile", change: Callable[[Table], Table]) -> None:
        _change(self.held, file.key, change)
        _change(self.forfeited, file.key, change)


def _without(table: Table, goes: Callable[[Lock], bool]) -> Table:
    return tuple(lock for lock in table if not goes(lock))


def _change(tables: dict[Any, Table], key: tuple[int, int], change: Callable[[Table], Table]) -> None:
    if table := change(tables.get(key, ())):
        tables[key] = table
    else:
        tables.pop(key, None)


def _fields(lock: Lock) -> tuple[int, bool, bool, int, int, int]:
    return lock.owner, lock.is_flock, lock.is_exclusive, lock.start, lock.end, lock.pid


class RemoteDirectory(OpenFile):
    """An open directory of files/."""

    def __init__(self, files: RemoteFiles, ino: int) -> None:
        self._files, self._ino = files, ino

    async def sync(self, data_only: bool) -> None:
        await self._files.sync_directory(self._ino)


class RemoteFile(OpenFile):
    """A file that is open at a member under the handle `number`.

    `changed_by`, `accepted_by` and `synced_by` are the orders of its last change that was sent, that was
    answered, and that a flush has followed. `late_error` is for write(2) and close(2); after `end` every call
    fails.
    """

    def __init__(
        self, files: RemoteFiles, inode: RemoteInode, number: int, flags: int, opener: int = 0
    ) -> None:
        self._files, self._link, self._opener = files, files.link, opener
        self.inode, self.number, self.flags = inode, number, flags
        self.key = inode.table.tree, inode.ino
        self.appends, self.is_sync_repeatable = bool(flags & os.O_APPEND), inode.table.tree == FILES
        self.content: bytes | None = None  # all of it
        self.changed_by = self.accepted_by = self.synced_by = 0
        self.unanswered: dict[int, str] = {}  # the names of its changes that are on their way, by order
        self.late_error: errors.AspenError | None = None
        self.end: errors.AspenError | None = None
        self._has_lost_lock = self._is_recorded_changed = self._has_failed_write = False
        self._writes_behind = inode.table.tree == FILES and not flags & os.O_DSYNC

    # --- takeover ---

    def describe(self) -> Any:
        self._is_recorded_changed = self.changed_by > self.synced_by
        has_loss = self.late_error is not None
        return (
            self.number,
            self.flags & ~os.O_CREAT if self.synced_by else self.flags,  # see `is_new`
            self._opener,
            self.needs_flush,
            self._has_lost_lock,
            has_loss,
            self._is_recorded_changed,
        )

    @classmethod
    def reopen(
        cls, files: RemoteFiles, inode: RemoteInode, description: Any, *, after_crash: bool
    ) -> "RemoteFile":
        number, flags, opener, needs_flush, has_lost_lock, has_loss, is_changed = description
        file = cls(files, inode, number, flags, opener)
        file.needs_flush, file._has_lost_lock = needs_flush, has_lost_lock
        file.changed_by = file.accepted_by = int(is_changed)
        if has_loss or (is_changed and after_crash and inode.table.tree == FILES):
            file.late_error = errors.Lost("a write may have been lost under the previous daemon")
            file._writes_behind = False
            if not has_loss:
                files.note_loss("files", inode)
        if after_crash and inode.table.tree == SECRETS and flags & os.O_ACCMODE:
            # One of its writes may have failed, and then close(2) must not store the rest.
            file.end = errors.Lost("this secret was being written when the previous daemon ended")
        files.add(file)
        if file.late_error is not None:
            files.keep_error(file, file.late_error)
        return file

    def _record(self) -> None:
        self.inode.table.mount.file_changed(self)

    # --- losses ---

    @property
    def is_unsynced(self) -> bool:
        return self.accepted_by > self.synced_by

    @property
    def is_new(self) -> bool:
        """Whether its creation may not be committed. Only a CREATE has O_CREAT, and with O_EXCL it waits."""
        is_created = self.key[0] == FILES and self.flags & (os.O_CREAT | os.O_EXCL) == os.O_CREAT
        return is_created and not self.synced_by

    def drop_content(self) -> None:
        self.content = None
        self._files.with_content.pop(self, None)

    def sharers(self) -> list["RemoteFile"]:
        """Returns the open files through which a program may sync the changes of this one."""
        return self._files.by_inode.get(self.inode, []) if self.key[0] == FILES else [self]

    def lose_changes(self) -> None:
        """Reports a loss through every descriptor of the file, since a program may sync through any."""
        if self.late_error is None:
            self._files.note_loss("files", self.inode)
        self._files.keep_error(self, errors.Lost(_CHANGES_LOST))
        self.synced_by = self.accepted_by
        for file in self.sharers():
            file.fail_late(errors.Lost(_CHANGES_LOST))

    def fail_late(self, error: errors.AspenError) -> None:
        self.late_error, self._writes_behind = self.late_error or error, False
        self._record()

    def _raise_late_error(self) -> None:
        """Raises an error in two changes, and then leaves it to fsync(2) alone, as on a member."""
        if (error := self.late_error) is not None:
            self._has_failed_write = not self._has_failed_write
            if not self._has_failed_write:
                self.late_error = None
                self._files.allow_rename(self.inode)
                self._record()
            raise error

    def reopened(self, call: RemoteCall) -> None:
        if isinstance(call.error, errors.NotFound):
            self.end = errors.Stale("this file was removed before another member could open it")
        elif call.error is not None and not isinstance(call.error, errors.ClusterError):
            self.end = call.error
        elif call.result is not None:
            self.inode.table.bind(self.inode, call.result[0])
            self.inode.table.set_ticket(self.inode, call.result[1])
        is_read_secret = self.key[0] == SECRETS and not self.flags & os.O_ACCMODE
        if is_read_secret and self.content is None and call.error is None:
            # The ledger has no secrets, so a successor fetches the value again, to outlast this member.
            arguments = self.number, 0, CONTENT_BYTES_MAX + 1
            self._link.start(RemoteCall("read", arguments, done=self._keep_content))

    def _keep_content(self, call: RemoteCall) -> None:
        if call.error is None and len(call.result) <= CONTENT_BYTES_MAX:
            self.content = call.result

    def set_lock_lost(self, is_lost: bool) -> None:
        if is_lost != self._has_lost_lock:
            self._has_lost_lock = is_lost
            self._record()

    def lock_granted(self) -> None:
        self.set_lock_lost(False)

    def check_locks(self) -> None:
        if self._has_lost_lock:
            raise errors.LockLost("the locks on this file were lost with a member")
        if self._files.forfeited:
            self._files.check_forfeited(self.inode)

    # --- calls ---

    async def call(self, name: str, *arguments: Any, **settings: Any) -> RemoteCall:
        return await self._run(RemoteCall(name, (self.number, *arguments), **settings))

    async def _run(self, call: RemoteCall) -> RemoteCall:
        try:
            return await self._link.run_call(call)
        except errors.BadHandle as error:
            raise self._reported(error) from None

    def _reported(self, error: errors.AspenError) -> errors.AspenError:
        if isinstance(error, errors.BadHandle):
            error = self.end or errors.Lost(f"the member has lost this open file: {error}")
        return error.with_traceback(None)

    def _change(self, name: str, arguments: tuple[Any, ...], *, is_repeatable: bool = True) -> RemoteCall:
        """Returns a call that changes this file's bytes, for `_start`."""
        self.check_locks()
        return RemoteCall(name, arguments, (), is_repeatable, self._check_repeat, self._accepted)

    def _start(self, call: RemoteCall) -> Signal:
        inode, over = self.inode, self._link.start(call)
        if call.error is None:
            self.unanswered[call.order] = call.name
        self.changed_by = inode.changed_by = call.order
        inode.attr = None
        self._files.data_changed(inode)
        if not self._is_recorded_changed:
            self._record()
        return over

    def _check_repeat(self) -> None:
        self.check_locks()
        if self.late_error is not None:  # it would land behind a gap
            raise errors.Lost(_CHANGES_LOST)

    def _accepted(self, call: RemoteCall) -> None:
        self.unanswered.pop(call.order, None)
        if call.error is None:
            self.accepted_by = max(self.accepted_by, call.order)
        elif call.name == "write_behind":
            if isinstance(call.error, errors.ClusterError | errors.LockLost):
                self.lose_changes()
            self._files.keep_error(self, self._reported(call.error))
            self.fail_late(self._reported(call.error))
        elif isinstance(call.error, errors.Lost) and self.is_unsynced:  # the member may not last until fsync
            self._files.keep_error(self, call.error)

    def opened_changed(self, order: int) -> None:
        """Records that the call which opened the file has created or truncated it."""
        self.changed_by = self.accepted_by = order
        if self.flags & os.O_TRUNC:
            self._files.allow_rename(self.inode)

    async def _run_change(self, call: RemoteCall) -> Any:
        await self._start(call).wait()
        if call.error is not None:
            if call.error.errno == errno.EIO:  # one error reports both
                self._raise_late_error()
            raise self._reported(call.error)
        return call.result

    async def read(self, offset: int, size: int) -> bytes:
        self.inode.has_pages = not self.direct_io
        if self.content is not None:
            return self.content[offset : offset + size]
        data: bytes = (await self.call("read", offset, min(size, DATA_BYTES_MAX))).result
        if len(data) == DATA_BYTES_MAX < size:
            return data + await self.read(offset + len(data), size - len(data))
        return data

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if len(data) > DATA_BYTES_MAX:
            first = await self.write(offset, data[:DATA_BYTES_MAX], mapped)
            return (
                first
                if first < DATA_BYTES_MAX
                else first + await self.write(offset + first, data[first:], mapped)
            )
        if not mapped:  # an error would drop the page, and reach no program
            self._raise_late_error()
        appends = self.appends and not mapped
        is_behind = self._writes_behind and not mapped and self._link.is_responsive and self.end is None
        is_behind = is_behind and offset + len(data) <= FILE_BYTES_MAX
        arguments = self.number, offset, bytes(data), appends
        call = self._change("write_behind" if is_behind else "write", arguments, is_repeatable=not appends)
        if is_behind:
            self._start(call)
            await self._link.wait_sent(call)
            written = len(data)
        else:
            written = await self._run_change(call)
        if appends and not self.direct_io:  # another host's append may have come first
            self.inode.table.mount.invalidate_data(self.inode.ino)
        elif mapped:  # no FLUSH follows the write-back of a mapping
            await self._flush("flush")
        return written

    async def allocate(self, mode: int, offset: int, length: int, unprivileged: bool) -> None:
        self._raise_late_error()
        await self._run_change(self._change("allocate", (self.number, mode, offset, length)))

    async def copy(
        self, offset: int, target: OpenFile, target_offset: int, length: int, unprivileged: bool
    ) -> int:
        assert isinstance(target, RemoteFile)  # as each file of a client
        return await target.copy_from(self, offset, target_offset, length)

    async def copy_from(self, source: "RemoteFile", offset: int, target_offset: int, length: int) -> int:
        self._raise_late_error()
        arguments = source.number, offset, self.number, target_offset, min(length, FILE_BYTES_MAX)
        return int(await self._run_change(self._change("copy", arguments)))

    async def seek(self, offset: int, whence: int) -> int | None:
        if any(file.flags & os.O_ACCMODE == os.O_RDWR for file in self._files.by_inode[self.inode]):
            await self.inode.table.mount.write_back(self.inode.ino, offset, FILE_BYTES_MAX)  # of mappings
        found: int | None = (await self.call("seek", min(offset, FILE_BYTES_MAX), whence)).result
        return found

    async def _flush(self, name: str, *arguments: Any) -> None:
        """Runs a call that commits the changes so far, except those that the member may run beside it."""
        beside = [order - 1 for order, kind in self.unanswered.items() if kind != "write_behind"]

        def done(call: RemoteCall) -> None:
            if call.error is not None and name == "flush" and self.key[0] != SECRETS:
                self._files.keep_error(self, self._reported(call.error))
            if call.error is None or (name == "fsync" and not isinstance(call.error, errors.ClusterError)):
                self.synced_by = max(self.synced_by, min(beside, default=call.order))
                self._record()

        await self.call(name, *arguments, done=done)

    async def flush(self, thread: int = 0) -> None:
        # A secret that release 0.3.0 has opened is stored when its opener closes it.
        is_secret = self.inode.table.tree == SECRETS
        if (
            (self.needs_flush and same_process(thread, self._opener))
            if is_secret
            else (self.changed_by > self.synced_by or (self.needs_flush and self.key[0] == FILES))
        ):
            try:
                await self._flush("flush")
            except errors.AspenError as error:
                raise self.late_error or error from None
        if self.late_error is not None:  # it stays: exec, exit and dup2 drop the result of their FLUSH
            raise self.late_error.with_traceback(None)

    async def sync(self, data_only: bool) -> None:
        failure = None
        try:
            await self._flush("fsync", bool(data_only))
        except errors.AspenError as error:  # a call that is cancelled reports nothing
            failure = error
        if failure := self._files.take_error(self) or failure:
            self.late_error, self._has_failed_write = None, False
            self._record()
            raise failure.with_traceback(None)

    async def release(self) -> None:
        self._files.remove(self)
        self._link.start(RemoteCall("release" if self.end is None else "discard", (self.number,)))
