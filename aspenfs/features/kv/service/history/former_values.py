"""Finds the value that a key had at a time or at a revision, among its past values (the newest first).

Each function returns that value, or None if the key was absent, or a text that says why it is unknown.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Final

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import int_attribute
from aspenfs.state_machine.history.endings import CONTINUES, ELSEWHERE
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.stored.rollback import TOO_OLD

UNFINISHED: Final = "it was being written at that time"
ERASED: Final = "that value was erased by `aspen kv forget`"
_UNKNOWN: Final = "its value of that time is unknown"

Former = PastValue | str | None


def at_time(values: list[PastValue], time_ns: int, ended_ns: Callable[[PastValue], int]) -> Former:
    """Returns the value at a time, by the writers' clocks.

    `values` has the newest first. A deletion without a time counts as late as possible.
    """
    if 0 < ended_ns(values[0]) <= time_ns:
        return None
    for value, older in pairwise(values):
        if (ended_ns(older) or value.since_ns) > time_ns:
            continue
        if value.since_ns <= time_ns:
            return value
        if older.ending and older.ending.is_deletion:
            return None if value.is_first else _UNKNOWN
        return UNFINISHED if _had_steps(value, older) else value
    oldest = values[-1]
    if oldest.since_ns <= time_ns:
        return oldest
    is_temporary = len(values) == 1 and oldest.ending and oldest.ending.moved_to not in (None, b"", ELSEWHERE)
    return None if oldest.is_first or is_temporary else TOO_OLD


def at_revision(store: Store, key: bytes, values: list[PastValue], revision: int) -> Former:
    """Returns the value at a revision, even a compacted one. Raises FutureRevision."""
    # The values that had not ended by then. The oldest of them is the candidate.
    lasting = [value for value in values if not value.ended or value.ended > revision]
    try:
        record = store.get(KEYS + key, revision=revision)
    except errors.Compacted as error:
        if error.reason == errors.Reason.ERASED_VALUE:
            return ERASED
        return _among_spared(lasting[-1], values[len(lasting) :], revision) if lasting else None
    if record is None:
        return None
    is_whole_value = lasting and lasting[-1].record.value == record.value
    return lasting[-1] if is_whole_value else UNFINISHED


def _among_spared(value: PastValue, earlier: list[PastValue], revision: int) -> Former:
    """Decides whether `value`, the first one to end after a compacted revision, had begun by then."""
    created = value.record.create_revision
    if value.record.mod_revision <= revision:
        return value
    if not earlier:
        return None if created == revision + 1 else TOO_OLD
    older = earlier[0]
    if older.ending and older.ending.is_deletion:
        is_absent = revision in (older.ended, created - 1)
        return None if is_absent else _UNKNOWN
    return UNFINISHED if _had_steps(value, older) else value


def _had_steps(value: PastValue, older: PastValue) -> bool:
    """Whether `value` was written in several steps since `older` has ended."""
    return int_attribute(value.record.attributes, CONTINUES, 0) >= older.ended
