"""The rows of a point as a `Listable` state, which fetches a block only when a read needs it.

The point and its lists have the first key of each list and block, so two bisections find the block of a key.
The inodes of a directory may be scattered over more blocks than memory holds, so fetched blocks are kept in
a temporary database, and none is fetched twice.
"""

import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from operator import itemgetter
from typing import Final

from aspenfs.backup.continuous.format import PartEntry
from aspenfs.backup.point_reader import PointReader
from aspenfs.limits import MIB
from aspenfs.lru import Lru
from aspenfs.state_machine import records, rows
from aspenfs.state_machine.rows import Row
from aspenfs.state_machine.state import first_keys
from aspenfs.state_machine.types import Record

_UNPACKED_BYTES_MAX: Final = 32 * MIB  # of the blocks in memory, as they are packed
_KEY: Final = itemgetter(0)  # of a row, and the first key of a list or block


class PointState:
    """Reads the rows of one point by key or by range. Each read may raise Corrupt or BucketError."""

    def __init__(self, reader: PointReader, cache: sqlite3.Connection, progress: Callable[[int], object]):
        """`cache` is an empty database. `progress` gets the number of rows that have been fetched so far."""
        self._reader = reader
        self._cache = cache
        self._progress = progress
        self._row_count = 0
        self._lists: dict[bytes, list[PartEntry]] = {}  # those fetched so far, by digest
        self._unpacked: Lru[bytes, list[Row]] = Lru(_UNPACKED_BYTES_MAX)  # blocks, by digest
        cache.execute("CREATE TABLE blocks (digest PRIMARY KEY, content)")

    def get(self, key: bytes) -> Record | None:
        return next((record for _, record in self.items(key, key + b"\0")), None)

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        for listed in _overlapping(self._reader.point.lists, start, end, reverse):
            for entry in _overlapping(self._blocks_of(listed), start, end, reverse):
                block = self._rows_of(entry)
                first = bisect_left(block, start, key=_KEY)
                for key, record in _between(block, first, end, reverse):
                    yield key, records.unpack(record)

    heads = items

    def keys(self, start: bytes, end: bytes, limit: int) -> tuple[Collection[bytes], bytes]:
        return first_keys((key for key, _ in self.items(start, end)), end, limit)

    def _blocks_of(self, listed: PartEntry) -> list[PartEntry]:
        if listed.digest not in self._lists:
            self._lists[listed.digest] = self._reader.list_of(listed)
        return self._lists[listed.digest]

    def _rows_of(self, entry: PartEntry) -> list[Row]:
        if (block := self._unpacked.get(entry.digest)) is not None:
            return block
        cached = self._cache.execute(
            "SELECT content FROM blocks WHERE digest = ?", (entry.digest,)
        ).fetchone()
        (content,) = cached or self._reader.blocks([entry])
        block = list(rows.unpack(content))
        if not cached:
            self._cache.execute("INSERT INTO blocks VALUES (?, ?)", (entry.digest, content))
            self._row_count += len(block)
            self._progress(self._row_count)
        return self._unpacked.keep(entry.digest, block, len(content))


def _overlapping(
    entries: Sequence[PartEntry], start: bytes, end: bytes, reverse: bool
) -> Iterator[PartEntry]:
    """Yields the lists or blocks that may have keys in [start, end)."""
    # The entry before the first one that begins after `start` is the one that may have `start`.
    first = max(0, bisect_right(entries, start, key=_KEY) - 1)
    return _between(entries, first, end, reverse)


def _between[T](entries: Sequence[T], first: int, end: bytes, reverse: bool) -> Iterator[T]:
    """Yields the entries from the position `first` on whose keys are below `end`, unless that is empty."""
    positions = range(first, bisect_left(entries, end, key=_KEY) if end else len(entries))  # type: ignore[arg-type]
    return (entries[position] for position in (reversed(positions) if reverse else positions))
