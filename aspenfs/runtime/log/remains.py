"""What is left of a log that recovery refuses: the entries that still continue a state.

Frames are searched for by their tag, so damage among the entries that the state has costs nothing.
Belongs here: reading. Not here: making a new log of them (`daemon/repair.py`).
"""

from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

from aspenfs.runtime.log.format import (
    ENTRY_KIND_MAX,
    FIRST_FRAME,
    Kind,
    RawFrame,
    find_frames,
    segment_number,
    segment_tag,
)
from aspenfs.seams import Disk


class LogRemains(NamedTuple):
    base: int  # the entries continue after this index
    entries: list[RawFrame]  # without a gap
    last_index: int  # the highest one that any intact frame names
    last_term: int


def collect_entries(disk: Disk, directory: str, cluster_id: bytes, applied: int) -> LogRemains:
    """The entries after `applied`, up to the first damaged frame among them; if the log begins later than
    that, those from its beginning. OSError."""
    applied = max(applied, _beginning(disk, directory, cluster_id))
    entries: list[RawFrame] = []
    last_index, last_term, crc, is_broken = applied, 0, 0, False
    for frame in _intact_frames(disk, directory, cluster_id):
        last_index, last_term = max(last_index, frame.index), max(last_term, frame.term)
        is_broken = is_broken or (bool(entries) and frame.previous != crc)
        crc = frame.crc
        if is_broken:
            continue
        if frame.kind in (Kind.TRUNCATE, Kind.RESET):
            del entries[max(0, frame.index - applied) :]
        elif frame.kind <= ENTRY_KIND_MAX and frame.index == applied + len(entries) + 1:
            entries.append(frame)
    return LogRemains(applied, entries, last_index, last_term)


def _beginning(disk: Disk, directory: str, cluster_id: bytes) -> int:
    """The index after which the oldest intact frames continue."""
    index = 0
    for frame in _intact_frames(disk, directory, cluster_id):
        if frame.kind <= ENTRY_KIND_MAX:
            return index or frame.index - 1
        if frame.kind == Kind.RESET or not index:
            index = frame.index
    return index


def _intact_frames(disk: Disk, directory: str, cluster_id: bytes) -> Iterator[RawFrame]:
    for name in sorted(disk.list(directory)):
        if (number := segment_number(name)) is not None:
            with closing(disk.open(f"{directory}/{name}")) as file:
                yield from find_frames(file, segment_tag(cluster_id, number), FIRST_FRAME, file.size())
