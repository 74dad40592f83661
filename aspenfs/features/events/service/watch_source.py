"""Produces the items of the control method `events.watch`, as a source for `control/subscriptions.py`.

`events.watch` on the control socket takes `prefix`, `types` and `position` ([revision, ordinal], or nil for
now). Its items are {events, position}; the first has no events. A client continues at any node with the last
position. The node waits for a barrier first. Errors: Compacted, FutureRevision, UpgradeNeeded, NoQuorum.
"""

from collections.abc import Iterator
from contextlib import aclosing, suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Cursor
from aspenfs.features.events.core import kv_events
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventPage, EventStream
from aspenfs.features.events.service.idle_watchers import REPORT_S, IdleWatchers
from aspenfs.limits import CONTROL_PROGRESS_SECONDS
from aspenfs.state_machine.types import prefix_end

_REPORT_S_MIN: Final = 1.0


def item(following: StreamPosition, *events: StreamEvent) -> dict[str, Any]:
    return {"events": [event.envelope() for event in events], "position": list(following)}


class EventSource:
    """The source of events for one watcher.

    The watcher reads by itself up to the revision `committed`; then it waits among the `idle` watchers.
    """

    def __init__(
        self, stream: EventStream, idle: IdleWatchers, wanted: EventSelection, committed: int
    ) -> None:
        self._stream = stream
        self._idle = idle
        self._wanted = wanted
        self._committed = committed
        self.selection = "events", wanted.prefix, wanted.types

    async def wait(self, position: Cursor) -> Cursor:
        position = StreamPosition(*position)
        if self._stream.has_more(position, self._committed):
            return position  # the idle watchers would have to wait for this one
        if prefix := kv_events.key_prefix(self._wanted.prefix):
            with suppress(errors.Compacted, errors.Lagged):  # the journal reaches back further
                return await self._wait_for_key(prefix, position)
        return await self._idle.wait(position, self._wanted)

    async def _wait_for_key(self, prefix: bytes, position: StreamPosition) -> StreamPosition:
        """Waits for a change of a key with `prefix`, and returns the position to read from.

        The store finds watchers by key, so changes of other keys are not even decoded. It also returns
        periodically to report progress, because a client's position must not grow older than the journal.
        """
        changes = self._stream.store.watch(prefix, prefix_end(prefix), from_revision=position.revision)
        async with aclosing(changes):
            while changes.next_revision == position.revision:
                with trio.move_on_after(max(_REPORT_S_MIN, REPORT_S * self._stream.guest_count)):
                    return max(position, StreamPosition((await anext(changes)).revision))
            return StreamPosition(changes.next_revision)

    async def read(self, position: Cursor) -> Iterator[tuple[object, Cursor]]:
        page = await self.page(StreamPosition(*position))
        return _items(_before_erased_value(page))

    async def page(self, position: StreamPosition) -> EventPage:
        """Returns the next events without waiting. Raises Compacted."""
        self._committed = await self._stream.store.committed(0)
        return await self._stream.read(position, self._wanted)


class UserEventSource:
    """The source of events for a local user, who gets no item for a hidden event.

    Progress is reported by the clock, so that it does not tell of hidden events either.
    """

    def __init__(self, source: EventSource, stream: EventStream, wanted: EventSelection, call: Call) -> None:
        self._source = source
        self._stream = stream
        self._wanted = wanted
        self._user = call.user
        self._wait_turn = call.wait_room
        self.selection = call.user, source.selection

    async def wait(self, position: Cursor) -> Cursor:
        start = position
        await self._stream.check_user_start(self._user, self._wanted, start[0])
        while position == start:
            with trio.move_on_after(CONTROL_PROGRESS_SECONDS):
                while True:
                    position = await self._source.wait(position)
                    await self._wait_turn()
                    page = await self._source.page(StreamPosition(*position))
                    await self._wait_turn()
                    if shown := self._shown(page):
                        return shown[0].revision, shown[0].ordinal
                    position = page.following
        return position

    async def read(self, position: Cursor) -> list[tuple[object, Cursor]]:
        start = StreamPosition(*position)
        await self._stream.check_user_start(self._user, self._wanted, start.revision)
        shown = self._shown(await self._source.page(start))
        return [(item(event.following, event), event.following) for event in shown] or [(item(start), start)]

    def _shown(self, page: EventPage) -> list[StreamEvent]:
        return [event for event in page.events if self._stream.shows(self._user, self._wanted, event)]


def _before_erased_value(page: EventPage) -> EventPage:
    """Cuts a page off before the first event whose value is erased. Raises Compacted if that is its first."""
    for index, event in enumerate(page.events):
        if not kv_events.has_erased_value(event):
            continue
        if index == 0:
            message = f"compacted: the value that revision {event.revision} wrote was erased"
            raise errors.Compacted(event.revision + 1, message).because(errors.Reason.ERASED_VALUE)
        return EventPage(page.events[:index], StreamPosition(event.revision, event.ordinal))
    return page


def _items(page: EventPage) -> Iterator[tuple[object, Cursor]]:
    for event in page.events:
        yield item(event.following, event), event.following
    yield item(page.following), page.following
