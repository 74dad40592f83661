"""Looks up the users of this host, with their groups.

The C library answers, unless ASPEN_ACCOUNTS_DIR names a directory with the files `passwd` and `group`. That
is the host's /etc in a container, whose own accounts are those of its image. Binding the two files would not
do, because useradd(8) replaces them by a rename.

The functions with the names of `pwd`, `grp` and `os` behave like those, and raise KeyError as they do.
"""

import grp
import os
import pwd
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.host.local_user import LocalUser

DIRECTORY_VARIABLE: Final = "ASPEN_ACCOUNTS_DIR"


class _AccountFile[Entry: (pwd.struct_passwd, grp.struct_group)]:
    """Follows a file in the format of passwd(5) or group(5). Threads may share it."""

    def __init__(self, name: str, parse: Callable[[list[str]], Entry]) -> None:
        self._name = name
        self._parse: Callable[[list[str]], Entry] = parse
        # Caches the file: the version that was read (path, inode, ctime, size), and its entries.
        self._cached: tuple[object, dict[str | int, Entry]] = None, {}

    def index(self) -> dict[str | int, Entry]:
        """Returns the entries by name and by number. Raises InvalidArgument if the file was never readable.

        While it is missing or empty, the last entries stay: a user without a name would escape the rules
        that disable that name.
        """
        path = os.path.join(directory(), self._name)
        cause = "the file has no entries"
        try:
            status = os.stat(path)
            version = path, status.st_ino, status.st_ctime_ns, status.st_size
            if version != self._cached[0] and (entries := self._read(path)):
                self._cached = version, entries
        except OSError as error:
            cause = str(error.strerror)
        if not self._cached[1]:
            raise errors.InvalidArgument(
                f"{DIRECTORY_VARIABLE}: {path}: {cause}; give the container the host's /etc there "
                f"(-v /etc:{directory()}:ro), or unset the variable"
            )
        return self._cached[1]

    def _read(self, path: str) -> dict[str | int, Entry]:
        entries: dict[str | int, Entry] = {}
        with open(path, "rb") as file:
            for line in map(bytes.strip, file):
                if not line.startswith((b"#", b"+", b"-")):  # a comment, or a reference to NIS
                    with suppress(ValueError):  # the C library skips a malformed line too
                        entry = self._parse(os.fsdecode(line).split(":"))
                        entries.setdefault(entry[0], entry)  # by name
                        entries.setdefault(entry[2], entry)  # by uid or gid
        return entries


def _parse_user(fields: list[str]) -> pwd.struct_passwd:
    name, _, uid, gid, comment, home, shell = [*fields, "", "", ""][:7]
    return pwd.struct_passwd((name, "x", int(uid), int(gid), comment, home, shell))


def _parse_group(fields: list[str]) -> grp.struct_group:
    name, _, gid, members = [*fields, ""][:4]
    return grp.struct_group((name, "x", int(gid), [user.strip() for user in members.split(",") if user]))


_USERS: Final = _AccountFile("passwd", _parse_user)
_GROUPS: Final = _AccountFile("group", _parse_group)


def directory() -> str:
    """Returns the directory with the host's accounts, or "" if the C library has them."""
    return os.environ.get(DIRECTORY_VARIABLE, "")


def load() -> None:
    """Reads the files of ASPEN_ACCOUNTS_DIR, so that no later lookup fails. Raises InvalidArgument."""
    if directory():
        if not os.path.isabs(directory()):
            raise errors.InvalidArgument(
                f"{DIRECTORY_VARIABLE} must be an absolute path, not {directory()!r}"
            )
        _USERS.index()
        _GROUPS.index()


def getpwnam(name: str) -> pwd.struct_passwd:
    return _USERS.index()[name] if directory() else pwd.getpwnam(name)


def getpwuid(uid: int) -> pwd.struct_passwd:
    return _USERS.index()[uid] if directory() else pwd.getpwuid(uid)


