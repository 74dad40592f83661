"""The member's record of the inodes that one connection's client may have cached, and their tickets.

A *ticket* proves that a member has found an inode below an exported path: it is the path's id, a MAC, and
the inode's description (`scopes.py`). Any member can verify it. Within a connection the inode's number is
enough, because this record has only inodes that the client was given.

With `--trust login`, a ticket also proves that the person could search the directories on the way. So one
half of its MAC covers the account, and the other half its groups too.
"""

import hmac
import stat
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS, SNAPSHOTS, ExportPath
from aspenfs.features.client_mounts.core.protocol import (
    DESCRIPTION_AT,
    ID_BYTES,
    PATH_ID_BYTES,
    SESSION_S,
    TREE_SHIFT,
    Notice,
    Reference,
)
from aspenfs.features.client_mounts.service.member import receipts
from aspenfs.features.client_mounts.service.member.kept_files import Unlinked
from aspenfs.features.client_mounts.service.member.permissions import SEARCH
from aspenfs.features.client_mounts.service.member.session import Session
from aspenfs.limits import MIB
from aspenfs.vfs.scopes import Scope
from aspenfs.vfs.tree import Invalidation, Tree

# A connection records this many inodes besides the open ones. Beyond that, the oldest one is unbound.
INODES_MAX: Final = 16_384
REMOVED_BYTES_MAX: Final = 32 * MIB  # the removed keys among those inodes may take this much memory
_MAC_BYTES: Final = DESCRIPTION_AT - PATH_ID_BYTES
_GROUPS_AT: Final = PATH_ID_BYTES + _MAC_BYTES // 2  # the half of a person's MAC that covers the groups


@dataclass(slots=True)
class Known:
    """An inode that the client was given. `changes` counts its invalidations. `has_left` marks a key that was
    moved out of `path`, which its inode no longer shows once it is removed there.
    """

    scope: Scope
    ino: int
    number: int
    path: ExportPath
    ticket: bytes
    changes: int = 0
    has_left: bool = False
    is_kept: bool = False  # it is an unlinked key, whose ticket leads to a copy (`kept_files.py`)
    given_s: float = field(default_factory=time.monotonic)

    def is_inside(self) -> bool:
        return not self.has_left and self.scope.contains(self.path, self.ino)


