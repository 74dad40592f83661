"""Which bytes of a file to fetch from an object store before a reader asks for them.

Only reads that miss the local disk are seen. The window grows with the length of a sequential run, so neither
`head` nor a random reader pays for bytes that it will not read.
"""

from typing import Final, NamedTuple

from aspenfs.limits import CHUNK_BYTES_MAX, OBJECT_AHEAD_BYTES

_FILES_MAX: Final = 256
_SLACK_BYTES: Final = 2 * CHUNK_BYTES_MAX  # a chunk misses only once, and the kernel reorders its reads
_GROWTH: Final = 4


class _Run(NamedTuple):
    start: int
    read_to: int
    fetched_to: int


class ReadAhead:
    """The latest sequential run of each file that was read lately."""

    def __init__(self) -> None:
        self._runs: dict[int, _Run] = {}

    def advance(self, ino: int, start: int, end: int) -> tuple[int, int]:
        """Notes a read of [start, end); the range to fetch now, which is mostly empty."""
        run = self._runs.pop(ino, None)
        if run is None or not run.read_to - _SLACK_BYTES <= start <= run.fetched_to + _SLACK_BYTES:
            run, is_sequential = _Run(start, end, end), start == 0
        else:
            is_sequential = True
        window = min(OBJECT_AHEAD_BYTES, _GROWTH * (end - run.start)) if is_sequential else 0
        low = max(end, run.fetched_to)
        high = end + window if low - end < window * 3 // 4 else low  # in strides, so that requests are large
        self._runs[ino] = _Run(run.start, end, high)
        if len(self._runs) > _FILES_MAX:
            del self._runs[next(iter(self._runs))]
        return low, high
