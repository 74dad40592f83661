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