class ClientCache:
    """The `Front` of one connection. `notify` sends a notice."""

    def __init__(self, session: Session, notify: Callable[[tuple[Any, ...]], None]) -> None:
        self._session = session
        self.notify = notify
        self._filesystem = session.member.filesystem
        # Maps a number to its inode, the oldest first. An entry comes when the client is given the inode or
        # shows its ticket. It goes with the notice UNBOUND, or with the connection.
        self.known: dict[int, Known] = {}
        self._unwanted: set[int] = set()  # the client has forgotten them, and not yet reported their close
        # Maps each tree that sends invalidations to the high bits of its inodes' numbers.
        self._bases = {session.scopes[tree].tree: tree << TREE_SHIFT for tree in (FILES, KV, SNAPSHOTS)}
        # Maps each inode that was invalidated since the last answer to whether its data was. Only an
        # answer fills the client's cache, so it needs no second notice before that.
        self._invalidated: dict[int, bool] = {}
        # Maps the number of a known key to its size, from its removal until it leaves `known`. The oldest is
        # first.
        self._removed: dict[int, int] = {}
        self._removed_bytes = 0
        self.permission_notices = 0  # this many notices PERMISSIONS were sent
        for opened in session.handles.values():
            if opened.path.tree == KV:
                self.weigh(self.keep(opened.path, opened.ino).number)

    # --- tickets ---

    def _ticket(self, path: ExportPath, description: bytes) -> bytes:
        if not description:
            return b""
        stored = self._session.grant.stored
        export = stored.export
        mac = hmac.digest(stored.key, path.path + b"\0" + description, "sha256")
        if export.by_login:
            groups = () if path.tree == SECRETS else (export.gid, *export.groups)  # there policies decide
            of_account = hmac.digest(mac, b"%d" % export.uid, "sha256")
            of_groups = hmac.digest(of_account, repr(groups).encode(), "sha256")
            mac = of_account[: _MAC_BYTES // 2] + of_groups
        return path.id + mac[:_MAC_BYTES] + description

    def _is_of_former_groups(self, path: ExportPath, ticket: bytes) -> bool:
        """Whether a ticket is this person's, from before a change of their groups. Raises Stale unless it is
        either that or valid.
        """
        valid = self._ticket(path, ticket[DESCRIPTION_AT:])
        if valid and hmac.compare_digest(ticket, valid):
            return False
        is_person = self._session.grant.stored.export.by_login
        if is_person and valid and hmac.compare_digest(ticket[:_GROUPS_AT], valid[:_GROUPS_AT]):
            return True
        raise errors.Stale("this ticket does not belong to this export")

    async def _check_way_to(self, path: ExportPath, ino: int) -> None:
        """Raises AccessDenied unless the person may search all directories from `path` down to a directory.

        So a working directory outlasts a change of groups. A file records no parent, and raises Stale, at
        which the kernel walks its path again.
        """
        scope = self._session.scopes[path.tree]
        tree = scope.tree
        if not stat.S_ISDIR((await tree.getattr(ino)).mode):
            raise errors.Stale("the groups have changed since this ticket was given")
        top = await scope.root(path)
        while ino != top:
            if (parent := tree.parent_of(ino)) == ino:
                raise errors.Stale("this directory is no longer inside the export")
            ino = parent
            await self._session.user.check(tree, await tree.getattr(ino), SEARCH, binds_owner=True)

    def keep(self, path: ExportPath, ino: int) -> Known:
        """Records an inode that was found below `path`, for an answer. From now on it gets notices."""
        scope = self._session.scopes[path.tree]
        number = path.tree << TREE_SHIFT | ino
        known = self.known.pop(number, None)
        self._unwanted.discard(number)
        if known is None or known.path != path:
            has_left = path.tree == KV and not scope.contains(path, ino)  # it is open
            ticket = b"" if has_left else self._ticket(path, scope.describe(ino))
            known = Known(scope, ino, number, path, ticket, has_left=has_left)
            if path.tree != SECRETS:
                self._filesystem.fronts.hold(self, scope.tree, ino)
        self.known[number] = known
        while len(self.known) > INODES_MAX + len(self._session.open_counts):
            oldest = next(iter(self.known))
            if oldest in self._session.open_counts:
                self.known[oldest] = self.known.pop(oldest)
            else:
                self._unbind(oldest)
        return known

    async def find(self, reference: Reference) -> Known:
        """Returns the inode of a call. Raises Stale unless it was given to a client of this export."""
        number, ticket = reference
        names_path = len(ticket) == PATH_ID_BYTES  # such a ticket stands for whatever has an exported path
        if number in self.known and names_path and not await self._is_top(number, ticket):
            number = 0
        if number in self.known:
            return self.known[number]
        # `present` differs from `path` if that was absorbed by an exported directory above it.
        path, present = self._session.paths.get(ticket[:PATH_ID_BYTES], (None, None))
        description = ticket[DESCRIPTION_AT:]
        # For an absorbed path of kv/ its client would have two inodes, which take the number from each other.
        is_root = names_path and path and (path == present or path.tree == FILES)
        if path is None:
            raise errors.Stale("this ticket does not belong to this export")
        is_of_former_groups = not is_root and self._is_of_former_groups(path, ticket)
        await self._session.member.coherence.barrier()  # another member may have given it a moment ago
        scope = self._session.scopes[path.tree]
        ino = await scope.root(path) if is_root else scope.resolve(description)
        if is_of_former_groups:
            await self._check_way_to(present or path, ino)
        known = self.keep(present or path, ino)
        self.notify((Notice.BOUND, known.number, ticket))
        if path.tree == KV:
            self.weigh(known.number)
        return known

    async def _is_top(self, number: int, path_id: bytes) -> bool:
        """Whether an exported path still leads to a known inode."""
        known = self.known[number]
        with suppress(errors.NotFound):
            is_whole = not known.path.names
            return known.path.id == path_id and (is_whole or await known.scope.root(known.path) == known.ino)
        return False

    def forget(self, numbers: Iterable[int]) -> None:
        """Drops the inodes that the client has forgotten, once they are closed.

        It gets a notice for each, since an answer on its way may give it one again.
        """
        self._unwanted.update(number for number in numbers if number in self.known)
        self.drop_unwanted()

    def drop_unwanted(self) -> None:
        closed = [number for number in self._unwanted if number not in self._session.open_counts]
        for number in closed:
            self._unbind(number)

    def _unbind(self, number: int) -> None:
        self._drop(number)
        self.notify((Notice.UNBOUND, number))

    def _drop(self, number: int) -> None:
        known = self.known.pop(number)
        self._unwanted.discard(number)
        self._invalidated.pop(number, None)
        self._removed_bytes -= self._removed.pop(number, 0)
        if known.path.tree != SECRETS:
            self._filesystem.fronts.release(self, known.scope.tree, known.ino)
        self.drop_if_unused(known.path, known.ino)

    def drop_if_unused(self, path: ExportPath, ino: int) -> None:
        """Lets the tree forget an inode that a lookup has made, unless something uses it."""
        tree = self._session.scopes[path.tree].tree
        inodes = self._filesystem.inodes
        if path.tree != SECRETS:
            inodes.drop_if_unused(inodes.inode_of(tree, ino))
            return
        number = path.tree << TREE_SHIFT | ino
        if number not in self.known and number not in self._session.open_counts:
            tree.forgotten(ino)

    def close(self) -> None:
        for number in list(self.known):
            self._drop(number)

    # --- removed keys, whose content is in memory ---

    def weigh(self, number: int) -> None:
        """Records the size of a known inode of kv/ if it is removed. Call it after each change."""
        size = self._session.member.kv.removed_bytes(self.known[number].ino) if number in self.known else 0
        if size or number in self._removed:
            self._removed_bytes += size - self._removed.get(number, 0)
            self._removed[number] = size

    def trim_removed(self) -> bool:
        """Drops the oldest removed keys beyond their bound. Returns False if the open ones exceed it."""
        if self._removed_bytes > REMOVED_BYTES_MAX:
            for number in list(self._removed):
                if number not in self._session.open_counts and self._removed_bytes > REMOVED_BYTES_MAX // 2:
                    self._unbind(number)
        return self._removed_bytes <= REMOVED_BYTES_MAX

    @property
    def must_keep_unnamed(self) -> bool:
        session = self._session
        if session.slots is None or session.kept is None:
            return False
        return not session.kept.is_current(session.unnamed_files(), self._unlinked_keys())

    def _unlinked_keys(self) -> Unlinked:
        keys = self._session.unlinked_keys().items()
        return {
            number: key for number, key in keys if number in self.known and not self.known[number].has_left
        }

    async def keep_unnamed(self, *, files: bool = True, keys: bool = True) -> None:
        """Stores the rows by which the open files and keys without a name outlast this member."""

        def give_ticket(number: int, row: bytes) -> None:
            if (known := self.known.get(number)) is not None and not known.is_kept:
                known.ticket = self._ticket(known.path, kv.describe_parked(row))
                known.is_kept = True
                self.notify((Notice.TICKET, number, known.ticket))

        session = self._session
        kv = self._session.member.kv
        if session.slots is not None and session.kept is not None:
            if files and session.kept.held != session.unnamed_files():
                await session.kept.hold(session.unnamed_files)
            if keys:
                await session.kept.copy(self._unlinked_keys, give_ticket)

    async def park_removed(self) -> None:
        """Gives the open keys that are removed tickets for the client's next member. Call it after the last
        call.
        """
        if self._session.slots is not None:
            with suppress(errors.AspenError):  # its client then gets ESTALE
                await self.keep_unnamed()
            return
        member = self._session.member
        opened = filter(None, map(self.known.get, self._session.open_counts))
        for known in [inode for inode in opened if inode.path.tree == KV and not inode.has_left]:
            row = receipts.PREFIX + member.secrets.core.entropy.random_bytes(ID_BYTES)
            with suppress(errors.AspenError):  # its client then gets ESTALE
                if description := await member.kv.park(known.ino, row, int(SESSION_S * 1000)):
                    self.notify((Notice.TICKET, known.number, self._ticket(known.path, description)))

    # --- notices ---

    def secret_moved(self, ino: int) -> None:
        """Gives the inode of a renamed secret the ticket of its new path."""
        if (known := self.known.get(SECRETS << TREE_SHIFT | ino)) is not None and known.is_inside():
            known.ticket = self._ticket(known.path, known.scope.describe(ino))
            self.notify((Notice.TICKET, known.number, known.ticket))

    def answered(self) -> None:
        """Records that the client has been sent an answer, or is about to get one."""
        self._invalidated.clear()

    def changed(self, known: Known, data: bool, *, permissions: bool = False) -> None:
        """Sends the notice INODE, unless the client has had an equal one since its last answer."""
        known.changes += 1
        told_data = self._invalidated.get(known.number)
        if told_data is None or (data and not told_data):
            self._invalidated[known.number] = data
            optional_field = (True,) if permissions else ()
            self.notify((Notice.INODE, known.number, data, *optional_field))

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        ino, data, parent, name, child, permissions, _ = invalidation
        base = self._bases[tree]
        if ino is not None:
            self.changed(self.known[base | ino], data, permissions=permissions)
            if permissions:
                self._permissions_changed(base | ino)
            if base == KV << TREE_SHIFT:
                self.weigh(base | ino)
        elif parent is not None:
            directory = self.known[base | parent]
            may_be_cached = child is None or base | child in self.known  # a client caches no absent name
            # The client must not learn the names in a directory that has left the export.
            if may_be_cached and self._is_inside(directory, invalidation):
                self.notify((Notice.NAME, directory.number, name))
            self.changed(directory, True)

    def _is_inside(self, directory: Known, change: Invalidation) -> bool:
        files = self._session.member.files
        if directory.scope is files:
            return files.contains_at(change, directory.path, directory.ino)
        return directory.is_inside()

    def invalidate_all(self) -> None:
        self.notify((Notice.EVERYTHING,))
        self._permissions_changed(0)

    def _permissions_changed(self, number: int) -> None:
        self.permission_notices += 1
        self.notify((Notice.PERMISSIONS, number, self.permission_notices))

    def is_removed(self, known: Known) -> bool:
        member = self._session.member
        scope = member.files if known.path.tree == FILES else member.kv
        return known.scope is scope and scope.is_removed(known.ino)

    def inode_changed(self, tree: Tree, ino: int) -> None:
        known = self.known[self._bases[tree] | ino]
        if self.is_removed(known):
            self.notify((Notice.REMOVED, known.number))
        if known.path.tree != KV:  # only its inodes change their description
            return
        self.weigh(known.number)
        if known.is_kept:
            return
        is_inside = known.scope.contains(known.path, ino)
        ticket = self._ticket(known.path, known.scope.describe(ino) if is_inside else b"")
        known.has_left = not is_inside or (known.has_left and not ticket)
        if ticket != known.ticket:
            known.ticket = ticket
            self.notify((Notice.TICKET, known.number, ticket))
