"""Logs `condition.raise` and `condition.clear` as notices, like those of `cluster_events.py`.

The row RAISED holds the conditions whose start is logged, so a new leader repeats no notice. There is one
event for each name and member. It has only what everybody may see, since hooks send it to other systems.

A muted warning counts as absent. One that was raised before gets its `condition.clear`, marked as `muted`, or
its receivers would keep an alarm that nothing ends.
"""

from collections.abc import Collection, Sequence
from typing import Any, Final

import msgpack

from aspenfs.features.events.core.cluster_events import ObservedCluster
from aspenfs.monitoring.conditions import Condition
from aspenfs.state_machine.journal import HEAD, NOTICE
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Record, compare_mod_revision, exists, put

RAISED: Final = b"j/c"
SETTLE_NS: Final = 5 * 10**9  # outlasts an election, and the wait for a member's first report
_NOTICES_MAX: Final = 16  # in one transaction
_RAISED_MAX: Final = 256  # so that the row fits into a value
_TEXT_BYTES_MAX: Final = 700  # the journal keeps 2 KiB of a notice

_Key = tuple[str, str]  # a condition's name, and its member or ""


class ConditionLog:
    """Logs the changes of the list that have lasted for SETTLE_NS."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Maps a condition to the time since which it differs from RAISED. The entry goes when its notice is
        # made, or when the difference ends before that.
        self._changed_ns: dict[_Key, int] = {}

    def reset(self) -> None:
        """Forgets what was about to be logged, because this node does not lead or keeps no journal."""
        self._changed_ns.clear()

    async def log_changes(self, conditions: Sequence[Condition], seen: ObservedCluster, now_ns: int) -> None:
        """Compares `conditions` with the row RAISED, and logs the differences that have settled.

        The notices and the new row are one transaction. It does nothing if the journal was stopped meanwhile,
        or if another leader has changed the row.
        """
        head = self._store.get(HEAD)
        row = self._store.get(RAISED)
        if head is None:
            self.reset()
            return
        raised = _read_raised(head, row)
        current = {
            (condition.name, condition.member): condition
            for condition in conditions
            if not condition.is_muted
        }
        muted = {(condition.name, condition.member) for condition in conditions if condition.is_muted}
        begun = [key for key in current if key not in raised][: _RAISED_MAX - len(raised)]
        changed = _ended(raised, current, muted, seen) + begun
        notices = []
        for key in self._settled(changed, now_ns)[:_NOTICES_MAX]:
            del self._changed_ns[key]
            if key in raised:
                notices.append(("condition.clear", raised.pop(key) | {"muted": key in muted}))
            else:
                raised[key] = _data(current[key])
                notices.append(("condition.raise", raised[key]))
        if notices:
            puts = [
                put(NOTICE + bytes([place]), msgpack.packb(notice)) for place, notice in enumerate(notices)
            ]
            await self._store.txn(
                [exists(HEAD), compare_mod_revision(RAISED, EQUAL, row.mod_revision if row else 0)],
                [*puts, put(RAISED, msgpack.packb([*raised.values()]))],
            )

    def _settled(self, changed: Sequence[_Key], now_ns: int) -> list[_Key]:
        """Notes since when each change has lasted, forgets all others, and returns those old enough."""
        self._changed_ns = {key: self._changed_ns.get(key, now_ns) for key in changed}
        return [key for key in changed if now_ns - self._changed_ns[key] >= SETTLE_NS]


def _read_raised(head: Record, row: Record | None) -> dict[_Key, dict[str, Any]]:
    """Returns the data of the `condition.raise` of each condition that is raised in the present journal."""
    # A leader of an older release leaves the row behind when it stops the journal.
    rows = msgpack.unpackb(row.value) if row and row.mod_revision > head.create_revision else ()
    return {(data["name"], data["member"] or ""): data for data in rows}


def _ended(
    raised: Collection[_Key], current: Collection[_Key], muted: Collection[_Key], seen: ObservedCluster
) -> list[_Key]:
    """Returns the raised conditions that are over or muted."""
    # A member that is down reports nothing, which does not mean that its conditions have ended.
    silent = {member.name for member in seen.members.values() if not member.is_up}
    ended = []
    for key in raised:
        _, member_name = key
        if key not in current and (key in muted or member_name not in silent):
            ended.append(key)
    return ended


def _data(condition: Condition) -> dict[str, Any]:
    return {
        name: text and text.encode(errors="replace")[:_TEXT_BYTES_MAX].decode(errors="ignore")
        for name, text in condition.public().fields().items()
    }
