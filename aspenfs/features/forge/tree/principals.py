"""Maps a uid of this host to the user and group names that repository policies use."""

import grp
import os
import pwd
from collections.abc import Callable
from typing import Final

from aspenfs.features.forge.core.ports import Principal
from aspenfs.lru import Lru

CACHE_NS: Final = 5_000_000_000
USERS_MAX: Final = 1_000


class PrincipalResolver:
    def __init__(self, monotonic_ns: Callable[[], int], host: Callable[[], str]) -> None:
        self._now, self._host = monotonic_ns, host
        self._known = Lru[tuple[int, int | None], tuple[int, Principal]](USERS_MAX)

    def who(self, uid: int, gid: int | None = None) -> Principal:
        """Returns the principal for a uid from the host's user and group databases, plus the process's group
        `gid`.

        Results are cached, so a user who leaves a group keeps it for a few more seconds.
        """
        now = self._now()
        known = self._known.get((uid, gid))
        if known is None or known[0] < now:
            known = self._known.keep((uid, gid), (now + CACHE_NS, self._look(uid, gid)))
        return known[1]

    def _look(self, uid: int, gid: int | None) -> Principal:
        names = {"*", str(uid)}
        groups = [] if gid is None else [gid]
        try:
            user = pwd.getpwuid(uid)
            names.add(user.pw_name)
            groups = os.getgrouplist(user.pw_name, user.pw_gid if gid is None else gid)
        except (KeyError, OSError):
            pass  # a number without a name, as in a container
        for group in groups:
            names.add(f"@{group}")
            try:
                names.add(f"@{grp.getgrgid(group).gr_name}")
            except KeyError:
                continue
        return Principal(uid, frozenset(names), self._host())
