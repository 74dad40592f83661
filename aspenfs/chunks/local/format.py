"""The on-disk format of segment files and their tables (docs/dev/design/chunks.md, format 1).

This module only encodes and decodes; it does no file access. Decoders return None for damaged bytes. All
numbers are little-endian.
"""

import struct
import sys
from array import array
from collections.abc import Iterator
from typing import Final, NamedTuple

from blake3 import blake3
from crc32c import crc32c

VERSION: Final = 1
DIGEST_BYTES: Final = 32
SEGMENT_SUFFIX: Final = ".segment"
TABLE_SUFFIX: Final = ".table"

CHUNK: Final = 1
TOMBSTONE: Final = 2

RECORD_MAGIC: Final = 0xB10BC4A5
RECORD_MAGIC_BYTES: Final = RECORD_MAGIC.to_bytes(4, "little")
_SEGMENT_MAGIC: Final = b"ASPNBLOB"
_TABLE_MAGIC: Final = b"ASPNBTAB"

# magic, version, segment id, reserved; then the crc of these
_SEGMENT: Final = struct.Struct("<8sB7xQI")
SEGMENT_HEADER_BYTES: Final = _SEGMENT.size + 4
# kind, length, synced, check, digest
_RECORD_BODY: Final = struct.Struct("<B3xIII32s")
# magic, the crc of the record's location and body, and then that body
_RECORD: Final = struct.Struct("<IIB3xIII32s")
RECORD_HEADER_BYTES: Final = _RECORD.size
_U32X2: Final = struct.Struct("<II")
_PLACE: Final = struct.Struct("<Q")
# the location of the deleted chunk, its length, reserved
_TOMBSTONE: Final = struct.Struct("<QII")
TOMBSTONE_BYTES: Final = _TOMBSTONE.size
# magic, version, segment id, end, chunks, tombstones, damaged ranges; then the crc of all but itself
_TABLE: Final = struct.Struct("<8sB7xQQIII")

assert (SEGMENT_HEADER_BYTES, RECORD_HEADER_BYTES, TOMBSTONE_BYTES) == (32, 56, 16)
assert (array("I").itemsize, array("Q").itemsize) == (4, 8)


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """Returns the digest that identifies a chunk: BLAKE3, 256 bits."""
    return blake3(data).digest()


def prefix_of(digest: bytes) -> int:
    """Returns the first 64 bits of a digest, which are its key in the index."""
    return int.from_bytes(digest[:8], "big")


def location_of(segment: int, offset: int) -> int:
    """Returns a record's location: its segment's id in the high 32 bits, and its offset in the low ones."""
    return segment << 32 | offset


def record_size(length: int) -> int:
    """Returns the size of a record with `length` bytes of payload, including its header and 8-byte
    alignment.
    """
    return (RECORD_HEADER_BYTES + length + 7) & ~7


def segment_name(segment: int) -> str:
    return f"{segment:08x}{SEGMENT_SUFFIX}"


def table_name(segment: int) -> str:
    return f"{segment:08x}{TABLE_SUFFIX}"


class SegmentHeader(NamedTuple):
    version: int
    segment: int


def encode_segment_header(segment: int) -> bytes:
    head = _SEGMENT.pack(_SEGMENT_MAGIC, VERSION, segment, 0)
    return head + crc32c(head).to_bytes(4, "little")


def decode_segment_header(data: bytes) -> SegmentHeader | None:
    if len(data) < SEGMENT_HEADER_BYTES:
        return None
    head = data[: _SEGMENT.size]
    magic, version, segment, _ = _SEGMENT.unpack(head)
    if magic != _SEGMENT_MAGIC or int.from_bytes(data[_SEGMENT.size :][:4], "little") != crc32c(head):
        return None
    return SegmentHeader(version, segment)


class RecordHeader(NamedTuple):
    """The header of a record. The segment was durable up to the offset `synced` when the record was
    written.
    """

    kind: int
    length: int
    synced: int
    check: int  # the crc of a tombstone's payload; 0 for a chunk, which its digest verifies
    digest: bytes


def encode_record_header(
    location: int, kind: int, length: int, synced: int, check: int, digest: bytes
) -> bytes:
    body = _RECORD_BODY.pack(kind, length, synced, check, digest)
    # The checksum covers the location. A copy of a segment stored as a user's file is full of valid-looking
    # records, but none of them is at its own location.
    return _U32X2.pack(RECORD_MAGIC, crc32c(body, crc32c(_PLACE.pack(location)))) + body


