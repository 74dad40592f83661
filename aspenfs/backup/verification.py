"""Reads a backup, verifies it as it arrives, and passes its content to a sink.

It checks the chain of digests, the order of the frames, that the rows decode, are sorted and match their
digest, and that exactly the chunks that the rows refer to are present or reported as lost, in order. The byte
format is in `format.py`; `restore.py` uses the content.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from blake3 import blake3

from aspenfs.backup import format as fmt
from aspenfs.backup.format import DIGEST_BYTES, BackupFrame, BackupFrameKind, BackupHeader, BackupTrailer
from aspenfs.chunks.core.locations import needs_disks
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.errors import Corrupt
from aspenfs.limits import MIB
from aspenfs.state_machine import records, rows
from aspenfs.state_machine.rows import Row


class Readable(Protocol):
    def read(self, size: int, /) -> bytes:
        """Returns the next bytes, about `size` at most, and none at the end."""


class BackupSink(Protocol):
    """Receives the content of a backup: first the header, then the rows, then the chunks."""

    def header(self, header: BackupHeader) -> None: ...

    def rows(self, block: list[Row]) -> None: ...

    def chunk(self, digest: bytes, data: bytes) -> None: ...


class NullBackupSink:
    """A sink that discards the content, for verification only."""

    def header(self, header: BackupHeader) -> None: ...

    def rows(self, block: list[Row]) -> None: ...

    def chunk(self, digest: bytes, data: bytes) -> None: ...


class BackupProgress(NamedTuple):
    header: BackupHeader
    offset: int  # of the file, bytes
    rows: int
    chunk_count: int
    chunk_bytes: int
    lost: tuple[tuple[bytes, str], ...]  # names of chunks that the backup could not have, and why
    chunks_total: int = 0  # that the rows so far refer to


class BackupVerifier:
    """Verifies a backup that arrives in pieces of any size: call `feed` for each piece, then `finish`.

    Both raise Corrupt as soon as they detect damage.
    """

    def __init__(self, name: str, contents: BackupSink | None = None) -> None:
        self._reader = fmt.BackupFrameReader(name)
        self._contents = contents or NullBackupSink()
        self._header: BackupHeader | None = None
        self._end: BackupTrailer | None = None
        self._last_key = self._last_chunk = b""
        self._state = blake3()  # of all rows
        # These two must be equal at the end. Both lists are sorted, so neither has to be kept.
        self._named = blake3()  # of the chunks' digests that the rows name
        self._found = blake3()  # of the digests of the chunks that are present or reported as lost
        self._rows = self._row_bytes = self._chunks = self._chunk_bytes = 0
        self._chunks_total = 0
        self._lost: list[tuple[bytes, str]] = []

    def feed(self, data: bytes) -> None:
        has_more = self._end is not None and bool(data)
        if self._end is None:
            for frame in self._reader.feed(data):
                self._take(frame)
                if frame.kind == BackupFrameKind.END:
                    has_more = self._reader.left > 0
                    break
        if has_more:  # such as the padding of a tape
            at = self._reader.offset
            advice = f"the backup itself is intact, so remove the extra data with `head -c {at}`"
            raise Corrupt(self._reader.name, at, "unexpected data after the end of the backup", advice)

    def finish(self) -> tuple[BackupHeader, BackupTrailer]:
        """Ends the input, and returns the header and the trailer. Raises Corrupt unless the backup was
        complete.
        """
        at = self._reader.offset
        left = self._reader.left
        if self._header is None or self._end is None:
            if left:
                raise self._corrupt(at, f"the file is truncated: it ends {left} bytes after this offset")
            raise self._corrupt(at, "the file is truncated at this offset" if at else "the file is empty")
        return self._header, self._end

    @property
    def progress(self) -> BackupProgress | None:
        """The counts of what has been verified so far, or None before the header has arrived."""
        if self._header is None:
            return None
        return BackupProgress(
            self._header,
            self._reader.offset,
            self._rows,
            self._chunks,
            self._chunk_bytes,
            tuple(self._lost),
            self._chunks_total,
        )

    # --- frames ---

    def _take(self, frame: BackupFrame) -> None:
        kind = frame.kind
        at = frame.offset
        if self._header is None:
            if kind != BackupFrameKind.HEADER:
                raise self._corrupt(at, "the first frame is not the header")
            self._header = fmt.unpack_header(frame, self._reader.name)
            self._contents.header(self._header)
        elif kind == BackupFrameKind.ROWS and not self._last_chunk:
            self._take_rows(frame, bool(self._header.kept_until_ns))
        elif kind == BackupFrameKind.CHUNK:
            self._take_chunk(frame)
        elif kind == BackupFrameKind.LOST and len(frame.payload) >= DIGEST_BYTES:
            digest = frame.payload[:DIGEST_BYTES]
            why = frame.payload[DIGEST_BYTES:]
            self._note_chunk(digest, at)
            self._lost.append((digest, why.decode("utf-8", "replace")))
        elif kind == BackupFrameKind.END:
            self._take_end(frame)
        else:
            raise self._corrupt(at, f"unexpected frame of kind {kind}")

    def _take_rows(self, frame: BackupFrame, is_thin: bool) -> None:
        try:
            block = list(rows.unpack(frame.payload))
        except Corrupt as error:
            raise self._corrupt(frame.offset, str(error)) from error
        for key, record in block:
            if key <= self._last_key:
                raise self._corrupt(frame.offset, f"key {key[:80].hex()} is out of order")
            self._last_key = key
            if key.startswith(CHUNK_PREFIX) and is_carried(record, is_thin):
                self._named.update(key[len(CHUNK_PREFIX) :])
                self._chunks_total += 1
        self._state.update(frame.payload)
        self._rows += len(block)
        self._row_bytes += len(frame.payload)
        self._contents.rows(block)

    def _take_chunk(self, frame: BackupFrame) -> None:
        self._note_chunk(frame.payload_digest, frame.offset)
        self._chunks += 1
        self._chunk_bytes += len(frame.payload)
        self._contents.chunk(frame.payload_digest, frame.payload)

    def _note_chunk(self, digest: bytes, at: int) -> None:
        if digest <= self._last_chunk:
            raise self._corrupt(at, "the chunks are out of order")
        self._last_chunk = digest
        self._found.update(digest)

    def _take_end(self, frame: BackupFrame) -> None:
        end = fmt.unpack_end(frame, self._reader.name)
        seen = BackupTrailer(
            rows=self._rows,
            row_bytes=self._row_bytes,
            state_digest=self._state.digest(),
            blobs=self._chunks,
            blob_bytes=self._chunk_bytes,
            lost=len(self._lost),
        )
        if end != seen:
            raise self._corrupt(
                frame.offset, f"the totals in the end frame do not match: expected {end}, but found {seen}"
            )
        if self._named.digest() != self._found.digest():
            raise self._corrupt(frame.offset, "the backup's chunks do not match those that its rows refer to")
        self._end = end

    def _corrupt(self, offset: int, cause: str) -> Corrupt:
        return fmt.corrupt(self._reader.name, offset, cause)


def is_carried(record: bytes, is_thin: bool) -> bool:
    """Returns whether a backup contains the chunk whose row is this packed record."""
    row = records.unpack(record)
    return needs_disks(row) if is_thin else count_in(row) > 0


def read(
    file: Readable,
    name: str,
    contents: BackupSink | None = None,
    progress: Callable[[BackupProgress], object] = lambda _: None,
) -> tuple[BackupHeader, BackupTrailer]:
    """Verifies a backup from the current position of `file` to its end, and returns its header and trailer.

    Raises Corrupt if it is damaged; an OSError passes through.
    """
    checker = BackupVerifier(name, contents)
    while data := file.read(MIB):
        checker.feed(data)
        if checker.progress is not None:
            progress(checker.progress)
    return checker.finish()
