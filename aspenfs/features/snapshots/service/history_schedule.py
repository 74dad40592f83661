"""Takes a moment at the end of each minute in which files have changed, and deletes the expired ones."""

from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.cluster_time import run_renewals
from aspenfs.features.files import api as files
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.history import FileHistory

TURN_S: Final = 1.0
# A moment is due so long before the full minute. It is then the one for "before 14:30" even if it is a little
# late, and does not fall into the saves of the programs that cron starts.
_EARLY_S: Final = 2


class HistorySchedule:
    """Call `take_turn` every TURN_S on each node. The one that runs the maintenance does the work."""

    def __init__(self, resources: Resources, history: FileHistory) -> None:
        self._resources = resources
        self._history = history
        self._done_minute = self._minute()
        self._first_minute = self._done_minute + 2  # of a history without a moment: after one whole minute

    def _minute(self) -> int:
        return (self._history.now_s() + _EARLY_S) // 60

    async def take_turn(self) -> None:
        minute = self._minute()
        if minute == self._done_minute:
            return
        if files.runs_maintenance(self._resources):
            await run_renewals(self._resources.clock, partial(self._take, minute))
            await self._history.expire(self._resources.chunks.yield_to_loop)
        self._done_minute = minute

    async def _take(self, minute: int) -> None:
        is_just_set_up = minute + 1 == self._first_minute and self._history.newest() is None
        if is_just_set_up:
            return
        try:
            await self._history.take_if_changed()
        except errors.NoSpace:
            return  # the status reports the full disk, and expiry must go on
