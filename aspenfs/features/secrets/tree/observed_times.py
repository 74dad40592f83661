"""Gives times to the files and directories of secrets/ that have no stored one.

Such a time is when this tree first saw the path as it is now. So it errs only towards later, as after a
restart, and it moves only with what the path shows to its user.
"""

import stat
from typing import Final

from aspenfs.features.secrets.tree.engine_view import ViewStat
from aspenfs.features.secrets.tree.views import UserPath
from aspenfs.lru import Lru
from aspenfs.seams import Clock

_PATHS_MAX: Final = 20_000


class ObservedTimes:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_ns = clock.time_ns()
        # Maps a path to its size and version, and to the time since which it has had them.
        self._observed = Lru[UserPath, tuple[tuple[int, int], int]](_PATHS_MAX)

    def time_ns(self, place: UserPath, found: ViewStat) -> int:
        """Returns the stored time of what was found at a path, or else the observed one."""
        if found.time_ns:
            self._observed.drop(place)  # an earlier time must not return when the stored one goes
            return found.time_ns
        if not found.mode & stat.S_IRUSR:  # this user may learn nothing of its changes
            return self._started_ns
        content = found.size, found.version
        former_content, time_ns = self._observed.get(place) or (None, 0)
        if content != former_content:
            time_ns = max(self._clock.time_ns(), time_ns + 1)
            self._observed.keep(place, (content, time_ns))
        return time_ns
