"""Reads the entries of a log in order, skipping those that a later truncation discarded.

The caller passes the segments and their ends.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from aspenfs.cluster.wal.format import ADVICE, ENTRY_KIND_MAX, FIRST_FRAME, segment_name, walk_frames
from aspenfs.errors import Corrupt
from aspenfs.seams import Disk

# Entries before a position (segment number, offset) and above an index are discarded.
Truncation = tuple[tuple[int, int], int]


class ReplayedEntry(NamedTuple):
    """A log entry read back from disk, with the segment number and offset of its frame."""

    kind: int
    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    payload: bytes
    segment: int
    offset: int


class SegmentSpan(NamedTuple):
    """One segment to read: its first entry comes after `base`, its frames end at `end`."""

    number: int
    base: int
    tag: int
    previous_crc: int
    end: int
    start: int = FIRST_FRAME  # of the frame that follows `previous_crc`


def replay(
    disk: Disk,
    directory: str,
    pieces: Sequence[SegmentSpan],
    truncations: Sequence[Truncation],
    from_index: int,
    last_index: int,
) -> Iterator[ReplayedEntry]:
    """Yields entries `from_index`..`last_index`. Raises Corrupt if one of them cannot be read back."""
    # A live entry above the base of a segment is in that segment or a later one, as truncations
    # lower the base: so the last segment with a base below `from_index` is where to start.
    start = max((at for at, piece in enumerate(pieces) if piece.base < from_index), default=0)
    # An entry is discarded if a later truncation has a lower index: what counts at any place is the
    # lowest truncation still to come. The next one in reading order is last in `floors`.
    floors: list[Truncation] = []
    lowest = last_index
    for position, index in reversed(truncations):
        lowest = min(lowest, index)
        floors.append((position, lowest))
    expected = from_index
    for piece in pieces[start:]:
        if expected > last_index:
            return
        name = segment_name(piece.number)
        offset = piece.start
        file = disk.open(f"{directory}/{name}")
        try:
            for frame in walk_frames(file, piece.tag, piece.start, piece.previous_crc, piece.end):
                offset = frame.end
                while floors and floors[-1][0] <= (piece.number, frame.offset):
                    floors.pop()
                if frame.kind > ENTRY_KIND_MAX or frame.index != expected:
                    continue
                if floors and frame.index > floors[-1][1]:
                    continue
                expected += 1
                payload = bytes(frame.payload)
                yield ReplayedEntry(frame.kind, frame.term, frame.index, payload, piece.number, frame.offset)
        finally:
            file.close()
        if offset != piece.end and expected <= last_index:
            raise Corrupt(name, offset, "the frame does not read back as it was written", ADVICE)
    if expected <= last_index:
        raise Corrupt(directory, 0, f"entry {expected} is missing from the log", ADVICE)