def decode_record_header(data: bytes, location: int) -> RecordHeader | None:
    """Decodes the header read at `location`. Returns None unless `data` is exactly one intact header."""
    if len(data) != RECORD_HEADER_BYTES:
        return None
    magic, crc, kind, length, synced, check, digest = _RECORD.unpack(data)
    if magic != RECORD_MAGIC or crc != crc32c(data[8:], crc32c(_PLACE.pack(location))):
        return None
    if kind not in (CHUNK, TOMBSTONE) or synced > location & 0xFFFFFFFF:
        return None
    return RecordHeader(kind, length, synced, check, digest)


class Tombstone(NamedTuple):
    """A record that marks the chunk at the location `target` as deleted. It never affects another copy."""

    offset: int
    target: int
    length: int


def encode_tombstone(target: int, length: int) -> bytes:
    return _TOMBSTONE.pack(target, length, 0)


def decode_tombstone(payload: bytes, offset: int, header: RecordHeader) -> Tombstone | None:
    if len(payload) != TOMBSTONE_BYTES or crc32c(payload) != header.check:
        return None
    target, length, _ = _TOMBSTONE.unpack(payload)
    return Tombstone(offset, target, length)


class SegmentTable:
    """The positions of all records in one segment, stored in columns: 16 bytes per chunk or tombstone.

    `end` is the end of the last complete record. `damaged` lists ranges (offset, bytes) that were synced once
    but can no longer be parsed.
    """

    __slots__ = ("_dead", "_lengths", "_offsets", "_prefixes", "damaged", "end")

    def __init__(self) -> None:
        self._prefixes = array("Q")
        self._offsets = array("I")
        self._lengths = array("I")
        # The tombstones, in a column for each field of `Tombstone`: offset, target and length.
        self._dead: tuple[array[int], array[int], array[int]] = (array("I"), array("Q"), array("I"))
        self.damaged: list[tuple[int, int]] = []
        self.end = SEGMENT_HEADER_BYTES

    def add_chunk(self, prefix: int, offset: int, length: int) -> None:
        self._prefixes.append(prefix)
        self._offsets.append(offset)
        self._lengths.append(length)

    def add_tombstone(self, tombstone: Tombstone) -> None:
        for column, value in zip(self._dead, tombstone, strict=True):
            column.append(value)

    def chunks(self) -> Iterator[tuple[int, int, int]]:
        """Yields (digest prefix, offset, length) of each chunk by offset, including chunks added
        meanwhile.
        """
        return zip(self._prefixes, self._offsets, self._lengths, strict=False)

    def tombstones(self) -> Iterator[Tombstone]:
        return map(Tombstone, *self._dead, strict=False)

    def counts(self) -> tuple[int, int]:
        """Returns the number of chunks and the number of tombstones."""
        return len(self._offsets), len(self._dead[0])

    def encode(self, segment: int) -> bytes:
        chunks, tombstones = self.counts()
        ranges = array("I", [number for pair in self.damaged for number in pair])
        head = _TABLE.pack(_TABLE_MAGIC, VERSION, segment, self.end, chunks, tombstones, len(self.damaged))
        dead_offsets, dead_targets, dead_lengths = self._dead
        columns = (self._prefixes, dead_targets, self._offsets, self._lengths, dead_offsets, dead_lengths)
        body = b"".join((head, *map(_column_bytes, (*columns, ranges))))
        return body + crc32c(body).to_bytes(4, "little")

    @classmethod
    def decode(cls, data: bytes, segment: int) -> SegmentTable | None:
        """Decodes a table file. Returns None unless it is complete, intact, in this format, and for
        `segment`.
        """
        if len(data) < _TABLE.size + 4 or int.from_bytes(data[-4:], "little") != crc32c(data[:-4]):
            return None
        magic, version, owner, end, chunks, tombstones, damaged = _TABLE.unpack_from(data)
        size = _TABLE.size + 16 * (chunks + tombstones) + 8 * damaged + 4
        if (magic, version, owner) != (_TABLE_MAGIC, VERSION, segment) or len(data) != size:
            return None
        table = cls()
        table.end = end
        ranges = array("I")
        at = _TABLE.size
        dead_offsets, dead_targets, dead_lengths = table._dead
        for column, count in (
            (table._prefixes, chunks),
            (dead_targets, tombstones),
            (table._offsets, chunks),
            (table._lengths, chunks),
            (dead_offsets, tombstones),
            (dead_lengths, tombstones),
            (ranges, 2 * damaged),
        ):
            stop = at + count * column.itemsize
            column.frombytes(data[at:stop])
            if sys.byteorder == "big":
                column.byteswap()
            at = stop
        table.damaged = list(zip(ranges[::2], ranges[1::2], strict=True))
        return table


def _column_bytes(column: array[int]) -> bytes:
    if sys.byteorder == "big":
        column = column[:]
        column.byteswap()
    return column.tobytes()
