"""Decides how far the history of files must shrink for a member's full disk, and whether that helps.

A cut may free nothing: its chunks lie between live ones, or a snapshot of the disk keeps their blocks.
Repeating it would empty the history in vain. So until the disk has got half of a cut back, the history loses
only as much as it has gained since.

The free space alone cannot show that, since writers take it as it returns, and one that retries frees its own
bytes. So this watches the *capacity*: the free bytes together with those of the stored chunks. Writing does
not change it, and a deletion lowers it by as much as the disk does not get back.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs.chunks.core.backends import LocalChunks
from aspenfs.features.snapshots.core.history import KEEP_S_MAX
from aspenfs.features.snapshots.core.history_cuts import Cut
from aspenfs.limits import CHUNK_SEGMENT_BYTES, MIB

_AWAITED_NS: Final = KEEP_S_MAX * 10**9  # by then the history has none of the versions that it had
_LEAST_PARTS: Final = 1000  # this part of a full disk stays with the history, up to _LEAST_BYTES_MAX
_LEAST_BYTES_MAX: Final = 16 * MIB
_MARGIN_PARTS: Final = 16  # a disk is full when bulk data has less room than this part, or than a segment


class Disk(NamedTuple):
    """A member's disk. `room_bytes` is what files may still take, which leaves out the headroom."""

    total_bytes: int
    free_bytes: int
    room_bytes: int

    @property
    def margin_bytes(self) -> int:
        return min(CHUNK_SEGMENT_BYTES, self.total_bytes // _MARGIN_PARTS)

    @property
    def is_full(self) -> bool:
        return self.room_bytes < self.margin_bytes

    @property
    def least_history_bytes(self) -> int:
        """The size of a history that stays even when the disk is full."""
        return min(_LEAST_BYTES_MAX, self.total_bytes // _LEAST_PARTS)


class _Reading(NamedTuple):
    capacity_bytes: int
    deleted_bytes: int  # of all chunks that this daemon has deleted


class _Awaited(NamedTuple):
    """A cut whose space the disk has not got back, and the reading before it."""

    cut: Cut
    before: _Reading
    until_ns: int


class DiskDemand:
    """What one member's disk asks of the history. `disk` returns None while a bucket has the chunks."""

    def __init__(self, disk: Callable[[], Disk | None], chunks: LocalChunks, now: Callable[[], int]) -> None:
        self._disk = disk
        self._chunks = chunks
        self._now = now
        self._awaited: _Awaited | None = None
        self.floor_bytes = 0  # while a cut is awaited, the history's smallest size since then

    def note_cut(self, cut: Cut) -> None:
        """Call it for each cut by any member, before its chunks are deleted."""
        disk = self._disk()
        left_bytes = max(0, cut.former_bytes - cut.bytes)
        if self._awaited is not None:
            self.note_size(left_bytes)
            is_further_round = self._awaited.cut.former_bytes == cut.former_bytes
            if is_further_round:
                self._awaited = self._awaited._replace(cut=cut)
        elif disk is not None and disk.is_full:
            self._awaited = _Awaited(cut, self._reading(disk), self._now() + _AWAITED_NS)
            self.floor_bytes = left_bytes

    def note_size(self, history_bytes: int) -> None:
        self.floor_bytes = min(self.floor_bytes, history_bytes)

    def note_return(self) -> None:
        """Stops awaiting a cut once half of its space is back. Call it often: other data can hide that."""
        if self._awaited is None or (disk := self._disk()) is None:
            return
        cut, before, until_ns = self._awaited
        reading = self._reading(disk)
        collected_bytes = min(cut.bytes, reading.deleted_bytes - before.deleted_bytes)
        withheld_bytes = before.capacity_bytes - reading.capacity_bytes
        if collected_bytes - withheld_bytes >= cut.bytes // 2 or self._now() >= until_ns:
            self._awaited = None
            self.floor_bytes = 0

    def spare_bytes(self, history_bytes: int) -> int:
        """Returns how much a history of this size would give up for a full disk."""
        disk = self._disk()
        if disk is None:
            return 0
        return max(0, history_bytes - self.floor_bytes - disk.least_history_bytes)

    def limit_bytes(self, history_bytes: int) -> int | None:
        """Returns the size to which a history of this size must shrink, if the disk is full."""
        disk = self._disk()
        if disk is None or not disk.is_full:
            return None
        # Space returns in whole segments.
        wanted_bytes = disk.margin_bytes - disk.room_bytes + CHUNK_SEGMENT_BYTES
        return history_bytes - min(wanted_bytes, self.spare_bytes(history_bytes))

    def _reading(self, disk: Disk) -> _Reading:
        live_bytes, deleted_bytes = self._chunks.byte_counts()
        return _Reading(disk.free_bytes + live_bytes, deleted_bytes)