def getpwall() -> list[pwd.struct_passwd]:
    return list(dict.fromkeys(_USERS.index().values())) if directory() else pwd.getpwall()


def getgrnam(name: str) -> grp.struct_group:
    return _GROUPS.index()[name] if directory() else grp.getgrnam(name)


def getgrgid(gid: int) -> grp.struct_group:
    return _GROUPS.index()[gid] if directory() else grp.getgrgid(gid)


def getgrouplist(user: str, gid: int) -> list[int]:
    if not directory():
        return os.getgrouplist(user, gid)
    return list(
        dict.fromkeys([gid, *(group.gr_gid for group in _GROUPS.index().values() if user in group.gr_mem)])
    )


class HostAccount(NamedTuple):
    """A user of this host. `groups` has the gid and the name of its primary and supplementary groups."""

    uid: int
    name: str
    groups: tuple[str, ...]


def _entry_and_gids(user: str) -> tuple[pwd.struct_passwd, list[int]] | None:
    try:
        entry = getpwuid(int(user)) if user.isdecimal() else getpwnam(user)
        return entry, getgrouplist(entry.pw_name, entry.pw_gid)
    except KeyError, ValueError, OverflowError, OSError:
        return None


def find_ids(user: str) -> LocalUser | None:
    """Returns the ids that a login gives the account with this name or uid; None if there is none."""
    if (account := _entry_and_gids(user)) is None:
        return None
    entry, gids = account
    return LocalUser.of(entry.pw_uid, entry.pw_gid, *gids)


def find_account(user: str) -> HostAccount | None:
    """Returns the account with this name or uid; None if there is none."""
    if (account := _entry_and_gids(user)) is None:
        return None
    entry, gids = account
    groups = [str(gid) for gid in gids]
    for gid in gids:
        with suppress(KeyError):
            groups.append(getgrgid(gid).gr_name)
    return HostAccount(entry.pw_uid, entry.pw_name, tuple(groups))


def user_name(uid: int) -> str:
    """Returns this host's name for a uid, or ""."""
    try:
        return getpwuid(uid).pw_name
    except KeyError, OverflowError, OSError:
        return ""


def has_group(name: str) -> bool:
    try:
        getgrnam(name)
    except KeyError, ValueError, OSError:
        return False
    return True


def look_up(is_group: bool, name: str, number: int) -> tuple[str, int | None]:
    """Returns this host's name for a uid or gid, or "", and its number for `name`, or None."""
    own_name = ""
    own_number = None
    with suppress(KeyError, OverflowError, OSError):
        own_name = getgrgid(number).gr_name if is_group else getpwuid(number).pw_name
    with suppress(KeyError, ValueError, OSError):
        own_number = getgrnam(name).gr_gid if is_group else getpwnam(name).pw_uid
    return own_name, own_number


def supplementary_members(gid: int) -> list[pwd.struct_passwd]:
    """Returns the members of a group that have another primary group."""
    try:
        names = getgrgid(gid).gr_mem
    except KeyError, OverflowError, OSError:
        return []
    members = []
    for name in names:
        with suppress(KeyError, OSError):  # a group can list an account that was removed
            members.append(getpwnam(name))
    return [member for member in members if member.pw_gid != gid]


def group_members(group: str) -> list[tuple[int, int]]:
    """Returns the uid and primary gid of all members of the group with this name or gid."""
    try:
        gid = int(group) if group.isdecimal() else getgrnam(group).gr_gid
    except KeyError, ValueError, OSError:
        return []
    primary = [(uid, gid) for uid in uids_with_gid(gid)]
    return primary + [(member.pw_uid, member.pw_gid) for member in supplementary_members(gid)]


def uids_with_gid(gid: int) -> list[int]:
    """Returns the listed users whose primary group this is. It may wait for a directory service."""
    return [entry.pw_uid for entry in getpwall() if entry.pw_gid == gid]
