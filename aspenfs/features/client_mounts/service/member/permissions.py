"""The checks of modes and owners that a kernel makes for a member's own mount, made for a client's calls.

A call is that of its export's user, who has no supplementary group, unless the export trusts the user that
the call names. Below a writable path the owner of an inode passes every check of its mode, since it may
change the mode anyway. With `by_login` the user is the person's account, with its groups. Such a client's
kernel lacks those groups and checks nothing, so these checks are the only ones, and bind owners too.
The same holds in a share.

If the export trusts users, opens, opendirs and changes carry the uid and groups of their process. Lookups
carry none: the kernel shares names between users, and drops one with the mounts below it if a lookup is
refused. Nor do the later pages of a listing, watches and reopened files. These pass if they would for any
user that the client may name.
"""

import os
import stat
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import TRUST_NONE, TRUST_ROOT, Export
from aspenfs.features.client_mounts.core.protocol import CallUser, WireCall
from aspenfs.host.local_user import GROUP, USER, LocalUser
from aspenfs.vfs import acl
from aspenfs.vfs.permissions import SET_IDS, access_acl, check_setattr
from aspenfs.vfs.permissions import access_of as access_of
from aspenfs.vfs.tree import Attr, SetAttr, Tree

READ = os.R_OK
WRITE = os.W_OK
SEARCH = os.X_OK
# A client makes these calls for all its users, or for a descriptor whose opener was checked.
_IMPERSONAL: Final = frozenset({"lookup", "lookup_all", "listing", "reopen", "watch"})


class ExportUser(NamedTuple):
    """The `Caller` of a client's call. The pid 0 keeps the trees from reading this member's /proc.

    With `is_anybody` it has the access of each user but root. `maker` is the record of `makers.py`, and
    `clears` is for `set_ids_cleared_by`.
    """

    uid: int
    gid: int
    pid: int = 0
    umask: int = 0
    groups: tuple[int, ...] = ()
    may_chown: bool = False
    is_anybody: bool = False
    maker: bytes = b""
    is_trusted: bool = False
    clears: int = 0
    remover: tuple[int, bool, bool] | None = None  # the client reports this for the trash

    @classmethod
    def of_export(cls, export: Export) -> ExportUser:
        return cls(export.uid, export.gid, groups=export.groups, is_trusted=export.by_login)

    @classmethod
    def of_call(cls, export: Export, call: WireCall) -> ExportUser:
        """Returns as whom a call acts outside secrets/, for a client that names its users."""
        if export.trust == TRUST_NONE:
            return cls.of_export(export)
        default = cls(export.uid, export.gid, is_trusted=True)
        if not (call.user or call.name in _IMPERSONAL):
            return default
        uid, gid, groups, _ = call.user or CallUser(0, 0, ())
        if export.trust == TRUST_ROOT:
            return default._replace(uid=uid, gid=gid, groups=groups, may_chown=not uid)
        if uid == 0:
            return default._replace(is_anybody=call.user is None)
        return default._replace(uid=uid, gid=gid or export.gid, groups=tuple(filter(None, groups)))

    def owns(self, attr: Attr) -> bool:
        return self.uid in (0, attr.uid)

    async def check(self, tree: Tree, attr: Attr, wanted: int, *, binds_owner: bool = False) -> None:
        """Raises AccessDenied unless the mode or the ACL of an inode grants all `wanted` bits (acl(5))."""
        entries: acl.Acl = []
        if not self.owns(attr):
            entries = await access_acl(tree, attr.ino)
        elif not binds_owner or (attr.uid == self.uid and attr.mode >> 6 & wanted == wanted):
            return
        users = [LocalUser.of(self.uid, self.gid, *self.groups)]
        if self.is_anybody:
            if attr.uid and not binds_owner:
                return
            # The caller is unknown, so it passes if any user but root would.
            user_entries = (entry for entry in entries if entry.tag == USER and entry.id)
            named = [entry.id for entry in user_entries if entry.permissions & wanted == wanted]
            groups = filter(None, (attr.gid, *(id_ for tag, _, id_ in entries if tag == GROUP)))
            users += [LocalUser.of(-1, -1, *groups), LocalUser.of(-1, -1)]
            users += [LocalUser.of(uid, -1) for uid in (attr.uid, *named[:1]) if uid]
        if not any(user.may(wanted, attr.mode, attr.uid, attr.gid, entries) for user in users):
            raise errors.AccessDenied("permission denied for the export's user")

    def refused_set_ids(self, mode: int) -> int:
        """Returns the set-ID bits that this user may not give to a file with these permissions.

        Set-group-ID gives no privilege unless the group may execute the file.
        """
        return stat.S_ISUID if self.is_trusted and not mode & stat.S_IXGRP else SET_IDS

    def check_removal(self, directory: Attr, child: Attr) -> None:
        """Raises NotPermitted if the sticky bit of a directory protects an entry."""
        if not LocalUser.of(self.uid, self.gid).passes_sticky_bit(directory.mode, directory.uid, child.uid):
            raise errors.NotPermitted("cannot remove another user's entry from a sticky directory")

    async def check_setattr(self, tree: Tree, attr: Attr, wanted: SetAttr, now_ns: int) -> SetAttr:
        """Returns the change that this user may make, except for its size. Only a trusted root changes an
        owner, and nobody makes a program set-user-ID or set-group-ID. A change of its mode, owner or size
        clears those bits: a mode that kept them could be applied after a write has cleared them.
        """
        changes_owner = wanted.uid not in (None, attr.uid)
        if not self.may_chown and (
            changes_owner or wanted.gid not in (None, attr.gid, self.gid, *self.groups)
        ):
            raise errors.NotPermitted("a client cannot change owners")
        if wanted.mode is not None:
            if stat.S_ISLNK(attr.mode):
                raise errors.NotSupported("cannot change the mode of a symbolic link")
            if wanted.mode & ~attr.mode and not stat.S_ISDIR(attr.mode):
                harmless = attr.mode & SET_IDS & ~self.refused_set_ids(attr.mode)  # `chmod +x` clears it
                check_mode(wanted.mode & ~harmless & self.refused_set_ids(wanted.mode))
        if not stat.S_ISDIR(attr.mode) and (
            changes_owner or {wanted.mode, wanted.gid, wanted.size} != {None}
        ):
            mode = stat.S_IMODE(attr.mode) if wanted.mode is None else wanted.mode
            if refused := mode & self.refused_set_ids(mode):
                wanted = wanted._replace(mode=mode & ~refused)
        wanted = check_setattr(attr, wanted._replace(ctime_ns=None), self, now_ns)
        if wanted.size is None:  # others than the owner may touch what they may write
            await self.check(tree, attr, WRITE)
        return wanted


def check_mode(mode: int) -> None:
    if mode & SET_IDS:
        raise errors.NotPermitted("a client cannot make a program set-user-ID or set-group-ID")
