"""Restores a client's calls, writes and locks at the start of a connection, while all other calls wait.

docs/dev/design/clients.md, "Recovery", has the steps. The connection may end at any await, and the next one
then begins again.

A client keeps up to 32 MiB of writes to `files/`. It calls `commit` after 8 MiB, within a second of a write,
and before its own restart. An open that creates or truncates a file waits for its commit, as in NFS, because
a lost inode cannot be replayed. Before each write the member reports the file's ctime and size, and before
each transaction the next ctime. The ctime from `settle` then shows which writes have landed, and among
appends the size does. One that was never reported is another change, and the writes count as lost.

Without a receipt, a truncation is repeated only if its file is absent or has the ctime from before the call.
An open with O_TRUNC that finds the file empty opens it as it is. All others give EIO.

With the ability `drafts`, the answers to `open`, `create` and `fsync` have the draft and the version that it
is based on. The client applies each answered change to this copy, which a handover passes on outside the
ledger. `restore_draft` checks the policies as a creation does, and stores nothing. The client drops the copy
after a failed change, an `fsync` in doubt, a refused token or a narrowing. A sealed member begins no call of
a session with a draft, and sends its client away.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS
from aspenfs.features.client_mounts.core.protocol import ENTRIES_MAX, LOCK_WAIT, Receipt, Recovered
from aspenfs.features.client_mounts.tree.changes import WITH_INODE, WRITES, changed_handle, is_change
from aspenfs.features.client_mounts.tree.files import RemoteFile, RemoteFiles, lock_fields
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.vfs.lock_table import END_MAX, Lock, Table, with_lock, with_request_undone, without_range
from aspenfs.vfs.values.files import O_DRAFT

K = TypeVar("K")
Release = Callable[[Table], Table]


class Recovery:
    def __init__(self, files: RemoteFiles) -> None:
        self._files, self._link = files, files.link

    async def run(self, mount_id: bytes, former: tuple[int, bytes]) -> tuple[int, bytes]:
        """Goes on from the session `former`: its member and its name. Returns those of the present one.
        Raises a ClusterError if this member cannot decide.
        """
        files, link, began_s = self._files, self._link, self._link.now_s()
        has_doubt = any(file.is_unsynced for file in files.by_number.values()) or any(self._in_doubt())
        first = RemoteCall("recover", (mount_id, *(former if has_doubt else (0, b""))))
        await self._ask({0: first})
        if first.error is not None:
            raise first.error
        while files.reopens:  # their answers have come first
            if isinstance(error := files.reopens.pop().error, errors.NoQuorum):
                raise error
        found = Recovered(*first.result[: len(Recovered._fields)])
        files.uploads.connected(link.now_s() - began_s)
        if found.receipt is not None:
            self._read(Receipt(*found.receipt[: len(Receipt._fields)]))
        missing = await self._find_missing(has_waited=bool(former[1]) or found.is_clustered)
        has_all_locks = await self._reclaim(missing, are_untagged=not former[1])
        if former[1] not in (b"", found.name):
            await self._ask({0: RemoteCall("reclaimed", ())})
        await self._decide_truncations()
        await self._restore_drafts(has_all_locks=has_all_locks)
        self._replay(missing, has_all_locks=has_all_locks)
        files.lock_waits.intersection_update(link.waiting())
        files.moved.clear()
        return found.member, found.name

    async def _ask(self, calls: Mapping[K, RemoteCall]) -> Mapping[K, RemoteCall]:
        for over in [self._link.start(call, is_first=True) for call in calls.values()]:
            await over.wait()
        for call in calls.values():
            if isinstance(call.error, errors.ClusterError):
                raise call.error
        return calls

    # --- calls ---

    def _in_doubt(self) -> list[RemoteCall]:
        return [one for one in self._link.waiting() if one.is_in_doubt and is_change(one.name, one.arguments)]

    def _read(self, receipt: Receipt) -> None:
        outcomes = {order: outcome for order, *outcome in receipt.outcomes}
        for call in self._in_doubt():
            if call.order not in outcomes:
                call.is_in_doubt = False
                continue
            failure, value = outcomes[call.order]
            if failure:
                kind = getattr(errors, failure, errors.Lost)
                if not issubclass(kind, errors.ClusterError):
                    self._link.conclude(call, kind.__new__(kind, f"the member reports {failure}"))
            elif call.name not in WITH_INODE:
                call.result = value
                self._link.conclude(call, None)
            elif value:
                _fetch_result(call, value)
            elif call.name == "setattr" and call.truncates_at is not None:  # no receipt has a secret's ticket
                _fetch_result(call, call.arguments[0].ticket)
        self._files.committed(set(receipt.synced))

    async def _decide_truncations(self) -> None:
        """Lets a truncation without a receipt run again only if its file is unchanged or absent."""
        looks = {
            call: RemoteCall("lookup", call.arguments[:2])
            if call.name == "create"
            else RemoteCall("getattr", call.arguments[:1])
            for call in self._in_doubt()
            if call.truncates_at is not None
        }
        for call, look in (await self._ask(looks)).items():
            inode, attr = look.entries[0] if look.entries else (None, None)
            if isinstance(look.error, errors.NotFound) or (attr and attr.ctime_ns == call.truncates_at):
                continue
            if call.name == "setattr":
                call.is_repeatable = False
            elif inode and attr and not attr.size:
                _fetch_result(call, inode.ticket)
            else:
                call.is_repeatable = False
                self._discard(call.arguments[1 if call.name == "open" else 2])

    def _discard(self, handle: int) -> None:
        self._link.start(RemoteCall("discard", (handle,)), is_first=True)

    # --- secrets ---

    async def restore_directories(self, items: Sequence[tuple[str, str, bool | None]]) -> None:
        """Gives the member the empty and the removed directories (`service/empty_directories.py`)."""
        starts = range(0, len(items), ENTRIES_MAX) if self._link.knows("directories") else ()
        await self._ask(
            {at: RemoteCall("restore_directories", (items[at : at + ENTRIES_MAX],)) for at in starts}
        )

    async def _restore_drafts(self, *, has_all_locks: bool) -> None:
        """Gives the member the drafts that it lacks, except those that may be stored already."""
        files, calls = self._files, dict[RemoteFile, RemoteCall]()
        storing = {
            one.arguments[0] for one in self._link.waiting() if one.is_in_doubt and one.name == "fsync"
        }
        writers = [
            one for one in files.by_number.values() if one.key[0] == SECRETS and one.flags & os.O_ACCMODE
        ]
        for file in writers:
            if file.draft and file.number in storing and (file.draft.is_changed or file.unanswered):
                file.draft = None
            if file.draft and file.number in files.moved and has_all_locks and file.end is None:
                place, fields = file.inode if file.home is None else (0, file.home), file.draft.fields()
                if file.home != b"":
                    calls[file] = RemoteCall("restore_draft", (place, file.number, file.flags, fields))
        for call in (await self._ask(calls)).values():
            if isinstance(call.error, errors.Sealed):
                raise call.error
        for file in writers:
            if file in calls and calls[file].error is None:
                for call in self._in_doubt():  # the copy has none of the unanswered changes
                    call.is_in_doubt = call.order not in file.unanswered
            elif file.number in files.moved and file.number in files.by_number:
                file.draft, file.end = None, file.end or errors.Lost("this draft was lost with a member")
                self._discard(file.number)  # an earlier attempt may have restored it
                files.lose_locks(file)
                if file.is_unsynced:
                    file.lose_changes()

    # --- writes ---

    def _inode_of(self, call: RemoteCall) -> RemoteInode | None:
        file = self._files.by_number.get(changed_handle(call.name, call.arguments))
        return None if file is None else file.inode

    async def _find_missing(self, *, has_waited: bool) -> dict[RemoteInode, list[RemoteCall] | None]:
        """Returns the writes that each file lacks for which no member has vouched; None if it is unknown.
        `has_waited` is False after a session with release 0.3.0, whose lone member answers before its sync.
        """
        files = self._files
        unsure = {self._inode_of(call) for call in self._in_doubt() if call.name in WRITES}
        for file in files.by_number.values():
            if file.number in files.moved and file.is_unsynced:
                if file.key[0] == FILES:
                    unsure.add(file.inode)
                elif file.key[0] == KV and has_waited:  # its answers have waited for the commit
                    file.note_synced(file.accepted_by)
                elif file.key[0] != SECRETS:
                    file.lose_changes()
        calls = {
            inode: RemoteCall("settle", (file.number,))
            for inode in unsure
            if inode is not None and inode.table.tree == FILES
            for file in files.by_inode[inode]
            if file.flags & os.O_ACCMODE
        }
        missing: dict[RemoteInode, list[RemoteCall] | None] = dict.fromkeys(await self._ask(calls))
        for inode, call in calls.items():
            is_whole = all(file.is_replayable for file in files.by_inode.get(inode, ()))
            if is_whole and call.error is None and inode in files.kept:
                missing[inode] = files.kept[inode].missing(*call.result)
        return missing

    def _replay(self, missing: Mapping[RemoteInode, list[RemoteCall] | None], *, has_all_locks: bool) -> None:
        """A lock may guard other files than its own, so after the loss of any one nothing is replayed."""
        files, link, waiting = self._files, self._link, set(self._link.waiting())
        for inode, calls in missing.items():
            sharers, lacking = files.by_inode.get(inode, ()), set(calls or ())
            doubtful = [
                one for one in self._in_doubt() if one.name in WRITES and self._inode_of(one) is inode
            ]
            if calls is None or (lacking - waiting and not has_all_locks):
                for file in sharers:
                    if file.is_unsynced:
                        file.lose_changes()
                for call in doubtful:  # only one whose write(2) still waits is not older than others' writes
                    call.is_repeatable &= call.name == "write"
                continue
            for call in doubtful:
                call.is_in_doubt = False
                if call not in lacking:
                    call.result = len(call.arguments[2])
                    link.conclude(call, None)
            for file in sharers:
                file.replay([one for one in calls if one.arguments[0] == file.number and one not in waiting])

    # --- locks ---

    async def _reclaim(
        self, missing: Mapping[RemoteInode, list[RemoteCall] | None], *, are_untagged: bool
    ) -> bool:
        """Returns False if a lock is lost. Those that were taken with release 0.3.0 get their tag here.
        It also undoes the grants whose answer was lost, since their waits may be interrupted.
        """
        files, calls, releases = self._files, dict[RemoteInode, RemoteCall](), self._releases(missing)
        unheard = {call.arguments[0] for call in files.lock_waits if call.is_in_doubt} - files.moved.keys()
        for inode, sharers in files.by_inode.items():
            held = files.held.get(sharers[0].key, ())
            waited = [file.number for file in sharers if file.number in unheard]
            if waited or any(are_untagged or lock.handle in files.moved for lock in held):
                choices = held, _after(releases.get(inode, ()), held)
                wire = [[(lock.handle, lock_fields(lock)) for lock in table] for table in choices]
                calls[inode] = RemoteCall("reclaim", (held[0].handle if held else waited[0], wire))
        for inode, call in (await self._ask(calls)).items():
            for file in files.by_inode.get(inode, ()):
                if call.result is None:
                    files.lose_locks(file)
                elif call.result:
                    files.change_locks(file, partial(_after, releases[inode]))
        return not any(lock.handle in files.moved for table in files.forfeited.values() for lock in table)

    def _releases(
        self, missing: Mapping[RemoteInode, list[RemoteCall] | None]
    ) -> dict[RemoteInode, list[Release]]:
        """Returns what the unanswered calls may have released. None has that follows a missing write."""
        found, written = dict[RemoteInode, list[Release]](), set[RemoteInode | None]()
        calls = {*self._link.waiting(), *(call for some in missing.values() for call in some or ())}
        for call in sorted(calls | self._files.lock_waits, key=lambda call: call.order):
            written.add(self._inode_of(call))
            if call.is_in_doubt and call.name in ("lock", LOCK_WAIT, "unlock", "close_locks"):
                file = self._files.by_number.get(call.arguments[0])
                if file is not None and file.inode not in written:
                    found.setdefault(file.inode, []).append(partial(_released_by, call))
        return found


def _after(releases: Sequence[Release], table: Table) -> Table:
    for release in releases:
        table = release(table)
    return table


def _released_by(call: RemoteCall, table: Table) -> Table:
    """Returns the locks that are held whether or not the call has run."""
    handle, fields = call.arguments
    owner, is_flock, is_exclusive, start, end, pid = (
        (fields, False, False, 0, END_MAX, 0) if call.name == "close_locks" else fields
    )
    lock = Lock(0, owner, is_flock, is_exclusive, start, end, handle, pid, 0)
    if call.name in ("unlock", "close_locks") or (is_flock and is_exclusive):
        return without_range(table, lock, start, end)
    return with_request_undone(with_lock(table, lock), lock, table)


def _fetch_result(call: RemoteCall, ticket: bytes) -> None:
    """Turns a change that has run into a call that has the same answer, and changes nothing."""
    arguments: tuple[Any, ...] = ()
    if call.name in ("open", "create"):
        handle, flags = call.arguments[1:3] if call.name == "open" else call.arguments[2::2]
        arguments = handle, flags if flags & O_DRAFT else flags & ~os.O_TRUNC, False
    call.name, call.arguments = "open" if arguments else "getattr", ((0, ticket), *arguments)
    call.path, call.check, call.is_in_doubt, call.is_repeatable = (), None, False, True
    call.truncates_at = call.notices = None
