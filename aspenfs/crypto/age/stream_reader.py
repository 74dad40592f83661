"""Reads lines and fixed-size blocks from an iterable of byte strings of any size."""

from collections.abc import Iterable


class ByteStreamReader:
    """A buffered reader over byte strings. It buffers at most the requested size plus one piece."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._rest = iter(pieces)
        self._buffer = bytearray()

    def _fill(self, size: int) -> None:
        while len(self._buffer) < size and (piece := next(self._rest, None)) is not None:
            self._buffer += piece

    def peek(self, size: int) -> bytes:
        """Returns what `read` would, without consuming it."""
        self._fill(size)
        return bytes(self._buffer[:size])

    def read(self, size: int) -> bytes:
        """Consumes and returns `size` bytes, or fewer at the end of the input."""
        self._fill(size)
        return self._buffer.take_bytes(min(size, len(self._buffer)))

    def line(self, limit: int) -> bytes:
        """Reads a line including its line feed. It has none if the input ends or `limit` bytes are reached
        first.
        """
        searched = 0
        while (end := self._buffer.find(b"\n", searched, limit)) < 0:
            searched = len(self._buffer)
            self._fill(searched + 1)
            if len(self._buffer) == searched or searched >= limit:
                return self.read(limit)
        return self.read(end + 1)
