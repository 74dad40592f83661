"""Bytes that come in pieces of any size, read as lines and blocks."""

from collections.abc import Iterable


class Pieces:
    """Keeps no more than it was asked for, and one piece."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._rest, self._buffer = iter(pieces), bytearray()

    def _fill(self, size: int) -> None:
        while len(self._buffer) < size and (piece := next(self._rest, None)) is not None:
            self._buffer += piece

    def peek(self, size: int) -> bytes:
        """As `read`, but the bytes stay."""
        self._fill(size)
        return bytes(self._buffer[:size])

    def read(self, size: int) -> bytes:
        """`size` bytes; fewer only at the end."""
        taken = self.peek(size)
        del self._buffer[: len(taken)]
        return taken

    def line(self, limit: int) -> bytes:
        """Up to and with the next line feed; without one at the end, or after `limit` bytes."""
        searched = 0
        while (end := self._buffer.find(b"\n", searched, limit)) < 0:
            searched = len(self._buffer)
            self._fill(searched + 1)
            if len(self._buffer) == searched or searched >= limit:
                return self.read(limit)
        return self.read(end + 1)
