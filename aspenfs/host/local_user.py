"""A user of this host as the kernel names one, and what the mode bits of a file let that user do."""

import stat
from typing import Final, NamedTuple

_WRITE: Final = 2
_SEARCH: Final = 1


class LocalUser(NamedTuple):
    """The ids that a process had when it connected to a socket. `groups` includes `gid`."""

    uid: int
    gid: int
    groups: frozenset[int]

    def may(self, wanted: int, mode: int, uid: int, gid: int) -> bool:
        """Whether a file without an ACL grants all of `wanted`, a sum of os.R_OK, os.W_OK and os.X_OK.

        This is generic_permission of Linux. Users other than root count as having no capabilities.
        """
        bits = mode >> 6 if self.uid == uid else mode >> 3 if gid in self.groups else mode
        return not self.uid or bits & wanted == wanted


class Ownership(NamedTuple):
    mode: int
    uid: int
    gid: int


class MountView(NamedTuple):
    """The options of a mount that change what its users may do: `ro`, `uid=`, `gid=` and `umask=`."""

    read_only: bool = False
    uid: int | None = None
    gid: int | None = None
    umask: int = 0

    def allows(self, user: LocalUser, wanted: int, stored: Ownership) -> bool:
        """Whether the kernel would grant `wanted` on a file of this mount."""
        return not (self.read_only and wanted & _WRITE) and user.may(wanted, *self._shown(stored))

    def allows_removal(self, user: LocalUser, directory: Ownership, file: Ownership) -> bool:
        """Whether the kernel would let the user unlink `file`, by the rules of may_delete in Linux."""
        owners = 0, self._shown(directory).uid, self._shown(file).uid
        is_kept = directory.mode & stat.S_ISVTX and user.uid not in owners
        return not is_kept and self.allows(user, _WRITE | _SEARCH, directory)

    def _shown(self, stored: Ownership) -> Ownership:
        return Ownership(
            stored.mode & ~self.umask,
            stored.uid if self.uid is None else self.uid,
            stored.gid if self.gid is None else self.gid,
        )
