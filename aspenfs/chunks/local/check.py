"""Iterates over all stored chunks: to verify them for `aspen check`, or to list their digests."""

from collections.abc import Iterator
from typing import NamedTuple

from aspenfs.chunks.local.format import (
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    SegmentTable,
    location_of,
    record_size,
)
from aspenfs.chunks.local.index import ChunkIndex
from aspenfs.chunks.local.segment_files import ChunkSegment
from aspenfs.chunks.local.segments import SegmentSet
from aspenfs.errors import Corrupt


class ChunkCheckResult(NamedTuple):
    """The result of verifying one chunk. `problem` is None if it is intact; `digest` is None if
    unreadable.
    """

    digest: bytes | None
    problem: Corrupt | None


def verify(
    segments: SegmentSet, index: ChunkIndex, damaged: dict[int, int], *, quarantine: bool
) -> Iterator[ChunkCheckResult]:
    """Verifies the chunks one by one, and yields a result for each. With `quarantine`, removes damaged ones.

    Chunks that are stored, moved or deleted meanwhile may or may not be included.
    """
    for number in sorted(segments.segments):
        segment = segments.segments.get(number)
        if segment is None:
            continue
        table = segments.files.table(segment)
        for offset, size in list(table.damaged):
            what = "the segment's header" if offset < SEGMENT_HEADER_BYTES else "a stretch of lost records"
            advice = "its chunks are missing: restore them from a peer or a backup"
            yield ChunkCheckResult(None, Corrupt(segment.path, offset, f"{what}, {size} bytes", advice))
        for prefix, offset, length in table.chunks():
            location = location_of(number, offset)
            if number not in segments.segments or not index.contains(prefix, location):
                continue
            digest: bytes | None = None
            try:
                header = segments.files.header(location)
                digest = header.digest
                segments.files.chunk(location, header)
            except Corrupt as problem:
                damaged[location] = prefix
                if quarantine:
                    _put_aside(segments, segment, offset, RECORD_HEADER_BYTES + length)
                    segments.append_tombstone(digest or bytes(32), location, length)
                    index.remove(prefix, location)
                    damaged.pop(location, None)
                    segment.live -= record_size(length)
                yield ChunkCheckResult(digest, problem)
            else:
                damaged.pop(location, None)
                yield ChunkCheckResult(digest, None)
        if quarantine and number in segments.segments:
            _clear(segments, segment, table)


def walk(segments: SegmentSet, index: ChunkIndex, only: int | None) -> Iterator[bytes]:
    """Yields the digest of each chunk in all segments, or in the segment `only`."""
    for number in sorted(segments.segments) if only is None else (only,):
        segment = segments.segments.get(number)
        if segment is None:
            continue
        for prefix, offset, _ in segments.files.table(segment).chunks():
            location = location_of(number, offset)
            if number in segments.segments and index.contains(prefix, location):
                try:
                    digest = segments.files.header(location).digest
                except Corrupt:
                    continue  # a read of the chunk, or `verify`, reports the damage
                yield digest


def _clear(segments: SegmentSet, segment: ChunkSegment, table: SegmentTable) -> None:
    """Saves a segment's unparsable ranges aside and forgets them, so that it can be compacted again."""
    if table.damaged:
        for offset, size in table.damaged:
            _put_aside(segments, segment, offset, size)
        table.damaged = []
        segments.files.replace_table(segment, table)
    segment.kept = False


def _put_aside(segments: SegmentSet, segment: ChunkSegment, offset: int, size: int) -> None:
    try:
        data = segments.files.raw(segment, offset, size)
    except Corrupt:
        data = b""  # the disk does not give the bytes at all
    segments.files.save_aside(f"{segment.id:08x}-{offset:08x}", data)
