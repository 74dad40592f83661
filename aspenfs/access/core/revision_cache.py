"""A cache that is emptied whenever the store's revision changes.

Opening one secret makes the kernel send five requests for the same paths and the same user.
"""

from collections.abc import Hashable
from typing import Final, Generic, TypeVar

from aspenfs.lru import Lru
from aspenfs.state_machine.store import Store

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")
KEPT_MAX: Final = 1_000


class RevisionCache(Generic[Key, Value]):
    def __init__(self, store: Store) -> None:
        self._store, self._revision = store, -1
        self._known: Lru[Key, Value] = Lru(KEPT_MAX)

    def get(self, key: Key) -> Value | None:
        if self._store.revision != self._revision:
            self._known.clear()
            self._revision = self._store.revision
        return self._known.get(key)

    def keep(self, key: Key, value: Value, revision: int) -> Value:
        """Caches and returns `value`. It is not cached if the store has changed since `revision`, read before
        computing it.
        """
        if revision == self._revision == self._store.revision:
            self._known.keep(key, value)
        return value

    def clear(self) -> None:
        self._known.clear()
