"""A cache with a bound in bytes, for what is derived from objects and so never goes stale."""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

Value = TypeVar("Value")
_ENTRY_BYTES: Final = 400  # of a key and its place in the table


class Recent(Generic[Value]):
    """The least recently used value goes first."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max, self._bytes = bytes_max, 0
        self._values: OrderedDict[Hashable, tuple[Value, int]] = OrderedDict()

    def get(self, key: Hashable) -> Value | None:
        found = self._values.get(key)
        if found is None:
            return None
        self._values.move_to_end(key)
        return found[0]

    def keep(self, key: Hashable, value: Value, size: int) -> Value:
        """Returns `value`. One that is larger than the cache is not kept."""
        size += _ENTRY_BYTES
        if key not in self._values and size <= self._bytes_max:
            self._values[key] = value, size
            self._bytes += size
            while self._bytes > self._bytes_max:
                self._bytes -= self._values.popitem(last=False)[1][1]
        return value
