"""The endless file cluster/stream: every event since it was opened, as one line of JSON each."""

import json
from typing import Final, NamedTuple, override

from aspenfs import errors
from aspenfs.features.events.core.envelope import StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.vfs.tree import OpenFile

WATCHERS_MAX: Final = 256  # on one node; each holds one page of events at most
_ALL: Final = EventSelection()


class StreamRecord(NamedTuple):
    position: tuple[int, int]  # `StreamPosition`
    lines: bytes


async def open_stream(stream: EventStream) -> OpenFile:
    if stream.guest_count >= WATCHERS_MAX:
        raise errors.Overloaded(f"this node has reached its limit of {WATCHERS_MAX} event watchers")
    return _StreamFile(stream, await stream.join())


def reopen_stream(stream: EventStream, position: tuple[int, int], lines: bytes) -> OpenFile:
    stream.inherit_guest()
    return _StreamFile(stream, StreamPosition(*position), lines)


class _StreamFile(OpenFile):
    direct_io = is_generated = True
    keep_cache = False
    endless = True

    def __init__(self, stream: EventStream, position: StreamPosition, lines: bytes = b"") -> None:
        self._stream = stream
        self._position = position
        self._lines = bytearray(lines)

    @override
    def describe_privately(self) -> StreamRecord:
        return StreamRecord(self._position, bytes(self._lines))

    @override
    async def prepare_read(self) -> bool:
        """Fetches the next events if no line is buffered. Returns whether there is something to read."""
        while not self._lines:
            position = self._position
            page = await self._stream.read(position, _ALL, gaps=True)
            if position != self._position:
                continue  # another thread that has this file open was faster
            if page.following == position:
                return False
            self._position = page.following
            self._lines += "".join(json.dumps(event.envelope()) + "\n" for event in page.events).encode()
        return True

    @override
    async def wait_readable(self) -> None:
        while not await self.prepare_read():
            await self._stream.wait(self._position)

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return self._lines.take_bytes(min(size, len(self._lines)))

    @override
    async def release(self) -> None:
        self._stream.leave()
