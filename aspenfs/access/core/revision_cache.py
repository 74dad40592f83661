"""A cache that is emptied whenever the store's revision changes.

Opening one secret makes the kernel send five requests for the same paths and the same user. A result
that depends only on rows holds until the next commit, so this cache delays no change and no revocation. One
that depends on the time must not be kept, or must have its period in the key.
"""

from collections.abc import Hashable
from typing import Any, Final, Generic, TypeVar
from weakref import WeakSet

from aspenfs.state_machine.store import Store

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")
KEPT_MAX: Final = 1_000


class RevisionCache(Generic[Key, Value]):
    def __init__(self, store: Store, kept_max: int = KEPT_MAX) -> None:
        self._store, self._revision, self._kept_max = store, -1, kept_max
        self._known: dict[Key, Value] = {}
        _ALL.add(self)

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
            if len(self._known) >= self._kept_max:
                self._known.clear()
            self._known[key] = value
        return value

    def clear(self) -> None:
        self._known.clear()


_ALL: Final = WeakSet[RevisionCache[Any, Any]]()


def clear_revision_caches() -> None:
    """Empties all of them. Call it when the state is replaced, since a repair can keep its revision."""
    for cache in _ALL:
        cache.clear()
