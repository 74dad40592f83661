"""A cache of results that depend on rows. Each commit that may change those rows empties it.

Opening one secret makes the kernel send five requests for the same paths and the same user. A result that
depends only on rows holds until one of those changes, so this cache delays no change and no revocation. One
that depends on the time must not be kept, or must have its period in the key.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final, Generic, Protocol, TypeVar
from weakref import WeakSet

from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event

Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")
KEPT_MAX: Final = 1_000
_KEYSPACE: Final = b"s/"


class Rows(Protocol):
    """The rows from which a cache is computed: a whole `Store`, or `SecretRows`."""

    @property
    def revision(self) -> int:
        """A revision since which none of the rows has changed."""


class SecretRows:
    """Follows the rows of the secrets, or only those whose keys `concerns` accepts."""

    def __init__(self, store: Store, concerns: Callable[[bytes], bool] = lambda key: True) -> None:
        self._store, self._concerns, self.revision = store, concerns, store.revision
        store.observe(self._observe, (_KEYSPACE,))
        _ALL.add(self)

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if any(key.startswith(_KEYSPACE) and self._concerns(key) for key, _, _ in events):
            self.revision = revision

    def clear(self) -> None:
        """Records that any row may have changed by now."""
        self.revision = self._store.revision


class RevisionCache(Generic[Key, Value]):
    def __init__(self, rows: Rows, kept_max: int = KEPT_MAX) -> None:
        self._rows, self._revision, self._kept_max = rows, -1, kept_max
        self._known: dict[Key, Value] = {}
        _ALL.add(self)

    def get(self, key: Key) -> Value | None:
        if self._rows.revision != self._revision:
            self._known.clear()
            self._revision = self._rows.revision
        return self._known.get(key)

    def keep(self, key: Key, value: Value, revision: int) -> Value:
        """Caches and returns `value`. It is not cached if the rows have changed since `revision`, which the
        store had before it was computed.
        """
        if self._rows.revision <= revision:
            if self._revision != self._rows.revision or len(self._known) >= self._kept_max:
                self._known.clear()
                self._revision = self._rows.revision
            self._known[key] = value
        return value

    def clear(self) -> None:
        self._known.clear()


_ALL: Final = WeakSet[RevisionCache[Any, Any] | SecretRows]()


def clear_revision_caches() -> None:
    """Empties all revision caches. Call it at a seal, and when the state is replaced: that has no events, and
    a repair can keep its revision.
    """
    for cache in _ALL:
        cache.clear()
