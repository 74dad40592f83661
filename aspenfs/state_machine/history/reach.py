"""Finds the *reach* of the history: the revision and the time from which an exact undo is possible.

Three things end it: a compaction, the leap of a restore, and the rise to feature level 9, before which the
history lacked folders and times. Nothing here is part of the log's format.
"""

from typing import NamedTuple

from aspenfs.state_machine import levels
from aspenfs.state_machine.history import history
from aspenfs.state_machine.state import State


class Reach(NamedTuple):
    """The history has every change from `revision` on, and so the state at every time from `since_ns` on."""

    revision: int
    since_ns: int

    @property
    def since_s(self) -> int:
        """The time for people and metrics. It is rounded up, so that it is itself within the reach."""
        return -(-self.since_ns // 10**9)


def oldest_revision(state: State) -> int:
    """Returns the first revision from which on the history has all changes. That needs feature level 9."""
    return max(history.oldest_watchable(state), levels.folders_since(state)) + 1


def reach_of(state: State, now_ns: int) -> Reach | None:
    """Returns the reach, or None below feature level 9, where no undo is exact. It reads a few rows."""
    if levels.in_force(state) < levels.FOLDER_HISTORY:
        return None
    revision = oldest_revision(state)
    last_lost = revision - 1
    since_ns = 0
    if last_lost == history.compacted(state):
        since_ns = history.compacted_ns(state)
    elif last_lost == levels.folders_since(state):
        since_ns = levels.folders_since_ns(state)
    # A restore and level 9 record no time. Then the next change is the first whose past is certain.
    return Reach(revision, since_ns or history.time_from(state, last_lost) or now_ns)
