"""A client's session on a member: its open files, and with them its locks.

A session outlives its connection by SESSION_S, so a client resumes it after a broken connection or a restart
of either daemon. Its open files of files/ and kv/ are handles of the member's `FileSystem`, which the
daemon's successor inherits. What a client has cached belongs to a connection (`client_cache.py`).

A client that loses its member begins a new session at another one, and must find out which of its unanswered
calls have run (docs/dev/design/clients.md, "Recovery"). A session serves that by its `tag`, which identifies
the client's locks at every member, and by its `slots`, which record the changes that have been committed.
"""

import hashlib
import logging
import os
import zlib
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from aspenfs import errors, limits
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.writers import token_writer
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS, ExportPath
from aspenfs.features.client_mounts.core.protocol import (
    CALLS_MAX,
    SMALL_SECRET_BYTES,
    Recovered,
    WireCall,
    ino_of,
)
from aspenfs.features.client_mounts.service.member.cache_reserve import CacheReserve
from aspenfs.features.client_mounts.service.member.change_feed import ChangeFeed
from aspenfs.features.client_mounts.service.member.empty_directories import SessionDirectories
from aspenfs.features.client_mounts.service.member.kept_files import KeptFiles, Unlinked
from aspenfs.features.client_mounts.service.member.permissions import ExportUser
from aspenfs.features.client_mounts.service.member.slot_table import SlotTable
from aspenfs.features.client_mounts.service.registry import Grant
from aspenfs.features.client_mounts.tree.changes import REPLAYED, is_change
from aspenfs.features.files.api import FilesScope, commit_file, has_lost_change
from aspenfs.features.kv.api import KvScope
from aspenfs.features.secrets.api import SecretsScope, SecretsTree, SecretWriter
from aspenfs.features.snapshots.api import SnapshotsScope, SnapshotsTree
from aspenfs.lru import Lru
from aspenfs.monitoring.entrances import Entrances
from aspenfs.seams import Clock
from aspenfs.state_machine.history.attribution import Writer
from aspenfs.state_machine.slots import Slot
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.kernel.coherence import Coherence
from aspenfs.vfs.locks.table import Table
from aspenfs.vfs.records import ExportedHandle
from aspenfs.vfs.scopes import Scope
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.values.files import KeyFile

log = logging.getLogger(__name__)

# The bounds on the locks and the written files of one session follow from this number.
HANDLES_MAX: Final = 8192
# A session has at most this many open secrets that are large or written, since each may take 1 MiB.
LARGE_SECRETS_MAX: Final = 16
# This bounds the locked ranges of one session. The calls under way may exceed it.
LOCKS_MAX: Final = 2 * HANDLES_MAX


class Member(NamedTuple):
    """The parts of the member that serve all sessions."""

    filesystem: FileSystem
    coherence: Coherence  # it has the barriers of `consistency=open`, whatever the member's own mount has
    files: FilesScope
    kv: KvScope
    secrets: SecretsTree
    snapshots: SnapshotsTree
    clock: Clock
    # This table of the ledger maps a session's key and a client's handle to the open file, for the daemon's
    # successor. It has the open files outside secrets/.
    records: dict[tuple[bytes, int], ExportedHandle]
    changes: ChangeFeed
    reserve: CacheReserve
    recover: Callable[[Session, bytes, int, bytes, Collection[int] | None], Awaitable[Recovered]]
    entrances: Entrances = Entrances()


@dataclass(slots=True)
class Opened:
    """A file that a client has open. `fh` is the member's handle for it, or 0 in secrets/. Its locks
    name `target.handle`.
    """

    path: ExportPath
    number: int  # its inode has this number on the wire
    flags: int
    target: OpenFile
    fh: int = 0
    pid: int = 0  # this process of the client was the last to take a lock through it
    is_changed: bool = False  # it may have been changed since it was opened
    failure: errors.AspenError | None = None  # a change that the client has not waited for had this error
    failed_write: int = 0  # its last failed write had this number
    sync_failure: errors.AspenError | None = None  # its last fsync has reported this loss
    is_resumed: bool = False  # it was reopened since that fsync, whose answer may have been lost
    uses: int = 0  # this many running calls use it
    # The client has released it. As under a kernel, the last of those calls closes it.
    is_released: bool = False

    @property
    def ino(self) -> int:
        return ino_of(self.number)

    @contextmanager
    def running_behind(self) -> Iterator[None]:
        """Encloses a change whose system call has returned. After a failure the following ones fail too,
        since they would land behind a gap, or in a file that lacks its new mode.
        """
        if self.failure is not None:
            raise self.failure.with_traceback(None)
        try:
            yield
        except errors.AspenError as error:
            self.failure = error
            raise


