"""One request of an HTTP/2 connection with its response: their buffered bytes, and the task that serves them.

It knows nothing of their meaning, which is gRPC's (`grpc_call.py`) or the gateway's (`http2_exchange.py`).
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from aspenfs.features.etcd.service.nghttp2 import Fields, Http2Session
from aspenfs.limits import KIB

STREAM_BYTES: Final = 16 * KIB  # that each stream counts beside its buffers, for its headers and tasks
_UNSENT_BYTES_MAX: Final = 64 * KIB  # beyond it, `wait_room` waits


class Http2Stream:
    """Implements `Stream` for the session. Its task is cancelled when the stream closes.

    `count_held` gets each change of the bytes that it holds, and `flush_soon` has the session's output sent.
    """

    def __init__(
        self,
        session: Http2Session[Http2Stream],
        stream_id: int,
        count_held: Callable[[int], None],
        flush_soon: Callable[[], None],
    ) -> None:
        self._session = session
        self._stream_id = stream_id
        self._count_held = count_held
        self._flush_soon = flush_soon
        self.received = bytearray()  # only `consume` may shorten it
        self.has_whole_request = False
        self.has_responded = False
        self.is_lasting = False  # like a watch, it can take any time, so a restart does not wait for it
        self._arrival = asyncio.Event()
        self._unsent = bytearray()
        self._all_sent = asyncio.Event()
        self._trailers: Fields | None = None
        self._is_finished = False  # its response is complete, or the stream is closed

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = asyncio.create_task(work)
        self._count_held(STREAM_BYTES)

    # --- `Stream` ---

    def on_data(self, data: bytes) -> None:
        self.received += data
        self._count_held(len(data))
        self._arrival.set()

    def on_end(self) -> None:
        self.has_whole_request = True
        self._arrival.set()

    def on_close(self) -> None:
        self._is_finished = True
        self._task.cancel()
        del self._task  # a cancelled task refers to this stream, and the cycle would wait for the collector
        self._count_held(-(STREAM_BYTES + len(self.received) + len(self._unsent)))
        self.received.clear()
        self._unsent.clear()

    def take(self, size: int) -> tuple[bytes, Fields | None]:
        data = self._unsent.take_bytes(min(size, len(self._unsent)))
        self._count_held(-len(data))
        if self._unsent:
            return data, None
        self._all_sent.set()
        return data, self._trailers

    # --- the request ---

    async def wait_arrival(self) -> None:
        """Returns when more of the request, or its end, has arrived."""
        self._arrival.clear()
        await self._arrival.wait()

    def consume(self, size: int) -> bytes:
        """Removes and returns the first `size` bytes of `received`. The client may then send as many more."""
        data = self.received.take_bytes(size)
        self._count_held(-size)
        if not (self.has_whole_request or self._is_finished):
            self._session.consumed(self._stream_id, size)
            self._flush_soon()
        return data

    # --- the response ---

    def write(self, headers: Fields, *parts: bytes) -> None:
        """Adds to the response's body. The first call begins the response, with `headers`."""
        if self._is_finished:  # a cancellation takes some passes of the loop to reach the tasks of a stream
            return
        for part in parts:
            self._unsent += part
            self._count_held(len(part))
        if self.has_responded:
            self._session.resume(self._stream_id)
        else:
            self.has_responded = True
            self._session.respond(self._stream_id, headers, has_body=True)
        self._flush_soon()

    async def wait_room(self) -> None:
        """Waits for the client to read, if much is unsent."""
        if len(self._unsent) > _UNSENT_BYTES_MAX:
            self._all_sent.clear()
            await self._all_sent.wait()

    def finish(self, last_fields: Fields) -> None:
        """Ends the response. `last_fields` are its trailers, or its headers if nothing was written."""
        if self._is_finished:
            return
        self._is_finished = True
        if self.has_responded:
            self._trailers = last_fields
            self._session.resume(self._stream_id)
        else:
            self._session.respond(self._stream_id, last_fields, has_body=False)
        self._flush_soon()
