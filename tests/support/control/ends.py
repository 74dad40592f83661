"""The two ends of a control connection in trio: a client of raw messages, and a source to subscribe to."""

from collections.abc import Iterator
from typing import Any

import trio
import trio.testing
from trio.testing import wait_all_tasks_blocked

from aspenfs.control import protocol, server
from aspenfs.control.command import Cursor


class Client:
    def __init__(self, stream: Any, path: str = "") -> None:
        self.path = path
        self.stream, self.receive = stream, server._FrameReader(stream).receive

    async def send(self, *messages: Any) -> None:
        await self.stream.send_all(b"".join(map(protocol.encode, messages)))
        await wait_all_tasks_blocked()


class Numbers:
    """A source of the numbers below `end`, which counts how often one is read."""

    selection = "numbers"

    def __init__(self, padding: bytes = b"") -> None:
        self.end, self.read_count, self.padding = 0, 0, padding
        self.waiting = trio.lowlevel.ParkingLot()
        self.error: Exception | None = None

    def grow(self, count: int) -> None:
        self.end += count
        self.waiting.unpark_all()

    async def wait(self, position: Cursor) -> Cursor:
        while position[0] >= self.end:
            await self.waiting.park()
        if self.error:
            raise self.error
        return position

    async def read(self, position: Cursor) -> Iterator[tuple[object, Cursor]]:
        return map(self._item, range(position[0], self.end))

    def _item(self, number: int) -> tuple[object, Cursor]:
        self.read_count += 1
        return [number, self.padding], (number + 1, 0)
