"""Temporary storage for a host-local file: in memory while it is small, then in an unlinked file on disk."""

import logging
import os
import socket
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs.features.forge.service.git.pack_cache import check_room, disk_errors
from aspenfs.limits import MIB
from aspenfs.seams import Succession

log = logging.getLogger(__name__)

MEMORY_BYTES_MAX: Final = 64 * 1024
_LEFT: Final = "forge-spools"
_DESCRIPTORS_MAX: Final = 253  # in one packet: SCM_MAX_FD in unix(7)


class FileSpool:
    """The content of one host-local file. It moves from memory to disk when it grows or `descriptor` is
    called.
    """

    def __init__(self, directory: Path, content: bytes | int = b"") -> None:
        """`content` is the result of `held` in the previous daemon. The spool then owns that descriptor."""
        self._directory = directory
        self._bytes = bytearray(b"" if isinstance(content, int) else content)
        self._file = content if isinstance(content, int) else None
        self.size = len(self._bytes) if self._file is None else os.fstat(self._file).st_size

    def held(self) -> bytes | int:
        """Returns the content, or the descriptor of a file that has exactly the content."""
        if self._file is None:
            return bytes(self._bytes)
        os.ftruncate(self._file, self.size)  # a write may have failed halfway
        return self._file

    def read(self, offset: int, size: int) -> bytes:
        if self._file is None:
            return bytes(self._bytes[offset : offset + size])
        return os.pread(self._file, size, offset)

    def write(self, offset: int, data: bytes) -> None:
        end = offset + len(data)
        # The free space is checked once for each MiB.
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
            self._file = handle
            self._bytes = bytearray()
        return self._file

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
        self._bytes = bytearray()
        self.size = 0


def leave(succession: Succession | None, spools: Sequence[FileSpool]) -> list[bytes | None] | None:
    """Hands spools over to the daemon's successor, and returns the list to pass to `take`.

    The list has the content of each spool that is in memory, and None for one on disk, whose descriptor is
    left with the keeper. The keeper can hold only a few descriptors, so it gets one socket, in whose queue
    they wait. Returns None instead of the list if that fails.
    """
    try:
        held = [spool.held() for spool in spools]
        descriptors = [content for content in held if isinstance(content, int)]
        if succession and descriptors:
            sender, queue = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            with sender, queue:
                for start in range(0, len(descriptors), _DESCRIPTORS_MAX):
                    socket.send_fds(sender, [b"."], descriptors[start : start + _DESCRIPTORS_MAX])
                succession.leave(_LEFT, queue.fileno())
    except OSError as error:
        log.warning("cannot hand the unfinished files of forge/ over to the next daemon: %s", error)
        return None
    return [None if isinstance(content, int) else content for content in held]


def take(
    succession: Succession | None, contents: Sequence[bytes | None] | None, directory: Path
) -> list[FileSpool] | None:
    """Returns the spools for a result of `leave`, or None if one is lost, as to a successor that failed."""
    descriptors: list[int] = []
    if succession and (left := succession.take(_LEFT)) is not None:
        with suppress(OSError), socket.socket(fileno=left) as queue:
            while more := socket.recv_fds(queue, 1, _DESCRIPTORS_MAX)[1]:
                descriptors += more
    if contents is None or contents.count(None) != len(descriptors):
        for descriptor in descriptors:
            os.close(descriptor)
        return None
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return [FileSpool(directory, descriptors.pop(0) if content is None else content) for content in contents]


def _write(file: int, offset: int, data: bytes | bytearray) -> None:
    """Writes all of `data` at `offset`. Raises NoSpace if the disk is full."""
    view = memoryview(data)
    with disk_errors():
        while view:
            written = os.pwrite(file, view, offset)
            view = view[written:]
            offset += written
