"""Serves a connection of HTTP/2, and passes each of its requests to gRPC or to the gateway.

`nghttp2.py` has the protocol, and `process.py` accepts the connections. All of them share one event loop and
its memory. So each parses and sends a bounded amount in one pass of the loop, parses nothing while its client
does not read, and counts the bytes that its calls hold.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Any, Final

from aspenfs.features.etcd.core.allowance import ANONYMOUS_BYTES_MAX, ANONYMOUS_CALLS_MAX, Http2Allowance
from aspenfs.features.etcd.service import grpc_call
from aspenfs.features.etcd.service.api import REQUEST_BYTES_MAX, EtcdApi
from aspenfs.features.etcd.service.clients import EtcdClient
from aspenfs.features.etcd.service.http2_exchange import Http2Exchange
from aspenfs.features.etcd.service.http2_stream import STREAM_BYTES, Http2Stream
from aspenfs.features.etcd.service.nghttp2 import Http2Session
from aspenfs.limits import KIB, MIB

log = logging.getLogger(__name__)

_TOKEN_S: Final = 5  # for which an anonymous client may wait for more allowance, or hold too much
_ANONYMOUS_HELD_BYTES_MAX: Final = ANONYMOUS_CALLS_MAX * STREAM_BYTES + ANONYMOUS_BYTES_MAX
_CONFIRMATION_S: Final = 0.5  # for a client to confirm a GOAWAY
_STREAMS_MAX: Final = 40_000  # of a connection: more than a node's watches. A client queues further calls
_HEADER_BYTES_MAX: Final = 16 * KIB  # of a call
_HELD_BYTES_MAX: Final = 1024 * MIB  # by the calls of all connections
_PARSE_BYTES: Final = 16 * KIB  # of a connection in one pass of the loop
_WRITE_BYTES: Final = 64 * KIB  # likewise
# A window opens again only when half of it is consumed, so the other half must hold any message. The whole
# window holds any body that the gateway accepts.
_WINDOW_BYTES: Final = 2 * (grpc_call.PREFIX_BYTES + REQUEST_BYTES_MAX)


class Http2Connections:
    """The open connections of a process, and the bytes that their calls hold."""

    def __init__(self, held_bytes_max: int = _HELD_BYTES_MAX) -> None:
        self._held_bytes_max = held_bytes_max
        self.is_avoided = False
        self._held_bytes = 0
        self._held_bytes_of: dict[Http2Connection, int] = {}  # has each connection until it is closed

    def add(self, connection: Http2Connection) -> None:
        self._held_bytes_of[connection] = 0

    def remove(self, connection: Http2Connection) -> None:
        """Forgets a connection, whose calls have released their bytes."""
        del self._held_bytes_of[connection]

    def count(self, connection: Http2Connection, size: int) -> None:
        """Adds to the bytes that a connection holds. A negative `size` releases some."""
        self._held_bytes_of[connection] += size
        self._held_bytes += size

    def held_bytes_of(self, connection: Http2Connection) -> int:
        return self._held_bytes_of[connection]

    def enforce_bound(self) -> None:
        """Closes the connections that hold the most, while all together hold too much."""
        while self._held_bytes > self._held_bytes_max:
            largest, size = max(self._held_bytes_of.items(), key=lambda entry: entry[1])
            log.warning(
                "closing a connection whose pending calls hold the most memory: remote=%s bytes=%d",
                largest.client.remote,
                size,
            )
            largest.close()

    def set_avoided(self, is_avoided: bool) -> None:
        """Keeps gRPC's clients away from this member, or lets them in again.

        They make no call before the server's first frame. So the open connections are closed, and a new one
        is silent until it has a request. curl and proxies send theirs at once, and get the member's health.
        """
        if is_avoided == self.is_avoided:
            return
        self.is_avoided = is_avoided
        for connection in list(self._held_bytes_of):
            if is_avoided:
                connection.close()
            else:
                connection.flush_soon()

    def go_away(self) -> None:
        for connection in self._held_bytes_of:
            connection.go_away()

    @property
    def are_drained(self) -> bool:
        return all(connection.is_drained for connection in self._held_bytes_of)

    def flush(self) -> None:
        for connection in list(self._held_bytes_of):
            connection.flush()


class Http2Connection(asyncio.Protocol):
    """One client. When `closed` is set, its calls are cancelled, and its owner closes the transport."""

    def __init__(self, api: EtcdApi, client: EtcdClient, connections: Http2Connections) -> None:
        self.api = api
        self.client = client
        self.closed = asyncio.Event()
        self.loop = asyncio.get_running_loop()
        self.session = Http2Session(
            self._open_stream,
            streams_max=_STREAMS_MAX,
            window_bytes=_WINDOW_BYTES,
            header_bytes_max=_HEADER_BYTES_MAX,
        )
        self._connections = connections
        self._transport: Any = None
        self._allowance = Http2Allowance()
        self._is_allowance_spent = False
        self._may_parse = asyncio.Event()  # is set when the allowance grows, or the client authenticates
        self._eviction: asyncio.TimerHandle | None = None  # once an anonymous client has held too much
        self._refusal: asyncio.TimerHandle | None = None  # of new calls; from `go_away` on
        self._unparsed = bytearray()
        self._backlog: asyncio.Task[None] | None = None  # parses those bytes, while reading is paused
        self._writable = asyncio.Event()
        self._writable.set()
        self._is_flush_due = False
        self._has_had_request = False
        connections.add(self)
        client.on_turn = self._extend_allowance
        client.on_authenticated = self._may_parse.set

    def _open_stream(self, stream_id: int, headers: Mapping[bytes, bytes]) -> Http2Stream:
        self._has_had_request = True
        stream = Http2Stream(self.session, stream_id, self._count_held, self.flush_soon)
        is_grpc = headers.get(b"content-type", b"").startswith(grpc_call.CONTENT_TYPE)
        kind = grpc_call.GrpcCall if is_grpc else Http2Exchange
        stream.start(kind(self.api, self.client, stream, headers).run())
        return stream

    def _count_held(self, size: int) -> None:
        self._connections.count(self, size)

    def go_away(self) -> None:
        """Tells the client to make its further calls on a new connection. Those under way go on."""
        if self._refusal is None:
            self.session.announce_end()
            self._refusal = self.loop.call_later(_CONFIRMATION_S, self._refuse_calls)
            self.flush_soon()

    def _refuse_calls(self) -> None:
        self.session.refuse_streams()
        self.flush_soon()

    @property
    def is_drained(self) -> bool:
        """Whether no new call can begin, and only lasting ones are open."""
        session = self.session
        return session.is_refusing and all(stream.is_lasting for stream in session.streams.values())

    def _extend_allowance(self) -> None:
        """Allows an anonymous client one more call, because one of its calls has had its turn.

        So a proxy can go on probing, and a login is reached behind many calls with an expired token.
        """
        if self.closed.is_set():
            return
        self._allowance.extend()
        self._may_parse.set()
        holds_too_much = self._connections.held_bytes_of(self) > _ANONYMOUS_HELD_BYTES_MAX
        if holds_too_much and self._eviction is None:
            self._eviction = self.loop.call_later(_TOKEN_S, self._close_if_anonymous)

    def _close_if_anonymous(self) -> None:
        if self.client.is_anonymous:
            self.close()

    def close(self) -> None:
        if self.closed.is_set():
            return
        self.closed.set()
        self._unparsed.clear()
        for pending in self._backlog, self._eviction, self._refusal:
            if pending is not None:
                pending.cancel()
        self.session.close()
        self._connections.remove(self)

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        self.close()

    # --- receiving ---

    def data_received(self, data: bytes) -> None:
        if self.closed.is_set():
            return
        self._unparsed += data
        if self._backlog is not None:
            return
        if self._writable.is_set():
            self._parse_some()
        if self._unparsed:
            self._transport.pause_reading()
            self._backlog = self.loop.create_task(self._parse_backlog())

    async def _parse_backlog(self) -> None:
        while self._unparsed:
            if self._is_allowance_spent and self.client.is_anonymous:
                try:
                    async with asyncio.timeout(_TOKEN_S):
                        await self._may_parse.wait()
                except TimeoutError:
                    self.close()
                    return
            # Even a frame that is refused gets an answer, and those would pile up in the library.
            await self._writable.wait()
            self._parse_some()
            await asyncio.sleep(0)
        self._backlog = None
        self._transport.resume_reading()

    def _parse_some(self) -> None:
        if self.closed.is_set():
            return
        size = min(len(self._unparsed), _PARSE_BYTES)
        if self.client.is_anonymous:
            allowed_size = self._allowance.take(bytes(self._unparsed[:size]))
            self._is_allowance_spent = allowed_size < size
            self._may_parse.clear()
            size = allowed_size
        try:
            self.session.receive(self._unparsed.take_bytes(size))
        except Exception as error:
            self._fail(error)
        self.flush_soon()

    def _fail(self, error: Exception) -> None:
        if not isinstance(error, ConnectionError):  # any client can cause that one
            log.error("a connection has failed: remote=%s", self.client.remote, exc_info=error)
        self.close()

    # --- sending ---

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()
        self.flush_soon()

    def flush_soon(self) -> None:
        """Has `flush` run after this pass of the loop, so that the pass's responses share one write."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Sends what the session has ready."""
        self._is_flush_due = False
        self._connections.enforce_bound()  # not where the bytes are counted, which is inside the library
        if self.closed.is_set() or not self._writable.is_set() or self._transport.is_closing():
            return
        if self._connections.is_avoided and not self._has_had_request:
            return
        try:
            output = self.session.output(_WRITE_BYTES)
        except Exception as error:
            self._fail(error)
            return
        is_over = self.session.is_over
        self._transport.write(output)
        if is_over:
            self.close()
        elif len(output) >= _WRITE_BYTES:
            self.flush_soon()
