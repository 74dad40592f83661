"""Looks up the users of this host, with their groups."""

import grp
import os
import pwd
from contextlib import suppress
from typing import NamedTuple


class HostAccount(NamedTuple):
    """A user of this host. `groups` has the gid and the name of its primary and supplementary groups."""

    uid: int
    name: str
    groups: tuple[str, ...]


def find_account(user: str) -> HostAccount | None:
    """Returns the account with this name or uid; None if there is none."""
    try:
        entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
        gids = os.getgrouplist(entry.pw_name, entry.pw_gid)
    except (KeyError, ValueError, OverflowError, OSError):
        return None
    groups = [str(gid) for gid in gids]
    for gid in gids:
        with suppress(KeyError):
            groups.append(grp.getgrgid(gid).gr_name)
    return HostAccount(entry.pw_uid, entry.pw_name, tuple(groups))


def has_group(name: str) -> bool:
    try:
        grp.getgrnam(name)
    except (KeyError, ValueError, OSError):
        return False
    return True


def look_up(is_group: bool, name: str, number: int) -> tuple[str, int | None]:
    """Returns this host's name for a uid or gid, or "", and its number for `name`, or None."""
    own_name, own_number = "", None
    with suppress(KeyError, OverflowError, OSError):
        own_name = grp.getgrgid(number).gr_name if is_group else pwd.getpwuid(number).pw_name
    with suppress(KeyError, ValueError, OSError):
        own_number = grp.getgrnam(name).gr_gid if is_group else pwd.getpwnam(name).pw_uid
    return own_name, own_number


def uids_with_gid(gid: int) -> list[int]:
    """Returns the listed users whose primary group this is. It may wait for a directory service."""
    return [entry.pw_uid for entry in pwd.getpwall() if entry.pw_gid == gid]
