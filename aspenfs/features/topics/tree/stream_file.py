"""A topic's file `stream`: its newest messages as lines, in a file that grows.

tail(1) reads to the end before it prints, and then polls the size, so reads here never wait. Each process
gets an inode of its own with a window on the topic. The window advances as it is read: a slow reader misses
nothing, holds nobody up, and costs a bounded memory. Hidden processes share one window, in which a reader
that falls too far behind another gets ESTALE.
"""

import heapq
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.catalog import TopicCatalog, page
from aspenfs.features.topics.core.model import StoredMessage
from aspenfs.features.topics.tree.layout import TopicPath
from aspenfs.limits import MIB
from aspenfs.vfs.tree import OpenFile

FIRST_MESSAGES: Final = 100
STREAMS_MAX: Final = 64  # open on one mount
_STEP_MESSAGES: Final = 2_000
_AHEAD_BYTES: Final = 1 * MIB  # of the furthest read
_BEHIND_BYTES: Final = 3 * MIB  # tail(1) looks for its first line backwards


def _order(message: StoredMessage) -> tuple[int, int, int]:
    return message.log_ms, message.offset, message.partition


def _line(message: StoredMessage) -> bytes:
    if message.upload:
        return b"[aspen: %d bytes in %d/%d]\n" % (message.size, message.partition, message.offset)
    return message.inline.removesuffix(b"\n") + b"\n"


class TopicStreamFile(OpenFile):
    direct_io = True

    def __init__(
        self, catalog: TopicCatalog, place: TopicPath, closed: Callable[[], object], state: Any = None
    ) -> None:
        """Begins with the newest messages, or with the `state` of the previous daemon's window."""
        self._catalog = catalog
        self._place = place
        self._closed = closed
        offsets, text, start, furthest = state or self._first_state()
        self._offsets = list[int](offsets)  # by partition, that of the next message to append
        self._text = bytearray(text)  # the window
        self._start = int(start)  # the offset in the file at which the window begins
        self._furthest = int(furthest)  # the offset in the file up to which it has been read
        self._handles = 0

    def state(self) -> tuple[Any, ...]:
        return self._offsets, self._text, self._start, self._furthest

    def _first_state(self) -> tuple[Any, ...]:
        spans = rows.spans(self._place.find(self._catalog))
        newest = page(heapq.merge(*map(self._backwards, spans), key=_order, reverse=True), FIRST_MESSAGES)
        return [span.end for span in spans], b"".join(map(_line, reversed(newest))), 0, 0

    def _backwards(self, span: rows.MessageSpan) -> Iterator[StoredMessage]:
        for offset in reversed(range(span.first, span.end)):
            yield from self._catalog.read(self._place.topic, span.partition, offset)

    def grow(self) -> int:
        """Appends new messages to the window, unless it is far ahead of its reader. Returns the size of the
        file.
        """
        spans = rows.spans(self._place.find(self._catalog))
        if self._start + len(self._text) - self._furthest < _AHEAD_BYTES:
            readers = [
                rows.messages(self._catalog.store, span, self._offsets[span.partition]) for span in spans
            ]
            for message in page(heapq.merge(*readers, key=_order), _STEP_MESSAGES):
                if missed := message.offset - self._offsets[message.partition]:
                    self._text += b"[aspen: retention removed %d of partition %d]\n" % (
                        missed,
                        message.partition,
                    )
                self._text += _line(message)
                self._offsets[message.partition] = message.offset + 1
        return self._start + len(self._text)

    @override
    async def read(self, offset: int, size: int) -> bytes:
        if offset < self._start:
            raise errors.Stale("offset {offset} of the stream is no longer buffered")
        self._furthest = max(self._furthest, min(offset + size, self._start + len(self._text)))
        self.grow()
        at = offset - self._start
        data = bytes(self._text[at : at + size])
        dropped = max(self._furthest - _BEHIND_BYTES - self._start, 0)
        del self._text[:dropped]
        self._start += dropped
        if data:
            # A node alone shows messages before they are durable.
            await self._catalog.store.committed(self._catalog.store.revision)
        return data

    def opened(self) -> TopicStreamFile:
        self._handles += 1
        return self

    @override
    async def release(self) -> None:
        self._handles -= 1
        if not self._handles:
            self._closed()


class StreamHandle(OpenFile):
    """One opener's share of a window. `check` raises if that user may read no more."""

    direct_io = is_generated = True

    def __init__(self, window: TopicStreamFile, opener: Sequence[int], check: Callable[[], None]) -> None:
        self._window = window
        self._opener = opener
        self._check = check

    @override
    def describe_privately(self) -> Sequence[int]:
        return self._opener

    @override
    async def read(self, offset: int, size: int) -> bytes:
        self._check()
        return await self._window.read(offset, size)

    @override
    async def release(self) -> None:
        await self._window.release()


class TopicStreamFiles:
    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._windows: dict[TopicPath, TopicStreamFile] = {}

    def size(self, place: TopicPath) -> int:
        return self._windows[place].grow() if place in self._windows else 0

    def open(self, place: TopicPath) -> TopicStreamFile:
        if place not in self._windows:
            if len(self._windows) >= STREAMS_MAX:
                raise errors.Overloaded(f"too many open streams on this mount: the limit is {STREAMS_MAX}")
            self.add(place)
        return self._windows[place].opened()

    def add(self, place: TopicPath, state: Any = None) -> None:
        self._windows[place] = TopicStreamFile(self._catalog, place, partial(self._windows.pop, place), state)

    def states(self) -> dict[TopicPath, Any]:
        return {place: window.state() for place, window in self._windows.items()}
