"""Reaches a share for one request, by the very calls that the visitor's mount would send.

So a call has a mount's checks, quotas and metrics. A path is walked name by name from the share's top, and no
step follows a symbolic link.
"""

import itertools
import os
import stat
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.export import SNAPSHOTS_PATH
from aspenfs.features.client_mounts.core.protocol import Reference
from aspenfs.features.client_mounts.service.member import admission, observing
from aspenfs.features.client_mounts.service.member.calls import ClientCall, Cursors
from aspenfs.features.client_mounts.service.member.client_cache import ClientCache
from aspenfs.features.client_mounts.service.member.handlers import dispatch
from aspenfs.features.client_mounts.service.member.permissions import WRITE, ExportUser
from aspenfs.features.client_mounts.service.member.server import ClientServer
from aspenfs.features.client_mounts.service.member.session import Session
from aspenfs.features.client_mounts.service.member.watched import WatchedInodes
from aspenfs.features.client_mounts.service.registry import Grant, StoredExport
from aspenfs.features.site.api import digest_of
from aspenfs.limits import NAME_BYTES_MAX
from aspenfs.state_machine.history.attribution import WritingAs
from aspenfs.vfs.locks.check import NO_CHECK, LockCheck
from aspenfs.vfs.tree import Attr

Names = tuple[bytes, ...]  # a path below the top of a share

DEPTH_MAX: Final = 256  # names in the path of an address

_GONE: Final = "this file or its folder was deleted or moved meanwhile: reload the page"
# The texts for a call's errors, by their class. A mount shows only an errno, so their own are for the log.
_REFUSALS: Final = {
    errors.NotFound: _GONE,
    errors.Stale: _GONE,
    errors.AccessDenied: (
        "the owner and mode of this file or its folder do not allow that: "
        "change the mode on a mount, or ask an administrator"
    ),
    errors.QuotaExceeded: (
        "the folder's quota has too little room left for this: "
        "delete files, or ask an administrator to raise it"
    ),
    errors.NoSpace: "the cluster's disks have too little room left for this: ask an administrator",
}


class Entry(NamedTuple):
    """An inode in the share or in its history, as a call has found it."""

    reference: Reference
    attr: Attr

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.attr.mode)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.attr.mode)

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.attr.mode)

    @property
    def version(self) -> tuple[int, int, int]:
        """What each change alters. Unlike the inode's number, it is the same in the history."""
        return self.attr.ctime_ns, self.attr.mtime_ns, self.attr.size


def check_name(name: bytes) -> bytes:
    """Returns the name of a file or folder. Raises InvalidArgument if no kernel would send it."""
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        raise errors.InvalidArgument("a name must not be empty, . or .., and must not contain a slash")
    if len(name) > NAME_BYTES_MAX:
        raise errors.InvalidArgument(f"the name is too long (limit {NAME_BYTES_MAX} bytes)")
    return name


def names_in(path: bytes) -> Names:
    names = path.split(b"/") if path else []
    if len(names) > DEPTH_MAX:
        raise errors.InvalidArgument(f"the path is too deep for a page (limit {DEPTH_MAX} names)")
    return tuple(map(check_name, names))


def share_id(stored: StoredExport) -> str:
    """Returns what tells a share from an earlier one of its name."""
    return digest_of("share", stored.key)


@asynccontextmanager
async def mounted(server: ClientServer, grant: Grant, remote: str) -> AsyncIterator[ShareMount]:
    """Cancels its block and raises AccessDenied if the visitor's rights end meanwhile."""
    try:
        async with server.brief_session(grant, remote) as session:
            with closing(ClientCache(session, _ignore)) as cache:
                yield ShareMount(session, cache, remote)
    except errors.AccessDenied as error:
        if error.reason == Reason.NO_EXPORT:
            raise errors.AccessDenied(
                "this folder is no longer shared with you: ask an administrator"
            ) from None
        raise


def _ignore(notice: object) -> None:
    """Drops a notice, since a request caches nothing."""


