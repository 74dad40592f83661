"""A `State` in memory: a sorted map, for tests and simulation."""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice

from sortedcontainers import SortedDict

from aspenfs.state_machine.state import Effect, first_keys
from aspenfs.state_machine.types import Record

_CHUNK = 64


class MemoryState:
    """An ordered map of keys to records in memory. It may be changed during an iteration."""

    def __init__(self) -> None:
        self._records: SortedDict = SortedDict()
        self.get = self._records.get

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        records = self._records
        while True:
            # A slice at a time: an iterator of the map must not outlive a change of the map.
            keys = records.irange(start, end or None, (True, False), reverse=reverse)
            chunk = [(key, records[key]) for key in islice(keys, _CHUNK)]
            yield from chunk
            if len(chunk) < _CHUNK:
                return
            if reverse:
                end = chunk[-1][0]
            else:
                start = chunk[-1][0] + b"\x00"

    def heads(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        return self.items(start, end, reverse=reverse)

    def keys(self, start: bytes, end: bytes, limit: int) -> tuple[Collection[bytes], bytes]:
        return first_keys(self._records.irange(start, end, (True, False)), end, limit)

    def apply(self, effects: Iterable[Effect]) -> None:
        """Applies the effects of committed entries."""
        for key, record in effects:
            if record is None:
                self._records.pop(key, None)
            else:
                self._records[key] = record
