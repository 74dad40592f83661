"""The bytes of a draft, with the ranges and the truncation by which it differs from its first value.

If two hosts edit different bytes of a key, each stores only its ranges, and both edits last.
Keys and secrets have this buffer, on members and on clients. `writer.py` decides when a draft begins and
ends.
"""

from bisect import bisect_left
from typing import Final, override

from aspenfs.vfs.buffer import Buffer

Span = tuple[int, bytes]  # an offset, and the bytes that were written there
_BEYOND: Final = 1 << 62


class DraftBuffer(Buffer):
    """`kept` is the number of the first value's bytes that truncations have left, or None without one.
    `appended_from` is the offset of the bytes that are not stored yet, if all of them were appended.
    """

    kept: int | None = None
    appended_from: int | None = None

    def __init__(self, content: bytes, bytes_max: int, too_large: str = "") -> None:
        super().__init__(content, bytes_max, too_large)
        self._written: list[tuple[int, int]] = []  # the end and the start of each range, apart and in order

    @override
    def write(self, offset: int, data: bytes) -> None:
        self.appended_from = None
        self._write(offset, data)

    @override
    def append(self, data: bytes) -> None:
        self._write(len(self), data)

    def _write(self, offset: int, data: bytes) -> None:
        super().write(offset, data)
        written = self._written
        start = offset
        end = offset + len(data)
        # The ranges that overlap or touch the new one are merged with it. Each is (end, start), so the
        # bisection finds the first that ends at or after `start`.
        first = last = bisect_left(written, (start, 0))
        while last < len(written) and written[last][1] <= end:
            start = min(start, written[last][1])
            end = max(end, written[last][0])
            last += 1
        written[first:last] = [(end, start)]

    @override
    def resize(self, size: int) -> None:
        self.appended_from = None
        super().resize(size)
        self.kept = min(size, _BEYOND if self.kept is None else self.kept)
        self._written = [(min(end, size), start) for end, start in self._written if start < size]

    @property
    def is_replacement(self) -> bool:
        """Whether it was truncated, and no byte of the first value is left."""
        end, start = self._written[0] if self._written else (0, 0)
        return self.kept is not None and (not self.kept or (not start and end >= self.kept))

    def spans(self) -> tuple[Span, ...]:
        return tuple((start, self.read(start, end - start)) for end, start in self._written)