class ShareMount:
    """The calls of one request. Files that it leaves open are closed when the request ends."""

    def __init__(self, session: Session, cache: ClientCache, remote: str) -> None:
        self.member = session.member
        self.export = session.grant.stored.export
        self.id = share_id(session.grant.stored)
        self._session = session
        self._cache = cache
        self._remote = remote
        self._cursors = Cursors()
        self._watched = WatchedInodes(session.member.changes, cache, _ignore)
        self._numbers = itertools.count(1)  # of calls and of handles

    def stamp(self, entry: Entry | None) -> str:
        """Returns what a form declares of an entry. A folder stays the same whatever happens in it."""
        if entry is None:
            return digest_of(self.id)
        return digest_of(self.id, entry.attr.ino, None if entry.is_folder else entry.version)

    # --- calls ---

    async def call(self, name: str, *arguments: object) -> Any:
        """Runs one of `protocol.CALLS`, and returns its result."""
        result, _ = await self._run(name, arguments)
        return result

    async def call_if(self, precondition: LockCheck, name: str, *arguments: object) -> None:
        """Runs a rename or a removal, unless `precondition` raises when its transaction is built."""
        await self._run(name, arguments, precondition)

    async def _run(
        self, name: str, arguments: tuple[object, ...], precondition: LockCheck = NO_CHECK
    ) -> tuple[Any, list[Entry]]:
        session = self._session
        wire = protocol.check_call((next(self._numbers), name, arguments, ()))
        call = ClientCall(session, self._cache, self._cursors, self._watched, wire, precondition)
        request = observing.begin(session, self._remote, wire)
        outcome = None
        try:
            with WritingAs(session.writer_of(wire)):
                _, tree, _ = request.key
                await admission.admit(session, wire, tree)
                outcome = await dispatch.run(call)
        except errors.AspenError as error:
            outcome = error
            if words := _REFUSALS.get(type(error)):
                raise type(error)(words) from error
            raise
        finally:
            observing.end(session, request, wire, call, outcome)
            call.end()  # no file was released meanwhile, since a request makes one call at a time
        return outcome, [Entry((known.number, known.ticket), attr) for known, _, attr in call.entries]

    async def _entry(self, name: str, *arguments: object) -> Entry:
        _, entries = await self._run(name, arguments)
        return entries[0]

    async def refreshed(self, entry: Entry) -> Entry:
        return await self._entry("getattr", entry.reference)

    # --- names ---

    async def top(self) -> Entry:
        """Returns the share's folder. Raises NotFound if that is missing."""
        return await self._entry("getattr", (0, self.export.paths[0].id))

    async def snapshots(self) -> Entry:
        """Returns the mount's `.snapshots`."""
        return await self._entry("getattr", (0, SNAPSHOTS_PATH.id))

    async def child(self, folder: Entry | None, name: bytes) -> Entry | None:
        """Returns an entry of `folder`, or None if there is no such entry, or that is no folder."""
        if folder is None or not folder.is_folder:
            return None
        try:
            return await self._entry("lookup", folder.reference, name)
        except errors.NotFound:
            return None

    def is_unchanged(self, folder: Entry, name: bytes, entry: Entry) -> bool:
        """Whether a name still has this entry's stamp, in the rows that a transaction would read now."""
        tree = self.member.files.tree
        if not tree.entry_is(folder.attr.ino, name, entry.attr.ino):
            return False
        present = entry._replace(attr=tree.stats.current(entry.attr.ino))
        return self.stamp(present) == self.stamp(entry)

    async def below(self, folder: Entry | None, names: Sequence[bytes]) -> Entry | None:
        for name in names:
            folder = await self.child(folder, name)
        return folder

    async def find(self, names: Names) -> Entry | None:
        return await self.below(await self.top(), names)

    async def children(self, folder: Entry, after: bytes, count: int) -> tuple[dict[bytes, Entry], bytes]:
        """Returns the entries of a folder's `names`, and the last of those names if further ones follow."""
        names, entry_by_name = await self._list(folder, after, count + 1)
        missing = [name for name in names[:count] if name not in entry_by_name]
        for batch in itertools.batched(missing, protocol.ENTRIES_MAX, strict=False):
            are_present, entries = await self._run("lookup_all", (folder.reference, batch))
            entry_by_name.update(zip(itertools.compress(batch, are_present), entries, strict=True))
            await trio.lowlevel.checkpoint()
        children = {name: entry_by_name[name] for name in names[:count] if name in entry_by_name}
        return children, names[count - 1] if len(names) > count else b""

    async def names(self, folder: Entry, after: bytes, count: int) -> list[bytes]:
        """Returns the first `count` names in a folder after the name `after`, in the order of their bytes."""
        names, _ = await self._list(folder, after, count)
        return names

    async def _list(self, folder: Entry, after: bytes, count: int) -> tuple[list[bytes], dict[bytes, Entry]]:
        """Returns `names`, and the entries that come with the listing of a small folder."""
        number, _ = folder.reference
        cursor = self._cursors.keep(number, after) if after else None
        names = list[bytes]()
        while True:
            result, entries = await self._run("listing", (folder.reference, None, cursor))
            _, page, cursor, are_present = result
            names += page
            if cursor is None or len(names) >= count:
                present = itertools.compress(page, are_present or ())
                return names[:count], dict(zip(present, entries[:-1], strict=True))  # the last is the folder
            await trio.lowlevel.checkpoint()

    async def make_folder(self, folder: Entry, name: bytes) -> Entry:
        return await self._entry("mkdir", folder.reference, name, 0o755)

    # --- open files ---

    async def open(self, file: Entry) -> int:
        """Opens a file for reading, and returns its handle."""
        handle = next(self._numbers)
        await self.call("open", file.reference, handle, os.O_RDONLY, False)
        return handle

    async def check_writable(self, file: Entry) -> None:
        """Makes the check of an open for writing. The open itself would mark the file as being written."""
        user = ExportUser.of_export(self.export)
        await user.check(self.member.files.tree, file.attr, WRITE, binds_owner=True)

    async def create_unnamed(self, folder: Entry, mode: int) -> tuple[Entry, int]:
        """Returns a new file as by O_TMPFILE, and its handle. Unless it gets a name, its close frees it."""
        handle = next(self._numbers)
        return await self._entry("create", folder.reference, None, handle, mode, os.O_WRONLY), handle

    async def read_start(self, file: Entry, size: int) -> bytes:
        handle = await self.open(file)
        start = bytes(await self.call("read", handle, 0, size))
        await self.call("release", handle)
        return start
