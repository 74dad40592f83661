"""The checks of modes and owners that a kernel makes for a member's own mount, made for a client's calls.

All calls of a client are those of its export's user, who has no supplementary group. Below a writable path
the owner of an inode passes every check of its mode, since it may change the mode anyway.
"""

import os
import stat
from contextlib import suppress
from typing import NamedTuple

from aspenfs import errors
from aspenfs.host.local_user import LocalUser
from aspenfs.vfs import acl
from aspenfs.vfs.permissions import SET_IDS, check_setattr
from aspenfs.vfs.permissions import access_of as access_of
from aspenfs.vfs.tree import Attr, SetAttr, Tree

READ, WRITE, SEARCH = os.R_OK, os.W_OK, os.X_OK


class ExportUser(NamedTuple):
    """The `Caller` of all calls of a client. The pid 0 keeps the trees from reading this member's /proc."""

    uid: int
    gid: int
    pid: int = 0
    umask: int = 0

    def owns(self, attr: Attr) -> bool:
        return self.uid in (0, attr.uid)

    async def check(self, tree: Tree, attr: Attr, wanted: int, *, binds_owner: bool = False) -> None:
        """Raises AccessDenied unless the mode or the ACL of an inode grants all `wanted` bits (acl(5))."""
        entries: acl.Acl = []
        if not self.owns(attr):
            with suppress(errors.NoAttribute, errors.NotSupported, errors.Stale):
                entries = acl.parse(await tree.getxattr(attr.ino, acl.ACCESS))
        elif not binds_owner:
            return
        if not LocalUser.of(self.uid, self.gid).may(wanted, attr.mode, attr.uid, attr.gid, entries):
            raise errors.AccessDenied("the user of this export lacks the permission")

    def check_removal(self, directory: Attr, child: Attr) -> None:
        """Raises NotPermitted if the sticky bit of a directory protects an entry."""
        if not LocalUser.of(self.uid, self.gid).passes_sticky_bit(directory.mode, directory.uid, child.uid):
            raise errors.NotPermitted("the directory is sticky")

    async def check_setattr(self, tree: Tree, attr: Attr, wanted: SetAttr, now_ns: int) -> SetAttr:
        """Returns the change that this user may make, except for its size. A client never changes an owner,
        and never makes a program set-user-ID or set-group-ID. A change of its mode, group or size clears
        those bits: a mode that kept them could be applied after a write has cleared them.
        """
        if wanted.uid not in (None, attr.uid) or wanted.gid not in (None, attr.gid, self.gid):
            raise errors.NotPermitted("a client cannot change owners")
        if wanted.mode is not None:
            if stat.S_ISLNK(attr.mode):
                raise errors.NotSupported("a symbolic link has no mode")
            if wanted.mode & ~attr.mode and not stat.S_ISDIR(attr.mode):
                check_mode(wanted.mode)
        if not stat.S_ISDIR(attr.mode) and (wanted.mode, wanted.gid, wanted.size) != (None, None, None):
            mode = stat.S_IMODE(attr.mode) if wanted.mode is None else wanted.mode
            if mode & SET_IDS:
                wanted = wanted._replace(mode=mode & ~SET_IDS)
        wanted = check_setattr(attr, wanted._replace(ctime_ns=None), self, now_ns)
        if wanted.size is None:  # others than the owner may touch what they may write
            await self.check(tree, attr, WRITE)
        return wanted


def check_mode(mode: int) -> None:
    if mode & SET_IDS:
        raise errors.NotPermitted("a client cannot make a file set-user-ID or set-group-ID")
