"""The checks of modes and owners that a kernel makes for a member's own mount, made for a client's calls.

All calls of a client are those of its export's user, who has no supplementary group. Below a writable path
the owner of an inode passes every check of its mode, since it may change the mode anyway.
"""

import os
import stat
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.vfs import acl
from aspenfs.vfs.permissions import SET_IDS, check_setattr
from aspenfs.vfs.tree import Attr, SetAttr, Tree

READ, WRITE, SEARCH = os.R_OK, os.W_OK, os.X_OK
_OPEN_ACCESS: Final = {os.O_RDONLY: READ, os.O_WRONLY: WRITE, os.O_RDWR: READ | WRITE}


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
        if self.owns(attr):
            granted = attr.mode >> 6 if binds_owner and self.uid else wanted
        else:
            granted = attr.mode >> 3 if attr.gid == self.gid else attr.mode
            with suppress(errors.NoAttribute, errors.NotSupported, errors.Stale):
                entries = acl.parse(await tree.getxattr(attr.ino, acl.ACCESS))
                granted = self._granted(entries, attr, wanted)
        if granted & wanted != wanted:
            raise errors.AccessDenied("the user of this export lacks the permission")

    def _granted(self, entries: acl.Acl, attr: Attr, wanted: int) -> int:
        mask = attr.mode >> 3
        for entry in entries:
            if (entry.tag, entry.id) == (acl.USER, self.uid):
                return entry.permissions & mask
        groups = [
            entry.permissions & mask
            for entry in entries
            if (entry.tag, entry.id) == (acl.GROUP, self.gid)
            or (entry.tag, attr.gid) == (acl.GROUP_OBJ, self.gid)
        ]
        if groups:
            return wanted if any(bits & wanted == wanted for bits in groups) else 0
        return attr.mode

    def check_removal(self, directory: Attr, child: Attr) -> None:
        """Raises NotPermitted if the sticky bit of a directory protects an entry."""
        if directory.mode & stat.S_ISVTX and not (self.owns(directory) or self.owns(child)):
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


def access_of(flags: int) -> int:
    """Returns the permission bits that open(2) needs for these flags."""
    return _OPEN_ACCESS.get(flags & os.O_ACCMODE, READ | WRITE) | (WRITE if flags & os.O_TRUNC else 0)
