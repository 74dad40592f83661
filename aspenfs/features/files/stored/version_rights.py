"""Decides who may open a former version of a file, so that the history widens no right.

Root and the version's owner may. Another user must have been able to read and write it then. That user must
also be able to read the file now under the same name, or have removed or replaced it personally. So Bob can
take back what he has done to a shared file. But he cannot read the password that Ann has removed from her
file of mode 644, nor a file that she has closed, moved, replaced or deleted since: no row tells a deletion
from a move by copying.

There is one exception, for files that nobody may write, such as git's objects: their remover may read what he
could read when he removed it.
"""

import os
import stat
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.host.local_user import LocalUser, MountView, Ownership
from aspenfs.state_machine.history.as_of import AsOf
from aspenfs.state_machine.history.snapshots import LAST_RIGHTS, kept_span
from aspenfs.state_machine.types import RowLookup
from aspenfs.vfs import acl
from aspenfs.vfs.permissions import groups_of
from aspenfs.vfs.tree import Caller

_WRITE_BITS: Final = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


class Name(NamedTuple):
    parent: int
    name: bytes


class _Rights(NamedTuple):
    """An inode's row, and its access ACL as stored, or nothing."""

    row: bytes
    acl: bytes

    @property
    def inode(self) -> layout.Inode:
        return layout.unpack_inode(self.row)


class _User(NamedTuple):
    ids: LocalUser
    view: MountView

    def shown(self, rights: _Rights) -> Ownership:
        inode = rights.inode
        return self.view.shown(Ownership(inode.mode, inode.uid, inode.gid))

    def may(self, wanted: int, rights: _Rights | None) -> bool:
        if rights is None:
            return False
        return self.ids.may(wanted, *self.shown(rights), acl.parse(rights.acl) if rights.acl else ())


def _rights_in(rows: RowLookup, ino: int) -> _Rights | None:
    row = rows.get(layout.inode_key(ino))
    if row is None:
        return None
    acl_row = rows.get(layout.xattr_key(ino, acl.ACCESS))
    return _Rights(row.value, acl_row.value if acl_row else b"")


class VersionRights:
    """The rights on the versions of one moment. `view` applies to the callers of this member's own mount."""

    def __init__(self, then: AsOf, view: MountView) -> None:
        self._then = then
        self._now = then.live
        self._view = view

    def check(self, caller: Caller, ino: int, name: Name | None) -> None:
        """Raises AccessDenied unless `caller` may open the version that was looked up by `name`.

        If the decision needs a name and there is none, it raises Stale, and the kernel looks it up again.
        """
        user = self._user(caller)
        version = _rights_in(self._then, ino)
        assert version is not None
        if caller.uid in (0, user.shown(version).uid):
            return
        last = self._last_rights(ino)
        removal = None if last is None else layout.unpack_removal(last.row)
        is_remover = removal is not None and removal.uid == caller.uid
        is_removed_version = removal == layout.Removal(caller.uid, version.inode.ctime)
        is_read_only = not version.inode.mode & _WRITE_BITS
        needed = os.R_OK if is_removed_version and is_read_only else os.R_OK | os.W_OK
        if not user.may(needed, version):
            raise errors.AccessDenied(
                "reading an earlier version requires read and write permission on that version"
            )
        if name is None:
            raise errors.Stale("cannot determine the file name of this version")
        is_readable = (
            user.may(os.R_OK, last)
            and (is_remover or self._child(name) == ino)
            and self._may_read_successor(user, name)
            and self._may_reach(user, name.parent, has_come_by_it=version.inode.nlink == 1)
        )
        if not is_readable:
            raise errors.AccessDenied(
                "reading an earlier version requires read permission on the current file"
            )

    def _user(self, caller: Caller) -> _User:
        groups_at_client = getattr(caller, "groups", None)  # the kernel's callers have no such field
        if groups_at_client is not None:
            return _User(LocalUser.of(caller.uid, caller.gid, *groups_at_client), MountView())
        return _User(LocalUser.of(caller.uid, caller.gid, *groups_of(caller.pid)), self._view)

    def _last_rights(self, ino: int) -> _Rights | None:
        """Returns the rights of an inode now, or at its deletion. None if they are not recorded."""
        if (rights := _rights_in(self._now, ino)) is not None:
            return rights
        for _, row in self._now.range(*kept_span(LAST_RIGHTS + ino.to_bytes(8, "big")), limit=1):
            return _Rights(*msgpack.unpackb(row.value))
        return None

    def _child(self, name: Name) -> int:
        row = self._now.get(layout.dirent_key(*name))
        return 0 if row is None else int(layout.DIRENT.unpack(row.value)[0])

    def _may_read_successor(self, user: _User, name: Name) -> bool:
        """Whether the user may read what has the name now. After a save by rename, that is "the file"."""
        successor = _rights_in(self._now, self._child(name))
        return successor is None or not stat.S_ISREG(successor.inode.mode) or user.may(os.R_OK, successor)

    def _may_reach(self, user: _User, directory: int, *, has_come_by_it: bool) -> bool:
        """Whether the user may search a directory and those above it, now or at their deletion.

        One that was above the version and closed then too does not count: since the user has come this far,
        it lies above the root of the mount or export. That holds only if the user `has_come_by_it`: the name
        of a version with hard links is the last one that anybody has looked up.
        """
        above_then = set[int]()
        ino = directory
        while ino not in above_then and (rights := _rights_in(self._then, ino)) is not None:
            above_then.add(ino)
            ino = rights.inode.parent  # the root is its own
        passed = set[int]()
        ino = directory
        while ino not in passed:
            passed.add(ino)
            if (rights := self._last_rights(ino)) is None:
                return False
            was_closed = ino in above_then and not user.may(os.X_OK, _rights_in(self._then, ino))
            is_above_mount = was_closed and has_come_by_it
            if not is_above_mount and not user.may(os.X_OK, rights):
                return False
            ino = rights.inode.parent
        return True
