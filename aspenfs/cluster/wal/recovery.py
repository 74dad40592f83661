"""Reads a log directory back, and decides which segments and frames are valid and what is damage.

Everything here only reads: `recover` (for `Wal.open` and `aspen check`) and `verify`. Not here: acting on the
findings (`log.py`).

An invalid frame was either torn by a power failure before it was acknowledged (cut the log there), or was
durable and is damaged now (refuse to open). To tell the two apart, each frame records how far the log was
durable when it was written. If any intact frame claims durability beyond the first bad frame, that frame had
been durable.

A *position* is (segment number, offset). A frame with `synced` > 512 *claims* the position (its segment,
`synced`). A frame with 512 claims the end of the segment before, as given by the BEGIN of its own segment.
BEGIN also claims what its payload says about the segment before.

1. Read the header of every `%016x.wal`. A wrong checksum, a number that differs from the name, or a file
   shorter than its header says: corrupt. Another cluster id or an unknown version: refuse.
2. Read the first frame of each segment. A segment *has begun* if that is a valid BEGIN.
3. Start with the lowest segment number. The chain leads from a segment to the one whose BEGIN names it as the
   segment before.
4. Within a segment, follow the frames from BEGIN as long as crc, tag, `previous` and length are right, up to
   the end given by the next segment's BEGIN, or the end of the file. Entries must be contiguous, otherwise
   corrupt.
5. The chain ends at the first position without a valid frame. That is in a segment without a successor;
   before the end that its successor gives; at the first frame of a segment that has not begun; or at the last
   frame of a segment whose last crc is not the `previous` of its successor.
6. Search everything after that position for valid frames, chained or not: the rest of that segment and all
   segments with a higher number. If one of them claims a position beyond the end of the chain, durable data
   is missing: corrupt, with the file, the offset, and the frame that proves it. Otherwise it is a torn end:
   nothing in it was acknowledged, and the log ends here. Nothing has been changed so far. The remaining steps
   happen only when the log is opened.
7. Sync the directory, write everything after the furthest claim again in place, and datasync all segments of
   the chain. After the mere end of a process this data may be in the page cache only. It is written again
   because a failed sync in that process may have left pages that the kernel considers clean although they are
   on no disk. A datasync alone would write nothing, and the next loss of power would take what had been
   acknowledged since.
8. Retire the segments that are not in the chain, each durably.
9. Add a MARK at the end of the chain and datasync. It covers the head of any torn frame there, so that this
   frame cannot become whole again by a later, partly lost write over it.
10. Continue with writer id = that of the last frame + 1, and segment number = the highest seen (including the
    spare's header) + 1.
"""

from collections.abc import Iterator
from typing import NamedTuple

from aspenfs.cluster.wal.format import (
    ADVICE,
    ENTRY_KIND_MAX,
    FIRST_FRAME,
    RawFrame,
    SegmentBegin,
    WalFrameKind,
    decode_begin,
    decode_header,
    find_frames,
    read_frame,
    segment_name,
    segment_number,
    walk_frames,
)
from aspenfs.cluster.wal.replay import SegmentSpan
from aspenfs.errors import Corrupt, StorageError
from aspenfs.seams import Disk, DiskFile

SPARE = "spare.wal"
_SEEK_ENTRIES = 256  # between two of a segment's `seek_points`


