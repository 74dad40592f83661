"""A cache of results that depend on rows. Each commit that may change those rows empties it.

Opening one secret makes the kernel send five requests for the same paths and the same user. A result that
depends only on rows holds until one of those changes, so this cache delays no change and no revocation. One
that depends on the time must not be kept, or must have its period in the key.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final, Protocol
from weakref import WeakSet, WeakValueDictionary

from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event

KEPT_MAX: Final = 1_000


class Rows(Protocol):
    """The rows from which a cache is computed: a whole `Store`, `FollowedRows`, or one of `RowParts`."""

    @property
    def revision(self) -> int:
        """A revision since which none of the rows has changed."""


class FollowedRows:
    """Follows the rows below `prefixes`, or only those of their changes that `concerns` accepts."""

    def __init__(
        self, store: Store, *prefixes: bytes, concerns: Callable[[Event], bool] = lambda event: True
    ) -> None:
        self._store = store
        self._prefixes = prefixes
        self._concerns = concerns
        self.revision = store.revision
        keyspaces = {prefix[:2] for prefix in prefixes}
        store.observe(self._observe, keyspaces)
        _ALL.add(self)

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if any(event.key.startswith(self._prefixes) and self._concerns(event) for event in events):
            self.revision = revision

    def clear(self) -> None:
        """Records that any row may have changed by now."""
        self.revision = self._store.revision


class _Part:
    revision: int


class RowParts:
    """Keeps a revision for each part of a keyspace. The first `prefix_bytes` of a key name its part."""

    def __init__(self, store: Store, keyspace: bytes, prefix_bytes: int) -> None:
        self._store = store
        self._prefix_bytes = prefix_bytes
        self._parts = WeakValueDictionary[bytes, _Part]()
        store.observe(self._observe, (keyspace,))
        _ALL.add(self)

    def below(self, prefix: bytes) -> Rows:
        assert len(prefix) == self._prefix_bytes
        if (part := self._parts.get(prefix)) is None:
            part = self._parts[prefix] = _Part()
            part.revision = self._store.revision
        return part

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for prefix in {key[: self._prefix_bytes] for key, _, _ in events}:
            if (part := self._parts.get(prefix)) is not None:
                part.revision = revision

    def clear(self) -> None:
        for part in self._parts.values():
            part.revision = self._store.revision


class RevisionCache[Key: Hashable, Value]:
    def __init__(self, rows: Rows, kept_max: int = KEPT_MAX) -> None:
        self._rows = rows
        self._revision = -1
        self._kept_max = kept_max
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


_ALL: Final = WeakSet[RevisionCache[Any, Any] | FollowedRows | RowParts]()


def clear_revision_caches() -> None:
    """Empties all revision caches. Call it at a seal, and when the state is replaced: that has no events, and
    a repair can keep its revision.
    """
    for cache in _ALL:
        cache.clear()