class Session:
    """One client mount, as its member knows it.

    A session is filled in three steps. A new or inherited one has only its identity and its open files.
    `admit` gives it the client's rights, at each connection. The client's call `recover` gives it the fields
    for a recovery.
    """

    # --- the client's rights, which are set by `admit` ---

    grant: Grant
    user: ExportUser
    _writer: Writer
    scopes: tuple[Scope, ...]  # the index is that of a tree, such as FILES
    _secrets: SecretsScope
    # Maps the id in a ticket to the path that it stands for, and to the exported path that covers that now.
    paths: dict[bytes, tuple[ExportPath, ExportPath]]

    # --- the `protocol.ABILITIES` that the client has named in its last greeting ---

    has_all_acls = False

    # --- the client's rows in the store, which are set by its call `recover_slots` ---

    # Each change records its call's number in this table, in the same transaction, so that a repeated call
    # does not run twice. Each connection takes the table over anew, and it is None until then.
    slots: SlotTable | None = None
    # These rows keep the open files from being deleted while the client is away. Unlike `slots`, this stays
    # set between connections, and under the daemon's successor.
    kept: KeptFiles | None = None

    # --- what has happened so far ---

    writes_files = False  # it has had a file of files/ open for writing
    is_unmounted = False
    _was_full = False

    def __init__(self, member: Member, key: bytes, salt: bytes, revision: int) -> None:
        self.member = member
        self.key = key  # the member finds the session by this when its client connects again
        self.salt = salt  # it keeps the client's lock owners apart from all others
        self.revision = revision  # this is the revision of the export's row
        self.is_admitted = False
        self.directories = SessionDirectories()

        # Maps a handle, which the client chooses, to its file, from the open until the release or the
        # session's end.
        self.handles: dict[int, Opened] = {}
        # This is the part of `handles` for keys and secrets, which is searched often.
        self._values: dict[int, Opened] = {}
        # Maps an inode's number to the count of its open files, while it has any. A released file counts
        # until its last call has ended.
        self.open_counts = Counter[int]()
        self._opening = 0  # this many running calls will add a handle
        # Maps an inode's number to the session's locks on it, while it has any. It serves only to count them.
        self._locks: dict[int, Table] = {}
        self._lock_count = 0
        # In a share, this maps an inode's number to the monotonic time at which the client has given it an
        # mtime, until it sets its mode (`handlers/share_modes.py`).
        self.dated_at_ns: Lru[int, int] = Lru(CALLS_MAX)

        # The first `recover` sets these two. By the random name, the client's next member has this session
        # ended. The tag marks the client's locks, and is the same at every member, which can so reclaim them.
        self.name = b""
        self.tag = 0
        self.may_reclaim = True  # it is cleared if the locks must end with the session, as at an eviction
        # Each of the last changes has its call's number, the class of its error or "", and its result. They
        # make up the `Receipt` for a client without `slots`. With `slots`, only the changes are here that may
        # not have needed a commit. It is None after a crash, which has lost them.
        self.outcomes: deque[tuple[int, str, Any]] | None = deque()

    def set_login_wait(self, wait: Callable[[str | None], Awaitable[bool]] | None) -> None:
        """Lets the calls on secrets wait for the next token of a client that logs in."""
        self._secrets.tree.views.set_login_wait(wait)

    def admit(self, grant: Grant, remote: str) -> None:
        """Prepares the session for a new connection from the host `remote`, or for a new token."""
        member = self.member
        export = grant.stored.export
        self.grant = grant
        self.user = ExportUser.of_export(export)
        self._writer = grant.writer or token_writer(grant.identity, grant.client)
        # If files/app/logs was exported, and has been replaced by files/app, the tickets below the former
        # path still hold.
        absorbed = (ExportPath(path, is_writable=False) for path in grant.stored.absorbed)
        self.paths = {path.id: (path, above) for path in absorbed if (above := export.covering(path))}
        self.paths |= {path.id: (path, path) for path in export.reachable}
        caller = CallerCredentials(grant.identity.shown, remote=remote, client=grant.client)
        if self.is_admitted:  # its drafts stay visible
            self._secrets.tree.views.set_client(caller)
        else:
            owner = None if export.by_login else grant.stored.owner  # people must not share certificates
            tree = member.secrets.for_client(caller, owner, export.has_environment, self.directories.table)
            self._secrets = SecretsScope(tree, export, self.user)
        self._secrets.tree.views.limit_to_fields(
            path.partition(b"/")[2].decode() for path in export.field_paths
        )
        self.scopes = member.files, member.kv, self._secrets, SnapshotsScope(member.snapshots, export)
        self.is_admitted = True

    def writer_of(self, call: WireCall) -> Writer:
        """Returns the client as the writer of a call, with the user that it claims."""
        if call.writer is not None and not self.grant.stored.export.is_personal:  # a login proves the person
            uid, login_uid, account, login = call.writer
            return self._writer._replace(uid=uid, login_uid=login_uid, account=account, login=login)
        return self._writer

    def is_changed_by(self, grant: Grant) -> bool:
        """Whether `grant` has other rights than the session, by a change of the export or of its holder."""
        if grant.stored.revision != self.revision:
            return True
        return self.is_admitted and grant.stored.export != self.grant.stored.export

    def is_narrowed_by(self, grant: Grant) -> bool:
        """Whether the export of `grant` has taken a right away since the session was admitted, or is another
        export of the same name.
        """
        if not self.is_admitted:  # its files are opened again, under the new rights
            return False
        old, new = self.grant.stored, grant.stored
        is_same_export = old.key == new.key
        was_narrowed = old.narrowed_at != new.narrowed_at
        return not is_same_export or was_narrowed or not new.export.includes(old.export)

    def widen(self, grant: Grant) -> bool:
        """Keeps the open files under a changed export. Returns False if the session must end instead."""
        if not self.is_admitted or self.is_narrowed_by(grant):
            return False
        old, new = self.grant.stored, grant.stored
        if old.export.has_environment != new.export.has_environment:
            return False  # it needs another tree of secrets
        self.revision = new.revision
        for handle, opened in self.handles.items():
            opened.path = new.export.covering(opened.path) or opened.path
            if opened.fh:
                self._record(handle, opened)
        return True

    def note_outcome(self, number: int, failure: str, value: Any) -> None:
        """Adds the outcome of a change to `outcomes`, and drops the oldest beyond CALLS_MAX.

        Answers arrive in order, so those that a client lacks are among the last CALLS_MAX.
        """
        self.outcomes = self.outcomes or deque()
        self.outcomes.append((number, failure, value))
        if len(self.outcomes) > CALLS_MAX:
            self.outcomes.popleft()

    def owner_of(self, owner: int) -> int:
        """Returns the member's id for a lock owner of the client's kernel."""
        digest = hashlib.blake2b(owner.to_bytes(8, "big"), key=self.salt, digest_size=8).digest()
        return int.from_bytes(digest, "big")

    def check_lock_room(self) -> None:
        if self._lock_count >= LOCKS_MAX:
            raise errors.NoLocks(f"this client has too many locks (limit {LOCKS_MAX})")

    def note_locks(self, opened: Opened, change: Callable[[Table], Table], *, may_grow: bool = True) -> None:
        """Records a change of the session's locks on a file. Without `may_grow` it raises NoLocks if that
        adds a range beyond a bound, as an unlock does that splits one.
        """
        before = self._locks.get(opened.number, ())
        after = change(before)
        if not may_grow and len(after) > len(before):
            self.check_lock_room()
            if len(after) > limits.LOCKS_MAX:
                raise errors.NoLocks(f"a file cannot have more than {limits.LOCKS_MAX} locked ranges")
        self._lock_count += len(after) - len(before)
        if after:
            self._locks[opened.number] = after
        elif before:
            del self._locks[opened.number]

    # --- open files ---

    @property
    def has_sealed_draft(self) -> bool:
        """Whether this member is sealed, and the client could go on with a draft at another one."""
        if self.member.secrets.core.seal.is_open:
            return False
        return any(isinstance(opened.target, SecretWriter) for opened in self._values.values())

    @property
    def lock_handles(self) -> Iterator[int]:
        return (opened.target.handle for opened in self.handles.values())

    @property
    def has_lost_locks(self) -> bool:
        return self.member.files.tree.locks.has_lost(self.lock_handles)

    @property
    def needs_replay(self) -> bool:
        """Whether this member has lost writes or locks that the client would restore in a new session."""
        if self.has_lost_locks:
            return True
        if not self.tag or self.member.files.tree.store.is_only_member:  # it could not keep unlinked files
            return False
        if self.kept is not None:
            # With slots the client can replay its writes, so no open file may report their loss instead.
            return not self.kept.head.is_current or any(map(_has_loss, self.handles.values()))
        written = (file for file in self.handles.values() if file.is_changed and file.flags & os.O_ACCMODE)
        return any(has_lost_change(file.target) for file in written)

    def slot_for(self, call: WireCall) -> Slot | None:
        """Returns the slot of a call that is about to begin, if it changes anything."""
        table = self.slots
        is_sync = call.name == "fsync"
        if table is None or not (is_change(call.name, call.arguments) or is_sync):
            return None
        if call.name == "copy":  # it takes several transactions, and can be repeated
            return table.unrecorded(call)
        if call.name in REPLAYED or is_sync:
            handle = call.arguments.handle
            opened = self.handles.get(handle)
            # Only the fsync of a secret must not run twice, since it stores a version.
            if opened is None or (is_sync and opened.path.tree != SECRETS):
                return table.unrecorded(call)
            if opened.path.tree == FILES:
                return table.for_write(call, handle, opened.failed_write)
        return table.for_call(call)

    def unnamed_files(self) -> set[int]:
        """Returns the open inodes of files/ that have no name."""
        orphans = self.member.files.tree.orphans.openable
        fewer, more = sorted((orphans.keys(), self.open_counts.keys()), key=len)
        return {ino for ino in fewer if ino in more}

    def unlinked_keys(self) -> Unlinked:
        """Returns the open keys that have no name, each with its oldest handle and its content."""
        unlinked = {}
        for handle, file in reversed(self._values.items()):
            if file.path.tree == KV and (record := self.member.kv.removed_content(file.ino)):
                unlinked[file.number] = handle, record
        return unlinked

    def has_open_for_writing(self, number: int) -> bool:
        return number in self.open_counts and any(
            opened.number == number and opened.flags & os.O_ACCMODE
            for opened in reversed(self.handles.values())
        )

    def file(self, handle: int) -> Opened:
        if handle not in self.handles:
            raise errors.BadHandle("this file is not open on the member")
        return self.handles[handle]

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Reserves the room for a file that is about to be opened. Raises TooManyFiles."""
        export = self.grant.stored.export
        count = len(self.handles) + self._opening
        if count >= export.open_files:
            if not self._was_full:
                advice = f"raise --open-files of the export {export.name}"
                log.warning("clients: client=%s may open only %d files: %s", self.grant.client, count, advice)
            self._was_full = True
            raise errors.TooManyFiles(f"this client has too many open files (limit {count})")
        self._opening += 1
        try:
            yield
        finally:
            self._opening -= 1

    async def add(self, handle: int, opened: Opened) -> None:
        """Registers an open file. One that has the same handle, from a call that is repeated, is released.
        Raises TooManyFiles, and closes it, if it is one large secret too many.
        """
        is_large_secret = opened.path.tree == SECRETS and _is_large(opened.target)
        if is_large_secret and self._count_large_secrets(except_handle=handle) >= LARGE_SECRETS_MAX:
            await _close_secret(opened.target, stores=False)
            raise errors.TooManyFiles(
                f"this client has too many open secrets (limit {LARGE_SECRETS_MAX} large ones)"
            )
        filesystem = self.member.filesystem
        former = self._remove(handle)
        if opened.path.tree != SECRETS:
            tree = self.scopes[opened.path.tree].tree
            inode = filesystem.inodes.inode_of(tree, opened.ino)
            filesystem.inodes.describe_held(inode)
            opened.fh = filesystem.files.add_handle(tree, inode, opened.target)
            self._record(handle, opened)
        elif opened.target.handle:
            pass  # the secret has a number for its locks already, since O_EXCL has taken one
        elif former is not None and not former.fh:  # a draft that is restored keeps its locks
            opened.target.handle = former.target.handle
            opened.pid = former.pid
            former.target.handle = 0
        else:
            opened.target.handle = filesystem.new_handle()
        self._keep(handle, opened)
        if former is not None:
            await self._release(former, stores=False)

    def _count_large_secrets(self, except_handle: int) -> int:
        others = (file for handle, file in self._values.items() if handle != except_handle)
        return sum(_is_large(file.target) for file in others if not file.fh)

    def _record(self, handle: int, opened: Opened) -> None:
        """Writes an open file into the ledger, for `inherit`."""
        record = ExportedHandle(opened.fh, opened.path, opened.number, opened.flags)
        self.member.records[self.key, handle] = record

    def inherit(self, handle: int, record: Any) -> bool:
        """Goes on with an open file of the previous daemon. Returns False if the ledger has not kept it."""
        fh, path, number, flags = record
        inherited = self.member.filesystem.handles.get(fh)
        if inherited is None:
            return False
        self._keep(handle, Opened(ExportPath(*path), number, flags, inherited.target, fh, is_changed=True))
        return True

    def _keep(self, handle: int, opened: Opened) -> None:
        self.handles[handle] = opened
        if opened.path.tree in (KV, SECRETS):
            self._values[handle] = opened
        if opened.flags & os.O_ACCMODE and isinstance(opened.target, KeyFile):
            opened.target.identify(zlib.crc32(b"%b %d" % (self.key, handle)) >> 1)
        self.writes_files |= opened.path.tree == FILES and bool(opened.flags & os.O_ACCMODE)
        self.open_counts[opened.number] += 1

    def _remove(self, handle: int) -> Opened | None:
        if (opened := self.handles.pop(handle, None)) is not None:
            self._values.pop(handle, None)
            self.member.records.pop((self.key, handle), None)
            if self.slots is not None:
                self.slots.released(handle)
        return opened

    async def release(self, handle: int, *, stores: bool) -> None:
        """Closes a file and frees its locks. Without `stores`, a secret that is half written is dropped."""
        if (opened := self._remove(handle)) is not None:
            await self._release(opened, stores=stores)

    async def _release(self, opened: Opened, *, stores: bool) -> None:
        opened.is_released = True
        # `ClientCall.end` hands the file back after its last running call, and `close` then comes here again.
        if opened.uses:
            return
        self.open_counts[opened.number] -= 1
        if not self.open_counts[opened.number]:
            del self.open_counts[opened.number]
        handle = opened.target.handle
        if opened.number in self._locks:
            self.note_locks(opened, lambda table: tuple(lock for lock in table if lock.handle != handle))
        if opened.fh:
            await self.member.filesystem.files.release(opened.fh)
            return
        try:
            await _close_secret(opened.target, stores=stores)
        finally:
            if handle:
                self._secrets.tree.release_locks(opened.ino, handle=handle)

    async def commit(self, files: Mapping[int, Opened], synced: list[int], *, uploads: bool) -> None:
        """Commits the changes through files, and adds the handle of each that has lost none to `synced`."""
        for handle, opened in list(files.items()):
            with suppress(errors.AspenError):
                if opened.fh and opened.flags & os.O_ACCMODE:
                    if opened.is_changed:
                        await commit_file(opened.target, uploads=uploads)
                    synced.append(handle)

    async def leave_locks(self, files: Iterable[Opened], *, has_grace: bool = True) -> None:
        """Parks the locks of files for the client's next session, or releases them without `may_reclaim`."""
        if self.tag:
            locks = self.member.files.tree.locks
            handles = {opened.target.handle for opened in files}
            await locks.depart(self.tag, handles, parks=self.may_reclaim, has_grace=has_grace)

    def take_readers(self, handles: Iterable[int]) -> list[Opened]:
        """Removes those of these files that are open only for reading, for `close`."""
        open_handles = (handle for handle in handles if handle in self.handles)
        readers = [handle for handle in open_handles if not self.handles[handle].flags & os.O_ACCMODE]
        return [opened for handle in readers if (opened := self._remove(handle))]

    def take_all(self) -> list[Opened]:
        """Removes all open files from the session and from the ledger, for `close`."""
        return [opened for handle in list(self.handles) if (opened := self._remove(handle))]

    async def close(self, files: Iterable[Opened]) -> None:
        """Closes files that the session no longer has, which frees their locks."""
        for opened in files:
            try:
                await self._release(opened, stores=False)
            except errors.AspenError as error:
                log.warning("clients: a file of a terminated session was not closed: %s", error)


async def _close_secret(secret: OpenFile, *, stores: bool) -> None:
    if isinstance(secret, SecretWriter) and not stores:
        secret.discard()
    await secret.release()


def _has_loss(opened: Opened) -> bool:
    return has_lost_change(opened.target) or isinstance(opened.failure, errors.ClusterError | errors.Lost)


def _is_large(secret: OpenFile) -> bool:
    return len(getattr(secret, "content", b"")) > SMALL_SECRET_BYTES or isinstance(secret, SecretWriter)