class WalSegment:
    """One open segment file of the log.

    `base` is the index before its first entry; truncations in the segment lower it. `end` is the offset after
    its last frame, `crc` the crc of that frame.
    """

    __slots__ = (
        "base",
        "begin",
        "begin_end",
        "crc",
        "end",
        "file",
        "frames",
        "last_index",
        "number",
        "seek_points",
        "size",
        "tag",
    )

    def __init__(self, number: int, size: int, tag: int, file: DiskFile) -> None:
        self.number = number
        self.size = size
        self.tag = tag
        self.file = file
        self.begin: SegmentBegin | None = None
        self.begin_end = FIRST_FRAME
        self.base = 0
        self.last_index = 0
        self.end = FIRST_FRAME
        self.crc = 0
        self.frames = 0
        self.seek_points: list[tuple[int, int, int]] = []  # index, offset and previous crc of some entries

    def span_from(self, index: int, end: int) -> SegmentSpan:
        """Returns the part that a replay from `index` must read.

        It starts at the last seek point up to `index`. When that entry was appended, all with its index or a
        higher one had been discarded, so no earlier frame matters.
        """
        assert self.begin is not None
        points = (point for point in reversed(self.seek_points) if point[0] <= index)
        _, start, crc = next(points, (0, FIRST_FRAME, self.begin.previous_crc))
        return SegmentSpan(self.number, self.base, self.tag, crc, end, start)

    @property
    def name(self) -> str:
        return segment_name(self.number)


class RecoveredLog:
    """What recovery found in a log directory. Positions are (segment number, offset)."""

    def __init__(self) -> None:
        self.segments: list[WalSegment] = []  # the chain, oldest first; files are open
        self.dropped: list[WalSegment] = []  # prepared but never begun, or after a torn tail; files are open
        self.has_spare = False  # there is a spare file whose last segment number is known
        self.first_index = 1
        self.last_index = 0
        self.hard_state: tuple[int, bytes] | None = None
        self.writer_id = 0
        self.synced: tuple[int, int] = (0, 0)  # the furthest durability that any frame claims
        self.truncations: list[tuple[tuple[int, int], int]] = []  # see `replay.Truncation`
        self.torn_bytes = 0  # intact or torn frames after the end, not part of the log
        self.next_number = 1

    def close(self) -> None:
        for segment in self.segments + self.dropped:
            segment.file.close()

    def take(self, segment: WalSegment, frame: RawFrame) -> None:
        """Records the next frame of the chain. Raises Corrupt if it cannot follow the previous one."""
        kind = frame.kind
        if kind <= ENTRY_KIND_MAX:
            if frame.index != self.last_index + 1:
                cause = f"entries are out of sequence: entry {frame.index} follows entry {self.last_index}"
                raise Corrupt(segment.name, frame.offset, cause, ADVICE)
            self.last_index = frame.index
            if not frame.index % _SEEK_ENTRIES:
                segment.seek_points.append((frame.index, frame.offset, frame.previous))
        elif kind == WalFrameKind.HARD_STATE:
            self.hard_state = (frame.term, bytes(frame.payload))
        elif kind == WalFrameKind.TRUNCATE:
            self.last_index = frame.index
            self.first_index = min(self.first_index, frame.index + 1)
            segment.base = min(segment.base, frame.index)
            self.truncations.append(((segment.number, frame.offset), frame.index))
        elif kind == WalFrameKind.RESET:
            self.last_index = frame.index
            self.first_index = frame.index + 1
            segment.base = frame.index
            self.truncations.append(((segment.number, frame.offset), 0))
        elif kind != WalFrameKind.MARK:
            cause = f"frame type {kind} is not supported by this release"
            raise Corrupt(segment.name, frame.offset, cause, "run the aspenfs release that wrote it")
        self._note(segment, frame)

    def begin(self, segment: WalSegment, frame: RawFrame, begin: SegmentBegin) -> None:
        """Records the BEGIN frame of the chain's next segment. Raises Corrupt if its index does not fit."""
        if not self.segments:
            self.first_index = begin.index + 1
            self.last_index = begin.index
            self.hard_state = begin.hard_state
        elif begin.index != self.last_index:
            cause = (
                f"the segment continues after entry {begin.index}, "
                f"but the previous one ends with entry {self.last_index}"
            )
            raise Corrupt(segment.name, FIRST_FRAME, cause, ADVICE)
        if begin.previous_synced:
            self.synced = max(self.synced, (begin.previous_segment, begin.previous_synced))
        segment.base = segment.last_index = begin.index
        segment.begin = begin
        segment.begin_end = frame.end
        self.segments.append(segment)
        self._note(segment, frame)

    def _note(self, segment: WalSegment, frame: RawFrame) -> None:
        segment.end = frame.end
        segment.crc = frame.crc
        segment.last_index = self.last_index
        segment.frames += 1
        self.writer_id = frame.writer_id
        if frame.synced:
            self.synced = (segment.number, frame.synced)


