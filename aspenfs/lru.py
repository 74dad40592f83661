"""A bounded cache that drops its least recently used entries, so that a full one stays useful."""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Self

_ENTRY_BYTES: Final = 400  # of a key and its place in the table


class Lru[Key: Hashable, Value]:
    """An LRU cache whose values' sizes add up to at most `size_max`. By default each value has the size 1."""

    def __init__(self, size_max: int, *, overhead: int = 0) -> None:
        self._size_max = size_max
        self._overhead = overhead
        self._size = 0
        # Maps a key to its value and its size, the least recently used first.
        self._entries: OrderedDict[Key, tuple[Value, int]] = OrderedDict()

    @classmethod
    def of_bytes(cls, bytes_max: int) -> Self:
        """Returns a cache whose sizes are bytes. The memory of each entry's key counts too."""
        return cls(bytes_max, overhead=_ENTRY_BYTES)

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: Key) -> bool:
        return key in self._entries

    def get(self, key: Key) -> Value | None:
        entry = self._entries.get(key)
        if entry is None:
            return None
        self._entries.move_to_end(key)
        return entry[0]

    def keep(self, key: Key, value: Value, size: int = 1) -> Value:
        """Stores `value` under `key`, evicts old entries as needed, and returns `value`. An oversized value
        is not stored.
        """
        self.drop(key)
        size += self._overhead
        if size <= self._size_max:
            self._entries[key] = value, size
            self._size += size
            while self._size > self._size_max:
                _, (_, evicted_size) = self._entries.popitem(last=False)
                self._size -= evicted_size
        return value

    def items(self) -> list[tuple[Key, Value]]:
        """Returns the entries, the least recently used first."""
        return [(key, value) for key, (value, _) in self._entries.items()]

    def drop(self, key: Key) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            self._size -= entry[1]

    def clear(self) -> None:
        self._entries.clear()
        self._size = 0
