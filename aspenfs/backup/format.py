"""Encodes and decodes the frames of a backup file, which form a chain of digests (docs/dev/design/backup.md).

    file    magic "ASPENBAK", format u32, zero u32, then frames
    frame   length of the payload u32, kind u8, three zeros, digest 32 bytes, payload

The format number is the feature level of the rows; a release that does not support it must not restore them.
All levels have the same frames. All numbers are little-endian. A frame's digest is BLAKE3 over the previous
digest (for the first frame, the 16 bytes of the file's head), its own first 8 bytes, and BLAKE3 of its
payload. So no frame can be changed, reordered, omitted or added, and the last digest identifies the whole
file.

This module does no I/O. `verification.py` and `online_backup.py` define the sequence of frames.
"""

from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack
from blake3 import blake3

from aspenfs.errors import Corrupt
from aspenfs.limits import BACKUP_FRAME_BYTES_MAX
from aspenfs.state_machine import levels

MAGIC: Final = b"ASPENBAK"
FILE_HEAD: Final = Struct("<8sII")  # magic, format, zero
_FRAME: Final = Struct("<IB3x")  # length of the payload, kind
DIGEST_BYTES: Final = 32
FRAME_HEAD_BYTES: Final = _FRAME.size + DIGEST_BYTES

_ADVICE: Final = "this backup cannot be used; take another one"


class BackupFrameKind(IntEnum):
    HEADER = 1  # the first frame: a msgpack map, see BackupHeader
    ROWS = 2  # rows (state_machine/rows.py), all in key order
    CHUNK = 3  # a chunk; its name is BLAKE3 of the payload. In the order of the names
    LOST = 4  # the name of a chunk that could not be read, and why: 32 bytes, then text
    END = 5  # the last frame: a msgpack map, see BackupTrailer


class BackupHeader(NamedTuple):
    """The first frame of a backup: its origin. `index` and `term` identify the last log entry that it
    includes.
    """

    cluster_id: bytes
    cluster: str
    node: int  # which wrote it
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    term: int
    created_ns: int  # wall clock
    release: str
    rows: int  # an estimate
    row_bytes: int  # an estimate
    kept_until_ns: int = 0  # if not 0, the backup is thin: it omits chunks that an object store keeps so long


class BackupTrailer(NamedTuple):
    """The last frame of a backup: totals and a digest of its content."""

    rows: int
    row_bytes: int  # of ROWS payloads
    state_digest: bytes  # BLAKE3 of all of them, as kv.apply.state_hash has it
    blobs: int  # the number of chunks; the names of these fields are stored
    blob_bytes: int
    lost: int


class BackupFrame(NamedTuple):
    """One decoded frame. `offset` is its position in the file; `payload_digest` is BLAKE3 of `payload`."""

    offset: int
    kind: int
    payload: bytes
    payload_digest: bytes


def file_head(level: int = levels.FIRST) -> bytes:
    return FILE_HEAD.pack(MAGIC, level, 0)


def pack(value: BackupHeader | BackupTrailer) -> bytes:
    fields = value._asdict()
    if fields.get("kept_until_ns") == 0:  # a complete backup has the header of release 0.1.0
        del fields["kept_until_ns"]
    packed: bytes = msgpack.packb(fields)
    return packed


def header_of(fields: object) -> BackupHeader | None:
    """Returns the header of a backup or a restore point, or None if a field is missing or invalid."""
    match fields:
        case {
            "cluster_id": bytes(cluster_id),
            "cluster": str(cluster),
            "node": int(node),
            "index": int(index),
            "term": int(term),
            "created_ns": int(created_ns),
            "release": str(release),
            "rows": int(rows),
            "row_bytes": int(row_bytes),
            **more,
        } if type(kept_ns := more.get("kept_until_ns", 0)) is int:
            return BackupHeader(
                cluster_id, cluster, node, index, term, created_ns, release, rows, row_bytes, kept_ns
            )
    return None


def unpack_header(frame: BackupFrame, name: str) -> BackupHeader:
    header = header_of(_unpacked(frame, name))
    if header is None:
        raise corrupt(name, frame.offset, "the header has missing or invalid fields")
    return header