def recover(disk: Disk, directory: str, cluster_id: bytes | None) -> RecoveredLog:
    """Reads the log in `directory` (steps 1-6 above). `cluster_id` None accepts any cluster.

    Raises Corrupt for damage, StorageError for a log of another cluster or a newer format.
    """
    recovered = RecoveredLog()
    candidates = _open_segments(disk, directory, cluster_id, recovered)
    try:
        _follow_chain(candidates, recovered)
    except BaseException:
        for segment in candidates:
            segment.file.close()
        raise
    return recovered


def _open_segments(
    disk: Disk, directory: str, cluster_id: bytes | None, found: RecoveredLog
) -> list[WalSegment]:
    segments: list[WalSegment] = []
    try:
        for name in disk.list(directory):
            if name == SPARE:
                number = _spare_number(disk, f"{directory}/{name}")
                if number is not None:
                    found.has_spare = True
                    found.next_number = max(found.next_number, number + 1)
                continue
            number = segment_number(name)
            if number is None:
                continue
            segment = _open_segment(disk, directory, number, cluster_id)
            segments.append(segment)
            found.next_number = max(found.next_number, number + 1)
    except BaseException:
        for segment in segments:
            segment.file.close()
        raise
    return segments


def _open_segment(disk: Disk, directory: str, number: int, cluster_id: bytes | None) -> WalSegment:
    name = segment_name(number)
    file = disk.open(f"{directory}/{name}")
    try:
        header = decode_header(file, name)
        if header.number != number:
            raise Corrupt(name, 0, f"the file holds segment {header.number}, not {number}", ADVICE)
        if cluster_id is not None and header.cluster_id != cluster_id:
            raise StorageError(
                f"{name}: this log belongs to cluster {header.cluster_id.hex()}, not to {cluster_id.hex()}; "
                "give this node the state directory of its own cluster"
            )
        size = file.size()
        if size < header.size:
            raise Corrupt(name, size, f"the file was created with {header.size} bytes and is cut off", ADVICE)
    except BaseException:
        file.close()
        raise
    return WalSegment(number, header.size, header.tag, file)


def _spare_number(disk: Disk, path: str) -> int | None:
    file = disk.open(path)
    try:
        return decode_header(file, path).number
    except StorageError:
        return None  # half made, or by another release: its contents must be wiped
    finally:
        file.close()


def _follow_chain(candidates: list[WalSegment], found: RecoveredLog) -> None:
    """Reads the chain into `found`, up to the first position without a valid frame (steps 2-6 above)."""
    begins: dict[int, tuple[RawFrame, SegmentBegin]] = {}  # by the number of each segment that has begun
    successors: dict[int, WalSegment] = {}  # by the number of the segment before
    for segment in candidates:
        frame = read_frame(segment.file, segment.tag, FIRST_FRAME)
        begin = decode_begin(frame) if frame is not None else None
        if frame is not None and begin is not None:
            segment.begin = begin
            begins[segment.number] = (frame, begin)
            if begin.previous_segment in successors:
                raise Corrupt(segment.name, FIRST_FRAME, "two segments have the same predecessor", ADVICE)
            successors[begin.previous_segment] = segment
    here: WalSegment | None = candidates[0] if candidates else None
    while here is not None:
        if here.number not in begins:
            _check_torn_tail(found, candidates, (here.number, FIRST_FRAME))
            return
        found.begin(here, *begins[here.number])
        successor = successors.get(here.number)
        next_begin = successor.begin if successor is not None else None
        limit = next_begin.previous_end if next_begin is not None else here.size
        last_offset = FIRST_FRAME
        for frame in walk_frames(here.file, here.tag, here.end, here.crc, limit):
            found.take(here, frame)
            last_offset = frame.offset
        if next_begin is None or here.end != limit:
            _check_torn_tail(found, candidates, (here.number, here.end))
            return
        if here.crc != next_begin.previous_crc:
            # The frames chain, but they are not those that were there when the successor was begun.
            _check_torn_tail(found, candidates, (here.number, last_offset))
            return
        here = successor


