"""The items of `events.watch`, as a source for `runtime/control/followers.py`."""

from collections.abc import Iterator
from contextlib import aclosing, suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.events.stream import keys
from aspenfs.events.stream.envelope import Event, Position
from aspenfs.events.stream.selection import Selection
from aspenfs.events.stream.stream import Page, Stream
from aspenfs.kv.types import prefix_end
from aspenfs.runtime.control.command import Cursor
from aspenfs.runtime.events.idle_watchers import REPORT_S, IdleWatchers

_REPORT_S_MIN: Final = 1.0


def item(following: Position, *events: Event) -> dict[str, Any]:
    return {"events": [event.envelope() for event in events], "position": list(following)}


class EventSource:
    """`committed`: the revision up to which the watcher reads by itself before it joins `idle`."""

    def __init__(self, stream: Stream, idle: IdleWatchers, wanted: Selection, committed: int) -> None:
        self._stream, self._idle, self._wanted, self._committed = stream, idle, wanted, committed
        self.selection = "events", wanted.prefix, wanted.types

    async def wait(self, position: Cursor) -> Cursor:
        position = Position(*position)
        if self._stream.has_more(position, self._committed):
            return position  # the idle watchers would have to wait for this one
        if prefix := keys.key_prefix(self._wanted.prefix):
            with suppress(errors.Compacted, errors.Lagged):  # the journal reaches back further
                return await self._wait_for_key(prefix, position)
        return await self._idle.wait(position, self._wanted)

    async def _wait_for_key(self, prefix: bytes, position: Position) -> Position:
        """The store finds watchers by key, so changes of other keys are not even decoded. Also returns now
        and then to report progress: a client's position must not grow older than the journal."""
        changes = self._stream.store.watch(prefix, prefix_end(prefix), from_revision=position.revision)
        async with aclosing(changes):
            while changes.next_revision == position.revision:
                with trio.move_on_after(max(_REPORT_S_MIN, REPORT_S * self._stream.guest_count)):
                    return max(position, Position((await anext(changes)).revision))
            return Position(changes.next_revision)

    async def read(self, position: Cursor) -> Iterator[tuple[object, Cursor]]:
        self._committed = await self._stream.store.committed(0)
        return _items(await self._stream.read(Position(*position), self._wanted))


def _items(page: Page) -> Iterator[tuple[object, Cursor]]:
    for event in page.events:
        yield item(event.following, event), event.following
    yield item(page.following), page.following
