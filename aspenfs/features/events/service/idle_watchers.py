"""Lets watchers that have caught up share one reader of the event stream.

One of them reads on for all, and wakes those that an event matches. So the cost of a change does not depend
on the number of watchers of other prefixes.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import trio

from aspenfs.features.events.core.envelope import GAP, TYPES, StreamEvent, StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream

REPORT_S: Final = 0.05  # for each watcher: between two reports of the position to all of them
_PAUSE_S: Final = 0.02  # after events that no watcher wants, so that the next ones are read as a batch


@dataclass(eq=False, slots=True)
class _Watcher:
    selection: EventSelection
    areas: list[str]
    position: StreamPosition
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class IdleWatchers:
    """The watchers that have caught up, and their shared position.

    Invariant: no event between a watcher's own position and the shared one matches that watcher.
    """

    def __init__(self, stream: EventStream) -> None:
        self._stream = stream
        self._reading = trio.Lock()
        self._position = StreamPosition(0)
        self._by_prefix: dict[str, set[_Watcher]] = {}
        self._sizes: Counter[int] = Counter()  # counts the watchers by the length of their prefix
        self._areas: Counter[str] = Counter()
        self._report_s = math.inf  # when all watchers are next woken to report their position

    async def wait(self, position: StreamPosition, selection: EventSelection) -> StreamPosition:
        """Waits for an event that `selection` matches. Returns the position to read from, past the other
        events.

        It may also return just to report progress, because a client's position must not grow older than the
        journal.
        """
        if not self._by_prefix and not self._reading.locked():
            self._position = position
        elif position < self._position and self._stream.has_more(position, self._last_revision):
            return position
        watcher = _Watcher(selection, self._stream.areas(selection), position)
        self._by_prefix.setdefault(selection.prefix, set()).add(watcher)
        self._sizes[len(selection.prefix)] += 1
        self._areas.update(watcher.areas)
        try:
            with watcher.scope:
                async with self._reading:
                    while not watcher.scope.cancel_called:
                        await self._read_on()
        finally:
            self._wake([watcher])
        return watcher.position

    async def _read_on(self) -> None:
        """Reads one page for all watchers, and wakes those that it matches, or all if a report is due."""
        with trio.move_on_at(self._report_s):
            await self._stream.wait(self._position)
        if trio.current_time() >= self._report_s:
            self._report_s = math.inf
            self._wake(self._all())
            return
        areas = frozenset(self._areas)
        committed = await self._stream.store.committed(0)
        page = await self._stream.read(self._position, _all_of(areas), gaps=True)
        if not areas.issuperset(self._areas):
            return  # a watcher of other events came meanwhile: read again
        watcher_count = self._sizes.total()
        for event in page.events:
            self._wake([watcher for watcher in self._near(event) if watcher.selection.matches(event)])
        self._position = page.following
        self._report_s = min(self._report_s, trio.current_time() + REPORT_S * self._sizes.total())
        if watcher_count == self._sizes.total() and not self._stream.has_more(self._position, committed):
            await trio.sleep(_PAUSE_S)

    @property
    def _last_revision(self) -> int:
        """The last revision that has events before the shared position."""
        return self._position.revision - (0 if self._position.ordinal else 1)

    def _all(self) -> list[_Watcher]:
        return [watcher for watchers in self._by_prefix.values() for watcher in watchers]

    def _near(self, event: StreamEvent) -> list[_Watcher]:
        """Returns the watchers whose prefix the event may match."""
        if event.below or event.type == GAP:
            return self._all()
        prefixes = {subject[:size] for subject in (event.subject, *event.also) for size in self._sizes}
        return [watcher for prefix in prefixes for watcher in self._by_prefix.get(prefix, ())]

    def _wake(self, watchers: Iterable[_Watcher]) -> None:
        """Ends the waits of these watchers, moves them to the shared position, and unregisters them."""
        for watcher in watchers:
            if watcher.scope.cancel_called:
                continue
            watcher.scope.cancel()
            watcher.position = max(watcher.position, self._position)
            prefix = watcher.selection.prefix
            self._by_prefix[prefix].remove(watcher)
            if not self._by_prefix[prefix]:
                del self._by_prefix[prefix]
            self._sizes -= Counter([len(prefix)])
            self._areas -= Counter(watcher.areas)


@functools.cache
def _all_of(areas: frozenset[str]) -> EventSelection:
    return EventSelection([GAP, *(name for name in TYPES if name.startswith(tuple(areas)))])
