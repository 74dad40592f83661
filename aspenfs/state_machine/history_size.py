"""Tracks the size of the history by revision, and chooses where to compact it to keep it within its limits.

This is a cache, not part of the replicated state. Nodes may count differently, because only a proposed
COMPACT entry has an effect. The rows are in `history.py`; `cluster/store/history_compaction.py` decides when
to propose.
"""

from bisect import bisect_left
from collections import deque
from contextlib import suppress
from operator import itemgetter
from typing import Final

from aspenfs import errors
from aspenfs.limits import HISTORY_REVISIONS, MIB
from aspenfs.state_machine import history, keys
from aspenfs.state_machine.state import State
from aspenfs.state_machine.types import Record

HISTORY_BYTES_MAX: Final = 64 * MIB  # of replaced and deleted values with their keys, on a disk with room
_ROW_OVERHEAD_BYTES: Final = 100  # record header, checksums and the share of a page, about
_EXCESS_REVISIONS: Final = 1_000  # above HISTORY_REVISIONS, they make a compaction due
_EXCESS_SHARE: Final = 8  # and so does an eighth more than the bytes allowed


class HistorySize:
    def __init__(self, state: State) -> None:
        """Measures the history in `state`, newest revision first. Old versions count until it is surely too
        large.
        """
        # Each revision with history, and the bytes counted before it.
        self._revisions: deque[tuple[int, int]] = deque()
        self._counted = self._completed = 0  # bytes: of all rows noted; of all revisions noted
        rows: list[tuple[bytes, Record]] = []
        with suppress(errors.Corrupt):  # a damaged row: compaction comes no further than that either
            for key, row in state.items(keys.CHANGED_AT, history.CHANGED_END):
                rows.append((key, row))
        before = 0
        for key, row in reversed(rows):
            if -before < 2 * HISTORY_BYTES_MAX:
                before -= _versions_bytes(state, row)
            before -= row_bytes(keys.CHANGED_AT, row)
            if not history.is_part(key):
                self._revisions.appendleft((row.mod_revision, before))

    def note_version(self, key: bytes, record: Record) -> None:
        """Counts an old version, or a part of a list. `note_revision` is called for its revision next."""
        self._counted += len(key) + len(record.value) + _ROW_OVERHEAD_BYTES

    def note_bytes(self, size: int) -> None:
        """Like `note_version`, for the sum of many `row_bytes`."""
        self._counted += size

    def note_revision(self, row: Record | None) -> None:
        """Counts the new row of a revision. None means that the oldest such row was deleted."""
        if row is not None:
            self._revisions.append((row.mod_revision, self._completed))
            self._counted = self._completed = self._counted + row_bytes(keys.CHANGED_AT, row)
        elif self._revisions:
            self._revisions.popleft()

    @property
    def total_bytes(self) -> int:
        return self._completed - self._revisions[0][1] if self._revisions else 0

    @property
    def fill(self) -> tuple[int, int]:
        """The revisions and bytes of the history, in units of the excess that makes a compaction due."""
        return len(
            self._revisions
        ) // _EXCESS_REVISIONS, self.total_bytes * _EXCESS_SHARE // HISTORY_BYTES_MAX

    def middle(self) -> int:
        """Returns the revision from which the history fills half of its limits, or 0 if it is smaller."""
        by_bytes = bisect_left(self._revisions, self._completed - HISTORY_BYTES_MAX // 2, key=itemgetter(1))
        count = max(by_bytes, len(self._revisions) - HISTORY_REVISIONS // 2)
        return self._revisions[count - 1][0] if count else 0

    def due(self, bytes_max: int, *, is_strict: bool) -> int | None:
        """Returns the revision at which compaction leaves at most HISTORY_REVISIONS and `bytes_max`.

        Returns None while compacting is not worthwhile. The result may be one above the newest revision.
        Unless `is_strict`, the revision that crosses `bytes_max` stays, because watchers may be reading it.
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


def row_bytes(key: bytes, record: Record) -> int:
    return len(key) + len(record.value) + _ROW_OVERHEAD_BYTES


def _versions_bytes(state: State, row: Record) -> int:
    size = 0
    for key in history.version_keys(row):
        with suppress(errors.Corrupt):  # compaction deletes it without reading it
            if (record := state.get(key)) is not None:
                size += row_bytes(key, record)
    return size
