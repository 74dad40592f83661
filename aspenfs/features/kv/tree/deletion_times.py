"""Remembers when a single node has deleted keys, while its feature level keeps that out of the history.

Raising the level at the first deletion would end the way back to an older release.
"""

from collections.abc import Sequence

from aspenfs.limits import HISTORY_REVISIONS
from aspenfs.lru import Lru
from aspenfs.seams import Clock
from aspenfs.state_machine.endings import Ending
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.levels import VALUE_ENDINGS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event


class DeletionTimes:
    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        # By revision. More are not needed, since the node's first compaction raises the level.
        self._times_ns: Lru[int, int] = Lru(2 * HISTORY_REVISIONS)
        if store.level < VALUE_ENDINGS:
            store.observe(self._observe, (KEYS,))

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for event in events:
            if event.record is None:
                if self._store.alone and self._store.level < VALUE_ENDINGS:  # a member may apply it late
                    self._times_ns.keep(revision, self._clock.time_ns())
                return

    def time_ns(self, ending: Ending) -> int:
        """Returns the time of an ending, or 0 if it is unknown."""
        return ending.time_ns or self._times_ns.get(ending.revision) or 0
