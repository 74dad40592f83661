"""The base of both ends of a peer connection: the send queue, its writer task, and closing.

Not here: handling received frames (`links.py` for the connecting end, `server.py` for the accepting end).

Plain calls queue the data, and one task writes it. What was queued in one turn of the loop leaves together,
in one TLS record and one system call.
"""

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.frames import Parts
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.errors import AspenError, PeerFailure, PeerUnreachable, ProtocolError
from aspenfs.limits import (
    PEER_BATCH_BYTES,
    PEER_FRAME_BYTES_MAX,
    PEER_IDLE_MS,
    PEER_PING_MS,
    PEER_QUEUE_BYTES_MAX,
)

log = logging.getLogger(__name__)

_JOIN_BYTES: Final = 64 * 1024  # smaller pieces are copied together, for fewer records
_FAREWELL_S: Final = 1
_MESSAGE_OVERHEAD: Final = 16
_NOW_BYTES_MAX: Final = 16 * 1024  # sent without the writer task; it fits into one TLS record


class FrameGuard:
    """Turns any error in reading a peer's frame into one that ends only that connection; logs a bug."""

    def __init__(self, peer: int) -> None:
        self._peer = peer

    def __enter__(self) -> None:
        """Does nothing. This is a class because `contextmanager` would cost as much as decoding the frame."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not isinstance(error, Exception) or isinstance(error, ProtocolError | Broken):
            return
        if isinstance(error, AspenError):
            raise ProtocolError(str(error)) from None
        log.error("peers: node=%d a frame could not be read", self._peer, exc_info=error)
        raise ProtocolError("this node failed to read a frame; its log has the cause") from error


class PeerChannel(ABC):
    """One established connection to a peer. It owns the stream; after `run`, `cause` has why it ended."""

    def __init__(self, stream: TlsStream) -> None:
        self.stream = stream
        self.cause = ""
        self._refusal: AspenError | None = None  # the error with which either end closed the connection
        self.queued_bytes = 0
        self._frames: deque[Parts] = deque()
        self._messages: deque[bytes] = deque()
        self._filled = trio.Event()  # wakes the writer task
        self._drained = trio.Event()  # set when `queued_bytes` has fallen
        self._writing = False  # the writer task is sending
        self._scope = trio.CancelScope()
        self._farewell = b""  # the REFUSED frame to send before closing
        self.nursery: trio.Nursery | None = None  # for what belongs to this connection; ends with it
        self.over = trio.Event()

    @property
    def heard_at(self) -> float:
        """The loop's time at which data last arrived."""
        return self.stream.received_at

    # --- sending ---

    def push(self, *frame: bytes) -> None:
        """Queues one frame, given in pieces, for the writer task."""
        self._frames.append(frame)
        self.queued_bytes += sum(map(len, frame))
        self._filled.set()

    def push_now(self, *frame: bytes) -> None:
        """Sends a small frame at once if the connection is idle; otherwise queues it like `push`."""
        is_busy = self.queued_bytes or self._writing or self.nursery is None
        if is_busy or sum(map(len, frame)) > _NOW_BYTES_MAX:
            self.push(*frame)
        else:
            self._send_now(b"".join(frame))

    def push_message(self, packed: bytes) -> bool:
        """Queues a message for the next `flush`. False: the queue is full, and the message is dropped."""
        if self.queued_bytes + len(packed) > PEER_QUEUE_BYTES_MAX:
            return False
        assert len(packed) + _MESSAGE_OVERHEAD <= PEER_FRAME_BYTES_MAX
        self._messages.append(packed)
        self.queued_bytes += len(packed)
        return True

    def flush(self) -> None:
        """Sends the queued Raft messages: directly if the connection is idle, else through the writer task.

        Waking that task costs a turn of the loop.
        """
        if not self._messages:
            return
        if self._writing or self._frames or self.queued_bytes > _NOW_BYTES_MAX or self.nursery is None:
            self._filled.set()
            return
        self._send_now(frames.encode_messages(self._messages))
        self._messages.clear()
        self.queued_bytes = 0
        self._drained.set()

    def _send_now(self, data: bytes) -> None:
        """Writes to the socket without waiting, and wakes the writer task if some of `data` is left."""
        try:
            if not self.stream.send_now(data):
                self._filled.set()
        except Broken as error:
            self.end(str(error))

    async def drained_to(self, queued_bytes: int) -> None:
        """Waits until at most `queued_bytes` remain to be sent."""
        while self.queued_bytes > queued_bytes:
            if self._drained.is_set():
                self._drained = trio.Event()
            await self._drained.wait()

    async def _write(self) -> None:
        while True:
            if not self._frames and not self._messages and not self.stream.flushing:
                self._emptied()
                self._filled = trio.Event()
                self._writing = False
                await self._filled.wait()
            self._writing = True
            parts, size = self._take()
            await self.stream.send(parts)
            self.queued_bytes -= size
            self._drained.set()
            if self._frames or self._messages:
                await trio.lowlevel.checkpoint()  # `send` may never wait, which would starve other tasks

    def _take(self) -> tuple[list[bytes], int]:
        """Removes up to PEER_BATCH_BYTES from the queues; a larger frame is removed alone.

        Returns the buffers to send, and the number of bytes by which the queues have shrunk.
        """
        parts: list[bytes] = []
        size = 0
        batch: list[bytes] = []
        while self._messages and (not batch or size + len(self._messages[0]) <= PEER_BATCH_BYTES):
            batch.append(self._messages.popleft())
            size += len(batch[-1])
        if batch:
            parts.append(frames.encode_messages(batch))
        while self._frames and (not parts or size + sum(map(len, self._frames[0])) <= PEER_BATCH_BYTES):
            frame = self._frames.popleft()
            parts += frame
            size += sum(map(len, frame))
        if len(parts) > 1 and size <= _JOIN_BYTES:
            parts = [b"".join(parts)]
        return parts, size

    def _emptied(self) -> None:  # noqa: B027 – optional
        """Called when the send queue has become empty. For subclasses."""

    # --- running and closing ---

    def end(self, cause: str, farewell: AspenError | None = None) -> None:
        """Closes the connection soon, and sends the error `farewell` to the peer. Only the first cause is
        kept.
        """
        if not self.cause:
            self.cause = cause
            if farewell is not None:
                self._refusal, self._farewell = farewell, frames.encode_refusal(farewell)
        self._scope.cancel()

    def refused(self, refusal: AspenError) -> None:
        """Closes the connection because the peer has sent a refusal."""
        if not self.cause:
            self._refusal = refusal
        self.end(f"it reports: {refusal}")

    def failure(self, text: str) -> PeerUnreachable:
        """Returns the PeerUnreachable for users of this ended connection, with the refusal's code if any."""
        refusal = self._refusal
        if isinstance(refusal, PeerFailure):
            return PeerUnreachable(text, refusal.code, refusal.node)
        return PeerUnreachable(text)

    async def run(self) -> None:
        """Reads and writes until either side ends the connection, then closes the stream. Bugs propagate."""
        try:
            with self._scope:
                async with trio.open_nursery() as self.nursery:
                    nursery = self.nursery
                    nursery.start_soon(self._until_broken, self._write)
                    nursery.start_soon(self._watch_silence)
                    await self._until_broken(self._read)
            if self._farewell and not self.stream.flushing:
                with trio.move_on_after(_FAREWELL_S):
                    await self._until_broken(self._send_refusal)
        finally:
            self.stream.close()
            self.cause = self.cause or "closed"
            self.over.set()

    async def _until_broken(self, body: Callable[[], Awaitable[Any]]) -> None:
        """Runs `body`, and ends the connection if it raises Broken or ProtocolError."""
        try:
            await body()
        except Broken as error:
            self.end(str(error))
        except ProtocolError as error:
            self.end(str(error), error)

    async def _send_refusal(self) -> None:
        await self.stream.send([self._farewell])

    @abstractmethod
    async def _read(self) -> None:
        """Handles incoming frames until it raises Broken or ProtocolError."""

    async def _watch_silence(self) -> None:
        """Ends the connection if nothing arrives for PEER_IDLE_MS. Checks once per ping interval."""
        interval = PEER_PING_MS / 1000
        time_limit = PEER_IDLE_MS / 1000
        looked = trio.current_time()
        while True:
            await trio.sleep(interval)
            now = trio.current_time()
            # After a stop of this very process, what came in meanwhile has not been read yet.
            if now - looked < 2 * interval and now - self.stream.received_at > time_limit:
                self.end(f"nothing was received from it for {time_limit:g} s")
            looked = now
            self._on_ping_interval()

    def _on_ping_interval(self) -> None:  # noqa: B027 – optional
        """Called once per ping interval. For subclasses."""
