"""The sending half of a control connection. It buffers the rest of one write, and later senders wait.

A task of its own sends that rest, so a request that is cancelled never leaves half a frame behind. The rest
and the messages of waiting senders count against the node's budget (`budget.py`).
"""

import os
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import trio

from aspenfs.control import protocol
from aspenfs.control.budget import UnreadBudget
from aspenfs.seams import DeletedKeys


class ControlOutbox:
    """Writes frames to one control client, and makes senders wait while the client does not read.

    `was_slow` records that a sender has had to wait. `in_parts`: the client supports the feature PARTS.
    """

    def __init__(
        self,
        stream: trio.SocketStream,
        budget: UnreadBudget | None = None,
        *,
        in_parts: bool = False,
        deleted_keys: DeletedKeys | None = None,
    ) -> None:
        self._deleted_keys = deleted_keys
        self._stream = stream
        self._budget = budget or UnreadBudget()
        self._encode = protocol.encode_in_parts if in_parts else protocol.encode
        self._frames = b""  # the last write, if the socket took only a part of it
        self._done = 0  # how many of its bytes the socket took
        self._filled = trio.Event()
        self._drained = trio.Event()
        self._queue = trio.StrictFIFOLock()
        self._producers = trio.StrictFIFOLock()
        self._scope = trio.CancelScope()
        self._progress_at = 0.0
        self.unread_bytes = self.sent_bytes = 0
        self.was_slow = False

    @property
    def is_busy(self) -> bool:
        return bool(self._frames) or self._queue.locked()

    @property
    def waiting_count(self) -> int:
        """The number of senders that are queued behind the next one."""
        return self._queue.statistics().tasks_waiting if self._queue.locked() else 0

    @property
    def stalled_s(self) -> float:
        is_waiting = self._frames and not self._scope.cancel_called
        return trio.current_time() - self._progress_at if is_waiting else 0

    def abort(self) -> None:
        self._scope.cancel()

    async def send(self, message: Mapping[str, Any]) -> None:
        """Sends a message once there is room. It is encoded only then, so a waiting sender holds no frame."""
        if self.is_busy:
            with self.holding(len(protocol.pack(message))):
                await self.wait_room()
        self.write(self._encode(message))

    @contextmanager
    def holding(self, size: int) -> Generator[None]:
        """Counts memory that an answer occupies until the block has sent it."""
        self._count(size)
        try:
            yield
        finally:
            self._count(-size)

    def _count(self, size: int) -> None:
        self.unread_bytes += size
        self._budget.add(self, size)

    async def wait_room(self) -> None:
        """Waits until the previous write is sent. The caller may then `write` once, before its next await."""
        if self.is_busy:
            self.was_slow = True
            async with self._queue:
                if self._frames:
                    await self._drained.wait()

    async def wait_to_produce(self) -> None:
        """Waits until the client has read its answers and the node's budget has room.

        The caller must not be `holding` anything: the budget might wait for those very bytes."""
        if self.is_busy or self._budget.is_spent or self._producers.locked():
            async with self._producers:
                await self.wait_room()
                await self._budget.wait()

    def write(self, frames: bytes) -> None:
        """Writes what the socket takes at once, and leaves the rest to `run`. No rest may be pending."""
        assert not self._frames
        # The frames may report the deletion of a key that the mount still has cached. Then `run` sends
        # them once that key is dropped.
        is_kept_back = self._deleted_keys is not None and self._deleted_keys.are_cached()
        try:
            sent = 0 if is_kept_back else os.write(self._stream.socket.fileno(), frames)
        except BlockingIOError:
            sent = 0
        except OSError:
            return  # the client has gone: the connection ends once its requests are read
        self.sent_bytes += sent
        if sent < len(frames):
            self._frames = frames
            self._done = sent
            self._drained = trio.Event()
            self._progress_at = trio.current_time()
            self._count(len(frames))
            self._filled.set()

    async def run(self) -> None:
        """Sends the rest of each partial write, until the client has gone or `abort` is called."""
        with self._scope:
            while True:
                await self._filled.wait()
                if self._deleted_keys is not None:
                    await self._deleted_keys.wait_dropped()
                try:
                    await self._send_rest()
                except OSError:
                    return
                self._count(-len(self._frames))
                self._frames = b""
                self._filled = trio.Event()
                self._drained.set()

    async def _send_rest(self) -> None:
        while self._done < len(self._frames):
            sent = await self._stream.socket.send(memoryview(self._frames)[self._done :])
            self._done += sent
            self.sent_bytes += sent
            self._progress_at = trio.current_time()

    def close(self) -> None:
        """Returns the rest of the last write to the budget. Every sender must have ended."""
        self._count(-self.unread_bytes)
