"""Takes a moment at the end of each minute in which files have changed, and deletes the expired ones."""

from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.files import api as files
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.history import FileHistory
from aspenfs.state_machine.clocks.cluster_time import run_renewals

TURN_S: Final = 1.0
# A moment is due so long before the full minute. It is then the one for "before 14:30" even if it is a little
# late, and does not fall into the saves of the programs that cron starts.
_EARLY_S: Final = 2


class HistorySchedule:
    """Call `take_turn` every TURN_S on each node. The one that runs the maintenance does the work."""

    def __init__(self, resources: Resources, history: FileHistory) -> None:
        self._resources = resources
        self._history = history
        self._done_minute: int | None = None

    async def take_turn(self) -> None:
        # A node that has just started or taken over does not wait: the end of a minute may have found no node
        # at work, and a new cluster has no moment yet.
        minute = (self._history.now_s() + _EARLY_S) // 60
        if minute != self._done_minute and files.runs_maintenance(self._resources):
            await run_renewals(self._resources.clock, self._take)
            await self._history.expire(self._resources.chunks.yield_to_loop)
            self._done_minute = minute

    async def _take(self) -> None:
        with suppress(errors.NoSpace):  # the status reports the full disk, and expiry must go on
            await self._history.take_if_changed()
