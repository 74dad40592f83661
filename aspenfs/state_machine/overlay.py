"""The overlay: accepted changes that are kept in memory until the applied state has them.

A transaction is visible to this node's reads as soon as it is accepted; the applied state follows later, in
batches. The overlay holds the difference. It is itself a `State`, on which commands are evaluated.

All methods run in one thread. Another thread may change the base, which must show an entry before `evict` is
called for it.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import cast

from sortedcontainers import SortedList

from aspenfs.state_machine.state import Effect, Listable, State, first_keys
from aspenfs.state_machine.types import Record

_ENTRY_BYTES = 200  # the approximate overhead of the objects around a key and a value
_CHUNK = 64  # staged keys that a walk fetches at a time
_SKIPPED_KEYS_MAX = 4_096  # that `_first_key` reads at a time
_STALE_KEYS_MAX = 1_024


class PackedEffects(list[Effect]):
    """The many effects of entry `index`, with most of the work of `Overlay.stage` done ahead, in any thread.

    The engine fills the last two fields, for its own part of that step.
    """

    def __init__(self, index: int, effects: Sequence[Effect]) -> None:
        super().__init__(effects)
        self.staged = {key: index if record is None else record for key, record in effects}
        self.order = sorted(self.staged)
        self.size = sum(len(key) + _ENTRY_BYTES + (len(row[0]) if row else 0) for key, row in effects)
        self.version_bytes = 0  # that they add to the history
        self.to_note: list[Effect] = []  # those on internal keys, without old versions and attachments


class Overlay:
    """A `State` that consists of a base state and the effects staged on top of it.

    Each staged record must be a distinct object, because eviction recognizes it by identity.
    """

    __slots__ = ("_base", "_base_get", "_entries", "_evictions", "_fresh", "_order", "_staged", "bytes")

    def __init__(self, base: State) -> None:
        self._base = base
        self._base_get = base.get
        self._staged: dict[bytes, Record | int] = {}  # newest effect per key; a deletion is its index
        self._entries: deque[tuple[int, Sequence[Effect], int]] = deque()  # (index, effects, bytes)
        # Keys in order, made when a walk needs them: `_fresh` are not yet in it, and it may hold keys
        # that are no longer staged.
        self._order: SortedList = SortedList()
        self._fresh: list[bytes] = []
        self._evictions = 0  # counts them, so that `_merged` notices one
        self.bytes = 0  # estimated memory use

    def copy_on(self, base: State) -> Overlay:
        """Returns an overlay for reading, with what is staged now. `base` must have all that is evicted."""
        copy = Overlay(base)
        copy._staged = dict(self._staged)
        copy._fresh = list(self._staged)
        return copy

    def get(self, key: bytes) -> Record | None:
        staged = self._staged.get(key)
        if staged is None:
            return self._base_get(key)
        return None if type(staged) is int else staged  # type: ignore[return-value]

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        """Iterates like `State.items`.

        A key that exists throughout is yielded exactly once, even during evictions.
        """
        if not self._staged or not self._staged_keys(start, end, reverse, 1):
            return self._base.items(start, end, reverse=reverse)
        return self._merged(self._base.items, start, end, reverse)

    def heads(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        """See `Listable`, which the base must be for this method and for `keys`."""
        heads = cast(Listable, self._base).heads
        if not self._staged or not self._staged_keys(start, end, reverse, 1):
            return heads(start, end, reverse=reverse)
        return self._merged(heads, start, end, reverse)

    def keys(self, start: bytes, end: bytes, limit: int) -> tuple[Collection[bytes], bytes]:
        """See `Listable`. The result ends where the staged keys or the base's first reach `limit`."""
        staged_keys, end = first_keys(self._staged_keys(start, end, False, limit), end, limit)
        live_keys, stop = cast(Listable, self._base).keys(start, end, limit)
        staged_keys = staged_keys[: bisect_left(staged_keys, stop)]
        if staged_keys:
            live_keys = set(live_keys)
            for key in staged_keys:
                staged = self._staged.get(key)
                if type(staged) is int:
                    live_keys.discard(key)
                elif staged is not None:
                    live_keys.add(key)
        return live_keys, stop

    def stage(self, index: int, effects: Sequence[Effect]) -> None:
        """Stages the effects of entry `index`, which must be greater than all earlier indices."""
        staged = self._staged
        size = 0
        if type(effects) is PackedEffects:
            staged.update(effects.staged)
            self._fresh += effects.order
            size = effects.size
        else:
            for key, record in effects:
                if key not in staged:
                    self._fresh.append(key)
                size += len(key) + _ENTRY_BYTES
                if record is None:
                    staged[key] = index
                else:
                    staged[key] = record
                    size += len(record[0])
        self._entries.append((index, effects, size))
        self.bytes += size

    def evict(self, index: int) -> None:
        """Drops the effects of the entries up to `index`, which the base state now includes."""
        entries = self._entries
        staged = self._staged
        while entries and entries[0][0] <= index:
            entry_index, effects, size = entries.popleft()
            self.bytes -= size
            # A key stays staged if a later entry has changed it again.
            for key, record in effects:
                if record is None:
                    newest = staged.get(key)
                    if type(newest) is int and newest <= entry_index:
                        del staged[key]
                elif staged.get(key) is record:
                    del staged[key]
        self._evictions += 1
        self._trim_order()

    def clear(self) -> None:
        """Drops all staged effects: the base has been replaced."""
        self._entries.clear()
        self._staged.clear()
        self.bytes = 0
        self._evictions += 1
        self._trim_order()

    def pending(self, upto: int) -> list[Effect]:
        """Returns the newest staged effect of each key among the entries up to `upto`, sorted by key."""
        newest: dict[bytes, Record | None] = {}
        for index, effects, _ in self._entries:
            if index > upto:
                break
            newest.update(effects)
        return sorted(newest.items(), key=_key_of)

    def _trim_order(self) -> None:
        """Discards the sorted keys once most of them are no longer staged. The next walk sorts anew."""
        if not self._staged:
            self._order.clear()
            self._fresh.clear()
        elif len(self._order) + len(self._fresh) > 2 * len(self._staged) + _STALE_KEYS_MAX:
            self._order.clear()
            self._fresh = list(self._staged)

    def _staged_keys(self, start: bytes, end: bytes, reverse: bool, limit: int) -> list[bytes]:
        """Returns up to `limit` staged keys in [start, end). Some may be duplicates, or no longer staged."""
        if self._fresh:
            self._order.update(self._fresh)
            self._fresh.clear()
        keys = self._order.irange(start, end or None, (True, False), reverse=reverse)
        return list(islice(keys, limit))

    def _merged(
        self, walk: Callable[..., Iterator[tuple[bytes, Record]]], start: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, Record]]:
        """Yields the rows of a range in order: those of `walk` over the base, with the staged changes on top.

        It merges two sorted walks. For the same key the overlay wins, and a staged deletion hides the row.
        The range shrinks past each key, so that both walks can begin anew at any point.
        """
        staged = self._staged
        # Between two yields, `evict` may drop staged rows that the base has stored by then. An older iterator
        # of the base may not show them, so both walks begin anew after each eviction.
        while True:
            evictions = self._evictions
            base_rows = walk(start, end, reverse=reverse)
            staged_keys = self._walk(start, end, reverse)
            base_row = next(base_rows, None)
            staged_key = next(staged_keys, None)
            deleted = 0  # keys in a row
            while evictions == self._evictions:
                if base_row is None and staged_key is None:
                    return
                # The base's row is taken if it comes first in the walk's direction.
                if staged_key is None or (
                    base_row is not None
                    and base_row[0] != staged_key
                    and (base_row[0] < staged_key) != reverse
                ):
                    assert base_row is not None
                    key, record = base_row
                    visible: Record | None = record
                    base_row = next(base_rows, None)
                else:
                    key = staged_key
                    if base_row is not None and base_row[0] == key:
                        visible = base_row[1]
                        base_row = next(base_rows, None)
                    else:
                        visible = None
                    newest = staged.get(key)
                    if newest is not None:  # else it is no longer staged, and the base's row counts
                        visible = None if type(newest) is int else newest  # type: ignore[assignment]
                    staged_key = next(staged_keys, None)
                if reverse:
                    end = key
                else:
                    start = key + b"\x00"
                if visible is not None:
                    deleted = 0
                    yield key, visible
                    continue
                deleted += 1
                if deleted >= _CHUNK and end and not reverse:
                    # This is a long run of deleted keys, which `_first_key` passes faster.
                    start = self._first_key(start, end)
                    break
            if end and start >= end:
                return

    def _first_key(self, start: bytes, end: bytes) -> bytes:
        """Returns the first key in [start, end), or `end`. It passes deleted keys much faster than a walk."""
        limit = _CHUNK
        while start < end:
            limit = min(2 * limit, _SKIPPED_KEYS_MAX)
            live_keys, start = self.keys(start, end, limit)
            if live_keys:
                return min(live_keys)
        return end

    def _walk(self, start: bytes, end: bytes, reverse: bool) -> Iterator[bytes]:
        """Yields each staged key in [start, end) once. The overlay may change between two keys."""
        while chunk := self._staged_keys(start, end, reverse, _CHUNK):
            for key in chunk:
                if reverse:
                    if not end or key < end:
                        end = key
                        yield key
                elif key >= start:
                    start = key + b"\x00"
                    yield key


def _key_of(item: Effect) -> bytes:
    return item[0]
