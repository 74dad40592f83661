"""How much history there is, by revision, and where to compact it so that it stays within its bounds.

Belongs here: a cache that follows the effects on the rows of history. It is no part of the replicated state:
nodes may count differently, because only the COMPACT entry that one of them proposes has an effect.
Not here: the rows (`history.py`), when a node proposes (`runtime/store/compaction.py`).
"""

from bisect import bisect_left
from collections import deque
from contextlib import suppress
from operator import itemgetter
from typing import Final

from aspenfs import errors
from aspenfs.kv import history, keys
from aspenfs.kv.state import State
from aspenfs.kv.types import Record
from aspenfs.limits import HISTORY_REVISIONS, MIB

HISTORY_BYTES_MAX: Final = 64 * MIB  # of replaced and deleted values with their keys, on a disk with room
_ROW_OVERHEAD_BYTES: Final = 100  # record header, checksums and the share of a page, about
_EXCESS_REVISIONS: Final = 1_000  # above HISTORY_REVISIONS, they make a compaction due
_EXCESS_SHARE: Final = 8  # and so does an eighth more than the bytes allowed


class HistorySize:
    def __init__(self, state: State) -> None:
        """Measures the history in `state`, from its newest revision until it is surely too large."""
        # Each revision with history, and the bytes counted before it.
        self._revisions: deque[tuple[int, int]] = deque()
        self._counted = self._completed = 0  # bytes: of all rows noted; of all revisions noted
        rows: list[Record] = []
        with suppress(errors.Corrupt):  # a damaged row: compaction comes no further than that either
            for _, row in state.items(keys.CHANGED_AT, history.CHANGED_END):
                rows.append(row)
        before = 0
        for row in reversed(rows):
            if -before < 2 * HISTORY_BYTES_MAX:
                before -= _versions_bytes(state, row)
            before -= _row_bytes(keys.CHANGED_AT, row)
            self._revisions.appendleft((row.mod_revision, before))

    def note_version(self, key: bytes, record: Record) -> None:
        """A former record was stored. The row of its revision follows."""
        self._counted += len(key) + len(record.value) + _ROW_OVERHEAD_BYTES

    def note_revision(self, row: Record | None) -> None:
        """The row of a revision was stored, or with None the oldest one was deleted."""
        if row is not None:
            self._revisions.append((row.mod_revision, self._completed))
            self._counted = self._completed = self._counted + _row_bytes(keys.CHANGED_AT, row)
        elif self._revisions:
            self._revisions.popleft()

    @property
    def total_bytes(self) -> int:
        return self._completed - self._revisions[0][1] if self._revisions else 0

    def due(self, bytes_max: int, *, is_strict: bool) -> int | None:
        """The revision to compact at so that HISTORY_REVISIONS and `bytes_max` are left; None while it is not
        worth it. It may be the revision after the newest.

        Unless `is_strict`, the revision that crosses `bytes_max` stays: watchers may be reading it.
        """
        revisions = self._revisions
        excess = len(revisions) - HISTORY_REVISIONS
        count = excess if excess >= _EXCESS_REVISIONS else 0
        if self.total_bytes > bytes_max + bytes_max // _EXCESS_SHARE:
            fitting = bisect_left(revisions, self._completed - bytes_max, key=itemgetter(1))
            count = max(count, fitting if is_strict else fitting - 1)
        if not count:
            return None
        return revisions[count][0] if count < len(revisions) else revisions[-1][0] + 1


def _row_bytes(key: bytes, record: Record) -> int:
    return len(key) + len(record.value) + _ROW_OVERHEAD_BYTES


def _versions_bytes(state: State, row: Record) -> int:
    size = 0
    for key in history.version_keys(row):
        with suppress(errors.Corrupt):  # compaction deletes it without reading it
            if (record := state.get(key)) is not None:
                size += _row_bytes(key, record)
    return size
