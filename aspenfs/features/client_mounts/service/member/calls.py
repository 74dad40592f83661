"""One call of a client on its member, and the checks by which its handler reaches inodes and open files.

The arguments have the right types (`core/protocol.py`), and nothing else is trusted. So the member repeats
what a kernel checks before it sends such a request, and keeps the call inside the export. For example:

    parent = await call.find(reference, changes=True)  # the ticket is genuine, and its path is writable
    await call.directory(parent, WRITE | SEARCH)  # still inside the export, and the user has that access
    call.add_to_answer(parent, await tree.mkdir(...))  # the answer has the new inode, with its ticket

`handlers/` has what each call does.
"""

import os
import stat
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS, SNAPSHOTS
from aspenfs.features.client_mounts.core.protocol import Reference, WireCall
from aspenfs.features.client_mounts.service.member import makers
from aspenfs.features.client_mounts.service.member.client_cache import ClientCache, Known
from aspenfs.features.client_mounts.service.member.permissions import ExportUser
from aspenfs.features.client_mounts.service.member.session import Opened, Session
from aspenfs.features.client_mounts.service.member.watched import WatchedInodes
from aspenfs.limits import FILE_BYTES_MAX
from aspenfs.vfs import acl
from aspenfs.vfs.locks.check import NO_CHECK, LockCheck
from aspenfs.vfs.tree import Attr

_CURSORS_MAX: Final = 64  # a connection may read this many listings page by page at the same time


class ChangedSteps(errors.Stale):
    """The call was not run, because the steps of its path with these `indexes` have changed. Without any,
    it has crossed a notice of new permissions.
    """

    def __init__(self, indexes: list[int]) -> None:
        super().__init__("the path has changed")
        self.indexes = indexes


class Cursors:
    """The positions of a connection's unfinished listings. A tree's own cursor never comes from a client."""

    def __init__(self) -> None:
        # Maps a cursor that the client was given to the directory's number and the tree's own cursor. An
        # entry goes when it is used, or after `_CURSORS_MAX` newer ones.
        self._cursors: dict[int, tuple[int, Any]] = {}
        self._last = 0

    def keep(self, number: int, behind: Any) -> int:
        """Saves the tree's cursor `behind` in the directory `number`. Returns a cursor for the client."""
        self._last += 1
        self._cursors[self._last] = number, behind
        self._cursors.pop(self._last - _CURSORS_MAX, None)
        return self._last

    def take(self, number: int, cursor: int) -> Any:
        """Removes and returns the tree's cursor for a client's. Raises Conflict if it is not saved."""
        saved = self._cursors.pop(cursor, None)
        if saved is None or saved[0] != number:  # it has expired, or belongs to another directory
            raise errors.Conflict("the directory cursor is no longer valid: restart the listing")
        _, tree_cursor = saved
        return tree_cursor


