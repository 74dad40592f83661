"""The *retention* of the history: how long it lasts beyond its minimum, and which revisions are older.

The minimum is HISTORY_REVISIONS within HISTORY_BYTES_MAX (`history_size.py`). From feature level 10 on,
further revisions stay for the retention, within LONG_HISTORY_BYTES_MAX. The row `c/retention` has the
retention in seconds, as u64, unless it is the default. Only the leader's choice of a compaction depends on
all this, so none of it is part of the log's format.
"""

from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.limits import MIB
from aspenfs.state_machine import keys, levels
from aspenfs.state_machine.history import history
from aspenfs.state_machine.state import State
from aspenfs.state_machine.types import Operation, delete, put

RETENTION_S_MAX: Final = 7 * 86_400  # also the default
LONG_HISTORY_BYTES_MAX: Final = 256 * MIB  # of the whole history, counted like HISTORY_BYTES_MAX
# Above this, writers of large values wait for compaction. The rest up to twice the limit is for the writes
# in flight, and for what a follower has not measured at its start.
LAGGING_HISTORY_BYTES: Final = LONG_HISTORY_BYTES_MAX * 5 // 4
_ROW: Final = b"c/retention"
_EXPIRY_PERIOD_NS: Final = 600 * 10**9  # revisions expire together, so that few entries are needed for it
_STEP_ROWS: Final = 5_000  # that `expired_until` reads at a time: some 20 ms


def retention_s(state: State) -> int:
    row = state.get(_ROW)
    return RETENTION_S_MAX if row is None else int.from_bytes(row.value, "big")


def setting(seconds: int) -> Operation:
    """Returns the operation that sets the retention. Raises InvalidArgument."""
    if seconds > RETENTION_S_MAX:
        raise errors.InvalidArgument(
            f"the retention must be at most {RETENTION_S_MAX // 86_400}d. To go further back, keep "
            "snapshots: `aspen snapshot schedule`"
        )
    return delete(_ROW) if seconds == RETENTION_S_MAX else put(_ROW, keys.pack_u64(seconds))


def expired_until(state: State, now_ns: int) -> int | None:
    """Returns a revision below which only expired ones lie, or None if there are none to drop.

    That revision has expired too, so the reach is never shorter than the retention. The search walks from the
    oldest revision and ends at the first young one. A bisection could hit one writer's wrong clock, and take
    all earlier revisions for expired. It passes revisions without a time, or with one in the future: those
    expire with the next one that does.
    """
    expiry_ns = now_ns - retention_s(state) * 10**9
    expiry_ns -= expiry_ns % _EXPIRY_PERIOD_NS
    # Below this lie the rest of an interrupted compaction, and the revisions from before feature level 9.
    oldest_usable = max(history.compacted(state), levels.folders_since(state))
    oldest_stored = None
    last_expired = None
    for _, row in islice(state.items(keys.CHANGED_AT, history.CHANGED_END), _STEP_ROWS):
        oldest_stored = oldest_stored or row.mod_revision
        time_ns = history.time_of(row)
        if row.mod_revision < oldest_usable:
            return oldest_usable
        if 0 < time_ns <= expiry_ns:
            last_expired = row.mod_revision
        elif expiry_ns < time_ns <= now_ns:
            break
    return None if last_expired == oldest_stored else last_expired
