"""Temporary storage for a host-local file: in memory while it is small, then in an unlinked file on disk."""

import os
import tempfile
from pathlib import Path
from typing import Final

from aspenfs.features.forge.service.pack_cache import check_room, disk_errors
from aspenfs.limits import MIB

MEMORY_BYTES_MAX: Final = 64 * 1024


class FileSpool:
    """The content of one host-local file. It moves from memory to disk when it grows or `descriptor` is
    called.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._bytes = bytearray()
        self._file: int | None = None
        self.size = 0

    def read(self, offset: int, size: int) -> bytes:
        if self._file is None:
            return bytes(self._bytes[offset : offset + size])
        return os.pread(self._file, size, offset)

    def write(self, offset: int, data: bytes) -> None:
        end = offset + len(data)
        if offset // MIB != end // MIB:
            check_room(self._directory, MIB)
        if self._file is None and end > MEMORY_BYTES_MAX:
            self.descriptor()
        if self._file is None:
            if offset > len(self._bytes):
                self._bytes.extend(bytes(offset - len(self._bytes)))
            self._bytes[offset:end] = data
        else:
            _write(self._file, offset, data)
        self.size = max(self.size, end)

    def truncate(self, size: int) -> None:
        if self._file is None and size > MEMORY_BYTES_MAX:
            self.descriptor()
        if self._file is None:
            del self._bytes[size:]
            self._bytes.extend(bytes(size - len(self._bytes)))
        else:
            os.ftruncate(self._file, size)
        self.size = size

    def descriptor(self) -> int:
        """Returns the descriptor of a file with the whole content, moving it to disk if needed. Do not close
        it.
        """
        if self._file is None:
            with disk_errors():
                handle, path = tempfile.mkstemp(dir=self._directory)
            os.unlink(path)
            try:
                _write(handle, 0, self._bytes)
            except BaseException:
                os.close(handle)
                raise
            self._file, self._bytes = handle, bytearray()
        return self._file

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
        self._bytes = bytearray()
        self.size = 0


def _write(file: int, offset: int, data: bytes | bytearray) -> None:
    """Writes all of `data` at `offset`. Raises NoSpace if the disk is full."""
    view = memoryview(data)
    with disk_errors():
        while view:
            written = os.pwrite(file, view, offset)
            view, offset = view[written:], offset + written
