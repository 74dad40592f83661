"""Read-ahead from an object store: chooses the byte ranges and small files to prefetch.

It sees only reads that miss the local disk. The window grows with the length of a sequential run, so neither
`head` nor a random reader pays for bytes that it will not read.
"""

from typing import Final, NamedTuple

from aspenfs.limits import CHUNK_BYTES_MAX, OBJECT_AHEAD_BYTES

_FILES_MAX: Final = 256
_SLACK_BYTES: Final = 2 * CHUNK_BYTES_MAX  # a chunk misses only once, and the kernel reorders its reads
_GROWTH: Final = 4
_BLOCK_INODES: Final = 32
_BLOCKS_MAX: Final = 16
_BLOCK_MISSES: Final = 3  # then the rest of the block is fetched


class _Run(NamedTuple):
    start: int
    read_to: int
    fetched_to: int


class ReadAhead:
    """Tracks the latest sequential run of each recently read file, and chooses what to prefetch."""

    def __init__(self) -> None:
        self._runs: dict[int, _Run] = {}
        self._misses: dict[int, int] = {}  # by block of inode numbers

    def neighbours(self, ino: int) -> range:
        """Records a read of a small file, and returns the inode numbers to prefetch, usually none.

        Files that were created together have adjacent numbers, and tend to be read together.
        """
        block = ino // _BLOCK_INODES
        misses = self._misses[block] = self._misses.pop(block, 0) + 1
        if len(self._misses) > _BLOCKS_MAX:
            del self._misses[next(iter(self._misses))]
        # After three misses the block itself is fetched, and after half a block of them the next one.
        if misses == _BLOCK_INODES // 2:
            block += 1
        elif misses != _BLOCK_MISSES:
            return range(0)
        return range(block * _BLOCK_INODES, (block + 1) * _BLOCK_INODES)

    def advance(self, ino: int, start: int, end: int) -> tuple[int, int]:
        """Records a read of [start, end), and returns the byte range to prefetch, usually an empty one."""
        run = self._runs.pop(ino, None)
        if run is None or not run.read_to - _SLACK_BYTES <= start <= run.fetched_to + _SLACK_BYTES:
            run = _Run(start, end, end)
            is_sequential = start == 0
        else:
            is_sequential = True
        window = min(OBJECT_AHEAD_BYTES, _GROWTH * (end - run.start)) if is_sequential else 0
        low = max(end, run.fetched_to)
        high = end + window if low - end < window * 3 // 4 else low  # in strides, so that requests are large
        self._runs[ino] = _Run(run.start, end, high)
        if len(self._runs) > _FILES_MAX:
            del self._runs[next(iter(self._runs))]
        return low, high