class ClientCall:
    """One call. `entries` collects the inodes whose attributes go with the answer, each with the count of its
    changes when they were read.

    A rename or removal runs `precondition` whenever it has built its transaction, with no await in between.
    """

    def __init__(
        self,
        session: Session,
        cache: ClientCache,
        cursors: Cursors,
        watched: WatchedInodes,
        call: WireCall,
        precondition: LockCheck = NO_CHECK,
    ) -> None:
        self.session = session
        self.cache = cache
        self.cursors = cursors
        self.wire = call
        self.precondition = precondition
        self.member = session.member
        self.user = session.user
        self.export = session.grant.stored.export
        self.filesystem = session.member.filesystem
        self.coherence = session.member.coherence
        self.entries: list[tuple[Known, int, Attr]] = []
        self.used: list[Opened] = []
        # Maps the `id()` of each reference that this call has resolved to its inode.
        self._found: dict[int, Known] = {}
        self.watched = watched

    @property
    def targets(self) -> Sequence[Known | Opened]:
        """The inodes or open files that the call has named, in that order, as far as it has got."""
        references = (id(argument) for argument in self.wire.arguments)
        return [self._found[reference] for reference in references if reference in self._found] or self.used

    def wire_entries(self) -> list[Any]:
        return [self._wire_entry(known, attr) for known, _, attr in self.entries]

    def _wire_entry(self, known: Known, attr: Attr) -> tuple[Any, ...]:
        """Returns an entry of the answer: number, ticket, attributes without `ino`, and birth time.

        With ALL_ACLS a last field says whether the inode lacks ACLs, since the client's kernel asks for them.
        """
        shown = makers.shown(self.session, known.path.tree, self._within_acl(known, attr))
        entry = known.number, known.ticket, shown[1:], known.scope.tree.birth_time_ns(known.ino)
        if not self.session.has_all_acls:
            return entry
        has_default_acl = stat.S_ISDIR(attr.mode) and self._stored_acl(known, acl.DEFAULT)
        return *entry, not (has_default_acl or self._stored_acl(known, acl.ACCESS))

    def _stored_acl(self, known: Known, name: bytes) -> bytes:
        """Returns one of an inode's two ACLs, or nothing."""
        if known.path.tree not in (FILES, SNAPSHOTS):
            return b""
        tree = self.member.files if known.path.tree == FILES else self.member.snapshots
        return tree.xattr_of(known.ino, name)

    def carries(self, xattr: bytes) -> bool:
        """Whether this client reads and sets an extended attribute."""
        return self.export.carries(xattr, has_all_acls=self.session.has_all_acls)

    def _within_acl(self, known: Known, attr: Attr) -> Attr:
        """Returns the attributes for a client. One that is not shown ACLs copies a file with its mode alone,
        so that must not grant what the ACL withholds.
        """
        if self.session.has_all_acls or self.export.trust or not attr.mode & 0o77:
            return attr
        value = self._stored_acl(known, acl.ACCESS)
        return attr._replace(mode=acl.narrow_mode(acl.parse(value), attr.mode)) if value else attr

    def end(self) -> list[Opened]:
        """Returns the files that were released during the call and that no other call uses, to be closed."""
        unused = []
        for opened in self.used:
            opened.uses -= 1
            if opened.is_released and not opened.uses:
                unused.append(opened)
        return unused

    # --- inodes ---

    async def find(self, reference: Reference, *, changes: bool = False) -> Known:
        """Returns an inode of the call, and chooses the user for its tree."""
        known = await self.cache.find(reference)
        self._found[id(reference)] = known
        self.choose_user(known.path.tree)
        if changes and not known.path.is_writable:
            raise errors.ReadOnly("this path is exported read-only")
        return known

    def choose_user(self, tree: int) -> None:
        self.user = ExportUser.of_call(self.export, self.wire) if tree != SECRETS else self.session.user

    async def attr(self, known: Known) -> Attr:
        """Returns the attributes of an inode. Raises Stale if it has left the export, unless it is open."""
        try:
            attr = await known.scope.tree.getattr(known.ino)
        except errors.NotFound:
            if known.path.tree != KV or await known.scope.root(known.path) != known.ino:
                raise
            attr = self.member.kv.empty_attr(known.ino)
        if known.number not in self.session.open_counts and not known.is_inside():
            raise errors.Stale("this inode is no longer inside the export")
        return attr

    def check(self, known: Known, attr: Attr, access: int) -> Awaitable[None]:
        """Raises AccessDenied unless the user has this access. For secrets the policies decide."""
        binds_owner = (self.export.is_personal or not known.path.is_writable) and known.path.tree != SECRETS
        return self.user.check(known.scope.tree, attr, access, binds_owner=binds_owner)

    async def existing(self, known: Known) -> Attr:
        """Like `attr`, but an inode that is gone raises Stale, and the kernel looks its name up again."""
        try:
            return await self.attr(known)
        except errors.NotFound:
            if known.path.tree == SECRETS:
                raise
            raise errors.Stale("the inode no longer exists") from None

    async def directory(self, known: Known, access: int) -> Attr:
        """Returns the attributes of a directory, after checking that the user has `access` to it."""
        attr = await self.attr(known)
        if not stat.S_ISDIR(attr.mode):
            raise errors.NotADirectory("not a directory")
        await self.check(known, attr, access)
        return attr

    def add_to_answer(self, beside: Known, attr: Attr) -> Known:
        """Adds an inode to the answer that is below the same exported path as `beside`. A kernel has one
        inode for all hard links, so a file that was found below a writable path too stays writable.
        """
        if beside.path.tree == FILES and attr.nlink > 1 and not stat.S_ISDIR(attr.mode):
            linked = self.cache.known.get(attr.ino, beside)
            beside = linked if linked.path.is_writable > beside.path.is_writable else beside
        known = self.cache.keep(beside.path, attr.ino)
        self.entries.append((known, known.changes, attr))
        return known

    async def add_changed_to_answer(self, *inodes: Known) -> None:
        """Adds the present attributes of inodes that the call has changed, which saves the client a call."""
        for known in inodes:
            with suppress(errors.AspenError):
                self.add_to_answer(known, await self.attr(known))

    def add_files_to_answer(self, *files: Opened) -> Awaitable[None]:
        """Like `add_changed_to_answer`, for the open files outside secrets/."""
        inodes = [self.cache.known.get(file.number) for file in files if file.fh]
        return self.add_changed_to_answer(*filter(None, inodes))

    # --- open files ---

    def file(self, handle: int) -> Opened:
        """Returns an open file, which stays open until the call has ended."""
        opened = self.session.file(handle)
        opened.uses += 1
        self.used.append(opened)
        return opened

    def readable(self, handle: int) -> Opened:
        opened = self.file(handle)
        if opened.flags & os.O_ACCMODE not in (os.O_RDONLY, os.O_RDWR):
            raise errors.BadHandle("the file is not open for reading")
        return opened

    def writable(self, handle: int, end: int) -> Opened:
        """Returns an open file for a write up to the offset `end`, and marks it as changed."""
        opened = self.file(handle)
        if opened.flags & os.O_ACCMODE not in (os.O_WRONLY, os.O_RDWR):
            raise errors.BadHandle("the file is not open for writing")
        check_end(end)
        opened.is_changed = True
        return opened


def check_regular(attr: Attr) -> None:
    if stat.S_ISDIR(attr.mode):
        raise errors.IsADirectory("is a directory")
    if not stat.S_ISREG(attr.mode):
        raise errors.InvalidArgument("not a regular file")


def check_end(end: int) -> None:
    if end > FILE_BYTES_MAX:
        raise errors.TooLarge(f"the file is too large: the limit is {FILE_BYTES_MAX} bytes")
