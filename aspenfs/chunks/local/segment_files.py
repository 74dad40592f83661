"""Read access to the segment files of a chunk store: their names, handles, tables and records.

Appending and durability are in `segments.py`.
"""

import contextlib
import errno
from collections import deque
from typing import Final

from aspenfs import limits
from aspenfs.chunks.local import format as fmt
from aspenfs.chunks.local.scan import scan
from aspenfs.errors import AspenError, Corrupt, NoSpace, StorageError
from aspenfs.seams import Disk, DiskFile

_ADVICE: Final = "run `aspen check`; restore the chunk from a peer or a backup"


class ChunkSegment:
    """The bookkeeping for one segment file.

    `end` is the offset for the next record, `synced` the offset up to which the file is durable, and `live`
    the size of its live records in bytes.
    """

    __slots__ = ("end", "file", "full", "id", "kept", "live", "path", "sealed", "synced", "table", "used")

    def __init__(self, segment: int, path: str) -> None:
        self.id = segment
        self.path = path
        self.file: DiskFile | None = None
        self.table: fmt.SegmentTable | None = None  # None: in the file beside the segment
        self.end = self.synced = fmt.SEGMENT_HEADER_BYTES
        self.live = 0
        self.used = segment  # the id of the next segment when this one was last read
        self.full = False  # nothing is appended any more
        self.sealed = False  # and all of it is durable
        self.kept = False  # not compacted, until its damage is replaced, deleted or put aside


class SegmentFiles:
    """The segment files of one directory, by id, with a bounded set of open handles for reading them."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self.segments: dict[int, ChunkSegment] = {}
        self._disk = disk
        self._directory = directory
        self._opened: deque[ChunkSegment] = deque()

    # --- tables ---

    def table(self, segment: ChunkSegment) -> fmt.SegmentTable:
        table = segment.table  # read once: `sync` may be sealing this segment
        if table is None:
            table = self.read_table(segment.id)
        if table is None:  # the table file was damaged after the open: rebuild it from the segment
            table = scan(self.open(segment), segment.id).table
        return table

    def read_table(self, number: int) -> fmt.SegmentTable | None:
        try:
            file = self._disk.open(self.path(fmt.table_name(number)))
        except FileNotFoundError:
            return None
        try:
            return fmt.SegmentTable.decode(file.pread(file.size(), 0), number)
        except OSError:
            return None  # an unreadable table is no table
        finally:
            file.close()

    def write_table(self, segment: ChunkSegment) -> None:
        """Writes the table file of a segment, which must be durable. If that fails, the table stays in
        memory.
        """
        table = segment.table
        if table is None:
            return
        data = table.encode(segment.id)
        try:
            file = self._disk.open(self.path(fmt.table_name(segment.id)), create=True)
            try:
                file.pwrite(data, 0)
                file.truncate(len(data))
            finally:
                file.close()
        except OSError:
            return
        segment.table = None

    def replace_table(self, segment: ChunkSegment, table: fmt.SegmentTable) -> None:
        segment.table = table
        self.write_table(segment)

    # --- reading ---

    def header(self, location: int) -> fmt.RecordHeader:
        """Reads the header of the record at `location`. Raises Corrupt if it is damaged."""
        segment = self.segments[location >> 32]
        offset = location & 0xFFFFFFFF
        data = self._pread(segment, fmt.RECORD_HEADER_BYTES, offset)
        header = fmt.decode_record_header(data, location)
        if header is None:
            raise Corrupt(segment.path, offset, "the record's header does not match its checksum", _ADVICE)
        return header

    def chunk(self, location: int, header: fmt.RecordHeader) -> bytes:
        """Reads the chunk that follows `header`. Raises Corrupt if it does not match its digest."""
        segment = self.segments[location >> 32]
        offset = location & 0xFFFFFFFF
        chunk = self._pread(segment, header.length, offset + fmt.RECORD_HEADER_BYTES)
        if fmt.digest_of(chunk) != header.digest:
            name = header.digest.hex()
            raise Corrupt(
                segment.path, offset, f"the data of chunk {name} does not match its digest", _ADVICE
            )
        return chunk

    def raw(self, segment: ChunkSegment, offset: int, size: int) -> bytes:
        return self._pread(segment, size, offset)

    def _pread(self, segment: ChunkSegment, size: int, offset: int) -> bytes:
        try:
            return (segment.file or self.open(segment)).pread(size, offset)
        except OSError as error:
            if error.errno not in (errno.EIO, errno.ENOENT):  # out of handles or memory: try again
                raise StorageError(f"{segment.path}: {error.strerror}") from error
            raise Corrupt(segment.path, offset, f"cannot be read: {error.strerror}", _ADVICE) from error

    # --- handles ---

    def open(self, segment: ChunkSegment) -> DiskFile:
        """Returns the segment's handle, opening it if needed. A later call may close that of a sealed
        segment.
        """
        file = segment.file
        if file is None:
            while len(self._opened) >= limits.CHUNK_OPEN_FILES_MAX:
                # Oldest first, not least recently used: the hot path then keeps no order at all.
                oldest = self._opened.popleft()
                if not oldest.sealed:  # `sync` needs its handle
                    self._opened.append(oldest)
                    if all(not other.sealed for other in self._opened):
                        break
                elif oldest.file is not None:
                    oldest.file.close()
                    oldest.file = None
            file = segment.file = self._disk.open(segment.path)
            self._opened.append(segment)
        return file

    def add(self, segment: ChunkSegment) -> None:
        """Registers a new segment, whose file is open."""
        self._opened.append(segment)
        self.segments[segment.id] = segment

    def detach(self, segment: ChunkSegment) -> DiskFile:
        """Hands the segment's handle over to the caller, who closes it."""
        file = self.open(segment)
        self._opened.remove(segment)
        segment.file = None
        return file

    def close(self) -> None:
        for segment in self._opened:
            if segment.file is not None:
                segment.file.close()
                segment.file = None
        self._opened.clear()

    # --- removing, saving ---

    def unlink(self, segment: ChunkSegment, *, with_table: bool) -> None:
        if segment.file is not None:
            segment.file.close()
            segment.file = None
            self._opened.remove(segment)
        self._disk.unlink(segment.path)
        if with_table:
            with contextlib.suppress(FileNotFoundError):  # never written for want of room
                self._disk.unlink(self.path(fmt.table_name(segment.id)))

    def save_aside(self, name: str, data: bytes) -> None:
        """Saves damaged bytes durably in `quarantine/`, for manual recovery."""
        home = self.path("quarantine")
        try:
            self._disk.make_directory(home)
            file = self._disk.open(f"{home}/{name}", create=True)
            try:
                file.pwrite(data, 0)
                file.datasync()
            finally:
                file.close()
            self._disk.sync_directory(home)
            self._disk.sync_directory(self._directory)
        except OSError as error:
            raise write_error(f"{home}/{name}", error) from error

    def path(self, name: str) -> str:
        return f"{self._directory}/{name}" if self._directory else name


def write_error(path: str, error: OSError) -> AspenError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return NoSpace(f"{path}: no space left; free some, or collect garbage")
    return StorageError(f"{path}: {error.strerror}")
