"""Reads the history of keys without its large values, for code that only compares them.

Nothing here is part of the log's format, and evaluation must not use it (see `Listable`).
"""

from collections.abc import Iterator
from typing import Final

from aspenfs.state_machine import keys
from aspenfs.state_machine.history.attribution import stamp_of
from aspenfs.state_machine.state import Listable, Unloaded, size_of
from aspenfs.state_machine.types import Record

_ROWS_WITH_VALUES: Final = (keys.KEYS, keys.VERSION_OF, keys.SPARED)


class LazyValues:
    """A `State` in which the large values of keys are `LazyValue`s. Keep none of them over an await."""

    def __init__(self, state: Listable) -> None:
        self._state = state

    def get(self, key: bytes) -> Record | None:
        if not key.startswith(_ROWS_WITH_VALUES):
            return self._state.get(key)
        return next((record for _, record in self.items(key, key + b"\0")), None)

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        if not start.startswith(_ROWS_WITH_VALUES):
            yield from self._state.items(start, end, reverse=reverse)
            return
        for row_key, record in self._state.heads(start, end, reverse=reverse):
            if isinstance(record.value, Unloaded):
                record = record._replace(value=LazyValue(self._state, row_key, record))
            yield row_key, record


class LazyValue(bytes):
    """Stands for the value in a row. It has that value's length and is equal to it, but holds no bytes.

    A comparison reads the value only if sizes and stamps do not decide it.
    """

    _state: Listable
    _row_key: bytes
    _head: Record

    def __new__(cls, state: Listable, row_key: bytes, head: Record) -> LazyValue:
        new = super().__new__(cls)
        new._state = state
        new._row_key = row_key
        new._head = head
        return new

    def __len__(self) -> int:
        return size_of(self._head.value)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, bytes) or len(other) != len(self):
            return False
        if not isinstance(other, LazyValue):
            return self._load() == other
        if other._row_key == self._row_key:
            return True
        return not _is_known_change(self._head, other._head) and self._load() == other._load()

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self._load())

    def _load(self) -> bytes:
        record = self._state.get(self._row_key)
        assert record is not None, "the state has changed"
        return record.value


def _is_known_change(one: Record, other: Record) -> bool:
    """Whether two records are successive versions of a key, with different stamps.

    A write of the same bytes keeps the stamp (`attributed`), so their bytes differ too.
    """
    is_same_key = (one.create_revision, one.ordinal) == (other.create_revision, other.ordinal)
    is_successive = is_same_key and abs(one.version - other.version) == 1
    stamps = stamp_of(one), stamp_of(other)
    return is_successive and all(stamps) and stamps[0] != stamps[1]
