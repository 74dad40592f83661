"""The sending half of a control connection. It buffers the rest of one write, and later senders wait.

A task of its own sends that rest, so a request that is cancelled never leaves half a frame behind.
"""

import os
from collections.abc import Mapping
from typing import Any

import trio

from aspenfs.runtime.control import protocol


class Outbox:
    """`was_slow`: a sender has had to wait for the client."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._rest = b""
        self._filled, self._drained = trio.Event(), trio.Event()
        self._queue = trio.StrictFIFOLock()
        self.was_slow = False

    @property
    def is_busy(self) -> bool:
        return bool(self._rest) or self._queue.locked()

    @property
    def waiting_count(self) -> int:
        """The senders that are queued behind the next one."""
        return self._queue.statistics().tasks_waiting if self._queue.locked() else 0

    async def send(self, message: Mapping[str, Any]) -> None:
        """Encodes only after waiting: frames can be large, and requests many."""
        await self.wait_room()
        self.write(protocol.encode(message))

    async def wait_room(self) -> None:
        """Entitles the caller to one `write` before its next await."""
        if self.is_busy:
            self.was_slow = True
            async with self._queue:
                if self._rest:
                    await self._drained.wait()

    def write(self, frames: bytes) -> None:
        assert not self._rest
        try:
            sent = os.write(self._stream.socket.fileno(), frames)
        except BlockingIOError:
            sent = 0
        except OSError:
            return  # the client has gone: the connection ends once its requests are read
        if sent < len(frames):
            self._rest, self._drained = frames[sent:], trio.Event()
            self._filled.set()

    async def run(self) -> None:
        """Returns when the client has gone."""
        while True:
            await self._filled.wait()
            try:
                await self._stream.send_all(self._rest)
            except trio.BrokenResourceError:
                return
            self._rest, self._filled = b"", trio.Event()
            self._drained.set()