def _check_torn_tail(found: RecoveredLog, candidates: list[WalSegment], bad: tuple[int, int]) -> None:
    """Ends the chain at `bad`. Raises Corrupt if any frame shows that the log had been durable beyond it."""
    number, offset = bad
    for segment in candidates:
        if segment.number < number:
            continue
        start = offset if segment.number == number else FIRST_FRAME
        for frame in find_frames(segment.file, segment.tag, start, segment.size):
            if any(hint > bad for hint in _synced_hints(segment, frame)):
                raise _locate_damage(candidates, bad, segment, frame)
            found.torn_bytes += frame.end - frame.offset
    assert found.synced <= bad
    chain = {segment.number for segment in found.segments}
    found.dropped = [segment for segment in candidates if segment.number not in chain]


def _locate_damage(
    candidates: list[WalSegment], bad: tuple[int, int], witness: WalSegment, frame: RawFrame
) -> Corrupt:
    """Returns the error that locates the damage: at `bad`, or in a segment between `bad` and `witness`."""
    proof = f"but {witness.name} at offset {frame.offset} shows that it had been written and synced"
    by_number = {segment.number: segment for segment in candidates}
    bad_number, bad_offset = bad
    here: WalSegment | None = witness
    while here is not None and here.number != bad_number:
        if here.begin is None:
            return Corrupt(here.name, FIRST_FRAME, f"no valid first frame, {proof}", ADVICE)
        number = here.begin.previous_segment
        here = by_number.get(number)
        if here is None:
            return Corrupt(segment_name(number), 0, f"the file is missing, {proof}", ADVICE)
    return Corrupt(segment_name(bad_number), bad_offset, f"no valid frame here, {proof}", ADVICE)


def _synced_hints(segment: WalSegment, frame: RawFrame) -> Iterator[tuple[int, int]]:
    """Yields the positions below which the log was durable when `frame` was written."""
    if frame.synced > FIRST_FRAME:
        yield segment.number, frame.synced
    elif frame.synced and segment.begin is not None:
        # All segments before were durable. Only an intact BEGIN frame records where they ended.
        yield segment.begin.previous_segment, segment.begin.previous_end
    begin = decode_begin(frame)
    if begin is not None and begin.previous_synced:
        yield begin.previous_segment, begin.previous_synced


class SegmentReport(NamedTuple):
    name: str
    first_index: int  # of the entries in it, superseded ones included
    last_index: int
    frames: int
    used_bytes: int
    size_bytes: int


class WalReport(NamedTuple):
    """The findings of `aspen check` on a log. `problem` is None when the log can be opened."""

    segments: list[SegmentReport]
    first_index: int
    last_index: int
    hard_state: tuple[int, bytes] | None
    unsynced_bytes: int  # frames after the last durable point that a frame claims
    torn_bytes: int  # written but after the end: will be dropped when the log is opened
    problem: str | None


def verify(disk: Disk, directory: str, cluster_id: bytes | None = None) -> WalReport:
    """Checks all valid frames of a log without changing it. The log must not be open for appending."""
    try:
        recovered = recover(disk, directory, cluster_id)
    except StorageError as error:
        return WalReport([], 0, 0, None, 0, 0, str(error))
    segments = [
        SegmentReport(s.name, s.base + 1, s.last_index, s.frames, s.end, s.size) for s in recovered.segments
    ]
    unsynced = 0
    for segment in recovered.segments:
        number, offset = recovered.synced
        if segment.number >= number:
            unsynced += segment.end - (offset if segment.number == number else FIRST_FRAME)
    recovered.close()
    return WalReport(
        segments,
        recovered.first_index,
        recovered.last_index,
        recovered.hard_state,
        unsynced,
        recovered.torn_bytes,
        None,
    )
