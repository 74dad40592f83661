"""Rebuilds a segment's table from its records, after a crash or when the table file is lost.

Every record states how far the segment was durable when it was written. The greatest such offset in a
readable record is the *synced position*. An unreadable header before it is media damage: it is reported and
kept, and the scan continues after it. Beyond the synced position, a power failure may have left any mixture
of old and new sectors. There each chunk is verified against its digest, and dropped if it fails, since it was
never acknowledged.
"""

import errno
from collections.abc import Iterator
from typing import Final, NamedTuple

from aspenfs.chunks.local.format import (
    CHUNK,
    RECORD_HEADER_BYTES,
    RECORD_MAGIC_BYTES,
    SEGMENT_HEADER_BYTES,
    TOMBSTONE_BYTES,
    RecordHeader,
    SegmentTable,
    decode_record_header,
    decode_segment_header,
    decode_tombstone,
    digest_of,
    location_of,
    prefix_of,
    record_size,
)
from aspenfs.seams import DiskFile

_WINDOW_BYTES: Final = 8 << 10
_SEARCH_BYTES: Final = 1 << 20


class ScanResult(NamedTuple):
    table: SegmentTable
    synced: int
    dropped_bytes: int  # incomplete records beyond the synced position


def scan(file: DiskFile, segment: int) -> ScanResult:
    """Scans a segment's record headers, and verifies the data beyond the synced position.

    Intact records beyond that position are rewritten with the same bytes. If a sync failed in the previous
    process, the kernel considers those pages clean although the disk lacks them, and only a new write makes
    the next sync store them.
    """
    size = file.size()
    records: list[tuple[int, RecordHeader]] = []
    gaps: list[tuple[int, int]] = []
    window = _Window(file)
    for offset, header, stop in _walk(window, segment, size):
        if header is None:
            gaps.append((offset, stop))
        else:
            records.append((offset, header))
    synced = max((header.synced for _, header in records), default=0)
    table = SegmentTable()
    dropped = 0
    if synced and decode_segment_header(window.read(0, SEGMENT_HEADER_BYTES)) is None:
        table.damaged.append((0, SEGMENT_HEADER_BYTES))
    for start, stop in gaps:
        if start < synced:
            table.damaged.append((start, stop - start))
        else:
            dropped += stop - start
    # After a gap, an apparent tombstone may be part of a user's data, so it is ignored. Restoring a deleted
    # chunk is harmless; deleting a live one is not.
    trusted = gaps[0][0] if gaps else size  # the offset at which the first gap starts
    for offset, header in records:
        stop = offset + RECORD_HEADER_BYTES + header.length
        if header.kind == CHUNK:
            if (stop > synced or offset >= trusted) and not _confirm(file, segment, offset, header):
                dropped += stop - offset
                continue
            table.add_chunk(prefix_of(header.digest), offset, header.length)
        else:
            payload = file.pread(TOMBSTONE_BYTES, offset + RECORD_HEADER_BYTES)
            tombstone = decode_tombstone(payload, offset, header)
            if tombstone is None or offset >= trusted:
                dropped += stop - offset
                continue
            if stop > synced:
                _rewrite(file, payload, offset + RECORD_HEADER_BYTES)
                _rewrite(file, file.pread(RECORD_HEADER_BYTES, offset), offset)
            table.add_tombstone(tombstone)
        table.end = offset + record_size(header.length)
    return ScanResult(table, synced, dropped)


def _confirm(file: DiskFile, segment: int, offset: int, header: RecordHeader) -> bool:
    """Returns whether a chunk matches its digest, and rewrites its record if so (see `scan`)."""
    chunk = file.pread(header.length, offset + RECORD_HEADER_BYTES)
    if digest_of(chunk) != header.digest:
        return False
    _rewrite(file, chunk, offset + RECORD_HEADER_BYTES)
    _rewrite(file, file.pread(RECORD_HEADER_BYTES, offset), offset)
    return True


def _rewrite(file: DiskFile, data: bytes, offset: int) -> None:
    try:
        file.pwrite(data, offset)
    except OSError as error:
        # A copy-on-write file system needs room for this; a full disk must still open.
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise


class _Window:
    """A read buffer that serves several small, ascending reads from one read of the file."""

    __slots__ = ("_data", "_file", "_start")

    def __init__(self, file: DiskFile) -> None:
        self._file = file
        self._data = b""
        self._start = 0

    def read(self, offset: int, size: int) -> bytes:
        at = offset - self._start
        if at < 0 or at + size > len(self._data):
            self._data = self._file.pread(_WINDOW_BYTES, offset)
            self._start = offset
            at = 0
        return self._data[at : at + size]

    def find(self, magic: bytes, offset: int, size: int) -> int:
        """Returns the first 8-byte aligned offset of `magic` at or after `offset`, or -1."""
        while offset < size:
            data = self._file.pread(_SEARCH_BYTES, offset)
            at = data.find(magic)
            while at >= 0:
                if not (offset + at) & 7:
                    return offset + at
                at = data.find(magic, at + 1)
            offset += _SEARCH_BYTES  # aligned places never straddle two reads
        return -1


def _walk(window: _Window, segment: int, size: int) -> Iterator[tuple[int, RecordHeader | None, int]]:
    """Yields (offset, header, end) for each record, and (offset, None, end) for each unparsable range."""
    offset = SEGMENT_HEADER_BYTES
    while offset < size:
        header = _header_at(window, segment, offset, size)
        if header is not None:
            stop = offset + record_size(header.length)
            yield offset, header, stop
            offset = stop
            continue
        start = offset
        offset = (offset + 8) & ~7
        while header is None:
            offset = window.find(RECORD_MAGIC_BYTES, offset, size)
            if offset < 0:
                offset = size
                break
            header = _header_at(window, segment, offset, size)
            if header is None:
                offset += 8
        yield start, None, offset


def _header_at(window: _Window, segment: int, offset: int, size: int) -> RecordHeader | None:
    data = window.read(offset, RECORD_HEADER_BYTES)
    header = decode_record_header(data, location_of(segment, offset))
    if header is None or offset + RECORD_HEADER_BYTES + header.length > size:
        return None
    return header
