"""Measures the size of the history by revision, and finds where to compact it for a bound on its size.

This is a cache, not part of the replicated state. Nodes may count differently, because only a proposed
COMPACT entry has an effect. The rows are in `history.py`; `cluster/store/history_compaction.py` decides when
to propose.

The newest revisions are known one by one. Of the older ones, which may be a million, only samples are kept. A
start measures only the newest, and the leader measures the others in the background.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from operator import itemgetter
from typing import Final

from aspenfs import errors
from aspenfs.limits import HISTORY_REVISIONS, MIB
from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history
from aspenfs.state_machine.state import State
from aspenfs.state_machine.types import Record

HISTORY_BYTES_MAX: Final = 64 * MIB  # of replaced and deleted values with their keys, that stay at any age
_ROW_OVERHEAD_BYTES: Final = 100  # record header, checksums and the share of a page, about
_EXCESS_REVISIONS: Final = 1_000  # above HISTORY_REVISIONS, they make a compaction due
_EXCESS_SHARE: Final = 8  # and so does an eighth more than the bytes allowed
_RECENT_REVISIONS: Final = HISTORY_REVISIONS + _EXCESS_REVISIONS  # that are known one by one
_SAMPLE_BYTES: Final = 256 * 1024  # an older revision is left out if it ends so soon after a sampled one
_STEP_REVISIONS: Final = 1_000  # that `measure_older` reads at a time: some 10 ms
_STEP_BYTES: Final = 8 * MIB  # likewise

_Position = tuple[int, int]  # a revision with history, and the bytes counted before it
_REVISION: Final = itemgetter(0)
_BYTES_BEFORE: Final = itemgetter(1)


class HistorySize:
    def __init__(self, state: State) -> None:
        """Measures the newest revisions in `state`, until they are surely more than the minimum."""
        self._revisions: deque[_Position] = deque()  # the newest ones, up to _RECENT_REVISIONS
        self._samples: deque[_Position] = deque()  # some of the older ones
        self._counted = self._completed = 0  # bytes: of all rows noted; of all revisions noted
        self._noted_count = 0  # revisions
        self._unmeasured_end: bytes | None = history.CHANGED_END  # None once all rows are measured
        self.measure_older(state, _RECENT_REVISIONS, 2 * HISTORY_BYTES_MAX)

    def measure_older(
        self, state: State, count: int = _STEP_REVISIONS, size_bytes: int = _STEP_BYTES
    ) -> None:
        """Measures up to `count` further revisions, or about `size_bytes`, from the newest to the oldest."""
        end = self._unmeasured_end
        if end is None:
            return
        self._unmeasured_end = None
        bytes_before = self._completed - self.total_bytes
        goal_bytes = bytes_before - size_bytes
        with suppress(errors.Corrupt):  # a damaged row: compaction comes no further than that either
            for key, row in state.items(keys.CHANGED_AT, end, reverse=True):
                bytes_before -= _versions_bytes(state, row) + row_bytes(keys.CHANGED_AT, row)
                if history.is_part(key):
                    continue
                self._prepend(row.mod_revision, bytes_before)
                count -= 1
                if count == 0 or bytes_before < goal_bytes:
                    self._unmeasured_end = key
                    return

    def _prepend(self, revision: int, bytes_before: int) -> None:
        samples = self._samples
        if not samples and len(self._revisions) < _RECENT_REVISIONS:
            self._revisions.appendleft((revision, bytes_before))
            return
        # The oldest sample is dropped if the one after it begins so soon after the new one.
        if len(samples) > 1 and samples[1][1] - bytes_before < _SAMPLE_BYTES:
            samples.popleft()
        samples.appendleft((revision, bytes_before))

    def note_version(self, key: bytes, record: Record) -> None:
        """Counts an old version, or a part of a list. `note_revision` is called for its revision next."""
        self._counted += len(key) + len(record.value) + _ROW_OVERHEAD_BYTES

    def note_bytes(self, size: int) -> None:
        """Like `note_version`, for the sum of many `row_bytes`."""
        self._counted += size

    def note_revision(self, row: Record) -> None:
        """Counts the new row of a revision."""
        revisions = self._revisions
        revisions.append((row.mod_revision, self._completed))
        self._counted = self._completed = self._counted + row_bytes(keys.CHANGED_AT, row)
        self._noted_count += 1
        if len(revisions) > _RECENT_REVISIONS:
            position = revisions.popleft()
            if not self._samples or revisions[0][1] - self._samples[-1][1] >= _SAMPLE_BYTES:
                self._samples.append(position)

    def note_dropped(self, revision: int) -> None:
        """Forgets the oldest revision, whose row a compaction has deleted."""
        positions = self._samples or self._revisions
        if positions and positions[0][0] <= revision:
            positions.popleft()

    @property
    def total_bytes(self) -> int:
        """The size of the measured history, less at most _SAMPLE_BYTES."""
        positions = self._samples or self._revisions
        if not positions:
            return 0
        _, bytes_before_oldest = positions[0]
        return self._completed - bytes_before_oldest

    @property
    def fill(self) -> tuple[int, int]:
        """The revisions and bytes noted so far, in units of the excess that makes a compaction due."""
        return self._noted_count // _EXCESS_REVISIONS, self._completed * _EXCESS_SHARE // HISTORY_BYTES_MAX

    def bytes_below(self, revision: int) -> int:
        """Returns about how many bytes a compaction at `revision` drops."""
        position = self._first_from(revision, _REVISION)
        remaining_bytes = self._completed - position[1] if position else 0
        return self.total_bytes - remaining_bytes

    def fitting(self, bytes_max: int) -> int:
        """Returns a revision from which on the history takes at most `bytes_max`.

        The history must not be empty.
        """
        position = self._first_from(self._completed - bytes_max, _BYTES_BEFORE)
        return position[0] if position else self._revisions[-1][0] + 1

    def _first_from(self, bound: int, field: Callable[[_Position], int]) -> _Position | None:
        """Returns the oldest known position whose `field` is at least `bound`, or None."""
        for positions in self._samples, self._revisions:
            index = bisect_left(positions, bound, key=field)
            if index < len(positions):
                return positions[index]
        return None

    def middle(self) -> int:
        """Returns the revision from which the history fills half of its minimum, or 0 if it is smaller."""
        by_bytes = bisect_left(self._revisions, self._completed - HISTORY_BYTES_MAX // 2, key=_BYTES_BEFORE)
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
            fitting = bisect_left(revisions, self._completed - bytes_max, key=_BYTES_BEFORE)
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
