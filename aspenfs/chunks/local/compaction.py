"""Reclaims the space of deleted chunks: copies the live chunks out of a segment, then removes the segment.

1. The segment's live chunks are read, verified and appended to the current segment. The old location stays in
   the index beside the new one, so that a concurrent deletion removes both copies.
2. Its tombstones that are still needed are appended too.
3. The copies are synced.
4. The segment is unlinked.
5. Its locations are removed from the index.

A crash before step 4 leaves two copies of some chunks, which is harmless and ends with the next compaction. A
segment with an unreadable chunk is not removed.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from aspenfs.chunks.local.format import TOMBSTONE_BYTES, Tombstone, location_of, record_size
from aspenfs.chunks.local.index import ChunkIndex
from aspenfs.chunks.local.segment_files import ChunkSegment
from aspenfs.chunks.local.segments import SegmentSet
from aspenfs.errors import Corrupt

_ENTRY_COST: Final = 1024  # looking at one entry takes about as long as copying so many bytes
_RECORD_COST: Final = 16 << 10  # and reading and writing one, over its bytes
_SMALL_SEGMENTS: Final = 8  # so many small segments (each start of the daemon makes one) are merged
_SMALL_SHARE: Final = 4  # small: under a quarter of a full one


class CollectStep(NamedTuple):
    """The work done by one step of a compaction. `segment` is 0 for the final sync."""

    segment: int
    copied_bytes: int
    freed_bytes: int  # free once a sync has followed
    needs_sync: bool


def collect(
    segments: SegmentSet, index: ChunkIndex, damaged: dict[int, int], step_bytes: int, live_share_max: float
) -> Iterator[CollectStep]:
    """Compacts, in bounded steps, the segments whose live share is at most `live_share_max`.

    It also merges small segments once there are many.
    The emptiest come first, because removing a segment without live chunks needs no space on a full disk.
    """
    for segment in _candidates(segments, live_share_max):
        move = _SegmentMove(segments, index, damaged, segment, step_bytes)
        yield from move.count_tombstones()
        live = segment.live + move.tombstones * record_size(TOMBSTONE_BYTES)
        if live <= live_share_max * segment.end or _is_small(segments, segment):
            yield from move.steps()
            if segments.wants_sync():
                yield from _give_back(segments, segment.id)
    if segments.removed:
        yield from _give_back(segments, 0)


def _give_back(segments: SegmentSet, number: int) -> Iterator[CollectStep]:
    """Requests a sync, which frees the blocks of removed segments. Syncs itself if the caller does not."""
    yield CollectStep(number, 0, 0, True)
    if segments.removed:
        segments.sync()


def _candidates(segments: SegmentSet, live_share_max: float) -> list[ChunkSegment]:
    sealed = [segment for segment in segments.segments.values() if segment.sealed and not segment.kept]
    small = [segment for segment in sealed if _is_small(segments, segment)]
    if len(small) < _SMALL_SEGMENTS:
        small = []
    sparse = [segment for segment in sealed if segment.live <= live_share_max * segment.end]
    return sorted({*sparse, *small}, key=lambda segment: (segment.live / segment.end, segment.id))


def _is_small(segments: SegmentSet, segment: ChunkSegment) -> bool:
    return segment.end < segments.segment_bytes // _SMALL_SHARE


class _SegmentMove:
    """The compaction of one segment: copies its live records, then removes it."""

    def __init__(
        self,
        segments: SegmentSet,
        index: ChunkIndex,
        damaged: dict[int, int],
        segment: ChunkSegment,
        step_bytes: int,
    ) -> None:
        self.tombstones = 0  # still needed: their chunk lies in a segment that is still there
        self._segments = segments
        self._index = index
        self._damaged = damaged
        self._segment = segment
        self._table = segments.files.table(segment)
        self._step_bytes = step_bytes
        self._base = location_of(segment.id, 0)

    def count_tombstones(self) -> Iterator[CollectStep]:
        cost = 0
        for tombstone in self._table.tombstones():
            if self._is_needed(tombstone):
                self.tombstones += 1
            cost += _ENTRY_COST
            if cost >= self._step_bytes:
                yield CollectStep(self._segment.id, 0, 0, False)
                cost = 0

    def _is_needed(self, tombstone: Tombstone) -> bool:
        target = tombstone.target >> 32
        return target != self._segment.id and self._segments.exists(target)

    def steps(self) -> Iterator[CollectStep]:
        segment = self._segment
        if self._table.damaged:
            segment.kept = True
            return
        cost = copied = 0
        is_copied = True  # `kept` cannot tell: the repair of one chunk clears it between two steps
        for prefix, offset, _ in self._table.chunks():
            cost += _ENTRY_COST
            if self._index.contains(prefix, self._base | offset):
                try:
                    size = self._move_chunk(prefix, self._base | offset)
                except Corrupt:
                    self._damaged[self._base | offset] = prefix
                    segment.kept = True
                    is_copied = False
                    continue  # the others are safe in two places; this one stays for `verify`
                copied += size
                cost += size + _RECORD_COST
            if cost >= self._step_bytes:
                yield CollectStep(segment.id, copied, 0, False)
                cost = copied = 0
        if not is_copied:
            return
        for step in self._move_tombstones(copied, cost):
            yield step
            copied = 0
        yield from self._leave(copied)

    def _move_chunk(self, prefix: int, location: int) -> int:
        """Copies a chunk to the current segment, and returns the bytes copied.

        Returns 0 if an interrupted compaction has already left an intact copy in another segment.
        """
        segments = self._segments
        header = segments.files.header(location)
        chunk = segments.files.chunk(location, header)
        for other in self._index.find(prefix):
            other_segment = other >> 32
            if other_segment != location >> 32 and other_segment in segments.segments:
                try:
                    other_header = segments.files.header(other)
                    if other_header.digest == header.digest:
                        segments.files.chunk(other, other_header)  # verifies that copy
                        return 0
                except Corrupt:
                    self._damaged[other] = prefix
        self._index.add(prefix, segments.append_chunk(header.digest, chunk))
        return header.length

    def _move_tombstones(self, copied: int, cost: int) -> Iterator[CollectStep]:
        segments = self._segments
        for tombstone in self._table.tombstones():
            cost += _ENTRY_COST
            if self._is_needed(tombstone):
                cost += _RECORD_COST
                try:
                    digest = segments.files.header(self._base | tombstone.offset).digest
                except Corrupt:
                    digest = bytes(32)  # for readers of the file only; the location is what counts
                segments.append_tombstone(digest, tombstone.target, tombstone.length)
            if cost >= self._step_bytes:
                yield CollectStep(self._segment.id, copied, 0, False)
                cost = copied = 0

    def _leave(self, copied: int) -> Iterator[CollectStep]:
        """Syncs the copies, unlinks the segment, and removes its locations from the index (steps 3 to 5)."""
        segment = self._segment
        segments = self._segments
        position = segments.position()
        if not segments.is_durable(position):
            yield CollectStep(segment.id, copied, 0, True)
            copied = 0
            if not segments.is_durable(position):
                segments.sync()
        # Remove the file first. A location that left the index earlier would escape a deletion between two
        # steps, and its chunk would come back if the process ended before the unlink.
        segments.remove(segment)
        entries = self._table.chunks()
        try:
            yield CollectStep(segment.id, copied, segment.end, False)
            cost = 0
            for prefix, offset, _ in entries:
                self._forget(prefix, offset)
                cost += _ENTRY_COST
                if cost >= self._step_bytes:
                    yield CollectStep(segment.id, 0, 0, False)
                    cost = 0
        finally:
            for prefix, offset, _ in entries:  # none are left, unless the collection was dropped
                self._forget(prefix, offset)

    def _forget(self, prefix: int, offset: int) -> None:
        self._index.remove(prefix, self._base | offset)
        self._damaged.pop(self._base | offset, None)
