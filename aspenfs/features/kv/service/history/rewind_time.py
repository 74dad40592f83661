"""Finds the revision that `aspen kv rollback --before TIME` stands for.

Each revision has the time of the member that has served it, and those clocks can disagree. A time stands for
a revision only if it divides the changes of the path into earlier and later ones. Otherwise it is refused.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.fields import show_time
from aspenfs.features.kv.service.history.timeline import Step, Timeline, out_of_reach, revision_after
from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history
from aspenfs.state_machine.history.reach import reach_of
from aspenfs.state_machine.store import Store

_NEARBY_REVISIONS: Final = 1_000  # before a timeline, which are checked for a clock that is far off


def require_in_reach(store: Store, time_ns: int, now_ns: int) -> None:
    """Raises NotFound unless the history has every change after a time."""
    reach = reach_of(store.all_rows(), now_ns)
    if reach is None or time_ns < reach.since_ns:
        raise out_of_reach(store)


def first_revision_after(timeline: Timeline, steps: Sequence[Step], time_ns: int) -> int:
    """Returns a revision that divides `steps` into those up to a time and the later ones.

    `timeline` has these steps, and begins well before that time. Raises Conflict if no revision does that.
    """
    store = timeline.store
    _require_earlier_before(store, timeline.first, time_ns)
    first_later = next((step for step in steps if step.time_ns > time_ns), None)
    last_earlier = next((step for step in reversed(steps) if 0 < step.time_ns <= time_ns), None)
    if first_later and last_earlier and first_later.revision < last_earlier.revision:
        raise _out_of_order(first_later.revision, first_later.time_ns, last_earlier.revision)
    # The search goes by the changes of all keys, so another key's wrong time can lead it past these steps.
    revision = revision_after(store, time_ns)
    if first_later:
        revision = min(revision, first_later.revision)
    if last_earlier:
        revision = max(revision, last_earlier.revision + 1)
    return max(revision, timeline.first)


def _require_earlier_before(store: Store, revision: int, time_ns: int) -> None:
    """Raises Conflict if a change shortly before `revision` is later than a time."""
    rows = store.all_rows().items(keys.CHANGED_AT, keys.changed_key(revision), reverse=True)
    for _, row in islice(rows, _NEARBY_REVISIONS):
        if history.time_of(row) > time_ns:
            raise _out_of_order(row.mod_revision, history.time_of(row), revision - 1)


def _out_of_order(revision: int, time_ns: int, following: int) -> errors.Conflict:
    return errors.Conflict(
        f"the times of changes are out of order there, since members' clocks differed: revision {revision} "
        f"has the time {show_time(time_ns)}, but revision {following} an earlier one. Nothing was rolled "
        "back. Give --before a revision, which `aspen changes` lists"
    )
