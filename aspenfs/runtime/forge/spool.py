"""Bytes of a file that belongs to one host: in memory while they are few, else in a file without a name."""

import os
import tempfile
from pathlib import Path
from typing import Final

from aspenfs.limits import MIB
from aspenfs.runtime.forge.pack_cache import check_room, disk_errors

MEMORY_BYTES_MAX: Final = 64 * 1024


class FileSpool:
    """`descriptor` gives a file in any case."""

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
        """Of a file with all that was written up to now. It is this object's."""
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
    """NoSpace."""
    view = memoryview(data)
    with disk_errors():
        while view:
            written = os.pwrite(file, view, offset)
            view, offset = view[written:], offset + written
