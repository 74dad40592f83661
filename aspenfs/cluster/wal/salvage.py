"""Salvages from a damaged log the entries that still continue the state.

Frames are searched for by their tag, so damage among entries that are already applied costs nothing. Not
here: making a new log of the entries (`daemon/check/repair.py`).
"""

from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

from aspenfs.cluster.wal.format import (
    ENTRY_KIND_MAX,
    FIRST_FRAME,
    RawFrame,
    WalFrameKind,
    find_frames,
    segment_number,
    segment_tag,
)
from aspenfs.seams import Disk


class SalvagedLog(NamedTuple):
    base: int  # the entries continue after this index
    entries: list[RawFrame]  # without a gap
    last_index: int  # the highest one that any intact frame names
    last_term: int


def collect_entries(disk: Disk, directory: str, cluster_id: bytes, applied: int) -> SalvagedLog:
    """Returns the entries after `applied`, up to the first damaged frame among them. May raise OSError.

    If the log begins later than `applied`, they start at its beginning.
    """
    applied = max(applied, _first_base(disk, directory, cluster_id))
    entries: list[RawFrame] = []
    last_index = applied
    last_term = 0
    crc = 0
    is_broken = False
    for frame in _intact_frames(disk, directory, cluster_id):
        last_index = max(last_index, frame.index)
        last_term = max(last_term, frame.term)
        # After the first entry, a frame that does not chain to the one before marks a hole.
        is_broken = is_broken or (bool(entries) and frame.previous != crc)
        crc = frame.crc
        if is_broken:
            continue
        if frame.kind in (WalFrameKind.TRUNCATE, WalFrameKind.RESET):
            del entries[max(0, frame.index - applied) :]
        elif frame.kind <= ENTRY_KIND_MAX and frame.index == applied + len(entries) + 1:
            entries.append(frame)
    return SalvagedLog(applied, entries, last_index, last_term)


def _first_base(disk: Disk, directory: str, cluster_id: bytes) -> int:
    """Returns the index after which the oldest intact frames continue."""
    index = 0
    for frame in _intact_frames(disk, directory, cluster_id):
        if frame.kind <= ENTRY_KIND_MAX:
            return index or frame.index - 1
        if frame.kind == WalFrameKind.RESET or not index:
            index = frame.index
    return index


def _intact_frames(disk: Disk, directory: str, cluster_id: bytes) -> Iterator[RawFrame]:
    for name in sorted(disk.list(directory)):
        if (number := segment_number(name)) is not None:
            with closing(disk.open(f"{directory}/{name}")) as file:
                yield from find_frames(file, segment_tag(cluster_id, number), FIRST_FRAME, file.size())