def unpack_end(frame: BackupFrame, name: str) -> BackupTrailer:
    match _unpacked(frame, name):
        case {
            "rows": int(rows),
            "row_bytes": int(row_bytes),
            "state_digest": bytes(state_digest),
            "blobs": int(blobs),
            "blob_bytes": int(blob_bytes),
            "lost": int(lost),
        }:
            return BackupTrailer(rows, row_bytes, state_digest, blobs, blob_bytes, lost)
    raise corrupt(name, frame.offset, "the end frame has missing or invalid fields")


def _unpacked(frame: BackupFrame, name: str) -> Any:
    try:
        return msgpack.unpackb(frame.payload)
    except (ValueError, msgpack.UnpackException) as error:
        raise corrupt(name, frame.offset, f"invalid msgpack: {error}") from error


def corrupt(name: str, offset: int, cause: str) -> Corrupt:
    return Corrupt(name, offset, cause, _ADVICE)


class BackupFrameWriter:
    """Encodes successive frames, chaining their digests."""

    def __init__(self, level: int = levels.FIRST) -> None:
        """Starts the chain of digests. `level` is the feature level of the rows, as in the file's head."""
        self._digest = file_head(level)

    def frame(self, kind: BackupFrameKind, payload: bytes, payload_digest: bytes | None = None) -> bytes:
        """Returns the bytes of the next frame. Pass `payload_digest`, if it is known, to avoid computing it
        again.
        """
        assert len(payload) <= BACKUP_FRAME_BYTES_MAX, len(payload)
        head = _FRAME.pack(len(payload), kind)
        if payload_digest is None:
            payload_digest = blake3(payload).digest()
        self._digest = blake3(self._digest + head + payload_digest).digest()
        return b"".join((head, self._digest, payload))


class BackupFrameReader:
    """Decodes and verifies frames from bytes that arrive in pieces of any size."""

    def __init__(self, name: str) -> None:
        """Creates a reader. `name` is the file's name in error messages."""
        self.name = name
        self._buffer = bytearray()
        self.offset = 0  # in the file, of the buffer's first byte
        self._digest = b""  # of the frame before; empty before the file's head

    def feed(self, data: bytes) -> Iterator[BackupFrame]:
        """Yields the frames that `data` completes. Raises Corrupt at the first damaged one."""
        buffer = self._buffer
        buffer += data
        if not self._digest:
            if len(buffer) < FILE_HEAD.size:
                return
            self._take_head()
        while len(buffer) >= FRAME_HEAD_BYTES:
            length, kind = _FRAME.unpack_from(buffer)
            if length > BACKUP_FRAME_BYTES_MAX:
                raise corrupt(
                    self.name,
                    self.offset,
                    f"a frame is too large: {length} bytes, the limit is {BACKUP_FRAME_BYTES_MAX}",
                )
            size = FRAME_HEAD_BYTES + length
            if len(buffer) < size:
                return
            yield self._take(size, kind)

    def _take_head(self) -> None:
        head = bytes(self._buffer[: FILE_HEAD.size])
        magic, level, _ = FILE_HEAD.unpack(head)
        if magic != MAGIC:
            raise corrupt(self.name, 0, "this is not an aspenfs backup")
        if not levels.FIRST <= level <= levels.KNOWN:
            cause = f"unsupported format {level}: this program reads formats {levels.FIRST} to {levels.KNOWN}"
            raise Corrupt(self.name, 8, cause, "use the version of aspenfs that wrote it, or a newer one")
        self._digest = head
        self._drop(FILE_HEAD.size)

    def _take(self, size: int, kind: int) -> BackupFrame:
        with memoryview(self._buffer) as view:
            head = bytes(view[: _FRAME.size])
            digest = bytes(view[_FRAME.size : FRAME_HEAD_BYTES])
            payload = bytes(view[FRAME_HEAD_BYTES:size])
        payload_digest = blake3(payload).digest()
        self._digest = blake3(self._digest + head + payload_digest).digest()
        if self._digest != digest:
            raise corrupt(self.name, self.offset, "the frame does not match its checksum")
        frame = BackupFrame(self.offset, kind, payload, payload_digest)
        self._drop(size)
        return frame

    def _drop(self, size: int) -> None:
        del self._buffer[:size]
        self.offset += size

    @property
    def left(self) -> int:
        """The number of buffered bytes that do not form a whole frame yet."""
        return len(self._buffer)
