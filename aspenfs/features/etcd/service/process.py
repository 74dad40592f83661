"""The process that serves etcd's API: `python -m MODULE DESCRIPTOR CONTROL_SOCKET`. It ends with its stdin.

It accepts the connections of the listening socket that it inherits. One that begins like HTTP/2 is relayed to
grpcio, which cannot take over a connection and so listens on a socket of its own. Any other is the gateway's.
"""

import asyncio
import logging
import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.etcd.core.status import EtcdError, invalid, unimplemented
from aspenfs.features.etcd.service.api import REQUEST_BYTES_MAX, EtcdApi
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.features.etcd.service.gateway import GatewayConnection
from aspenfs.host import descriptors

_HTTP2: Final = b"PRI"  # how its preface begins
_FIRST_BYTES_S: Final = 10  # a client that sends nothing this long is disconnected
_CONNECTIONS_MAX: Final = 4_096  # each may take three descriptors; further ones are closed
_GRPC_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
_GRPC_OPTIONS: Final = (
    ("grpc.max_receive_message_length", REQUEST_BYTES_MAX),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_ping_strikes", 0),  # etcd's clients ping more often than grpcio allows by default
    ("grpc.server.max_pending_requests", _CONNECTIONS_MAX),  # beyond it, a burst of calls would be cancelled
    ("grpc.server.max_pending_requests_hard_limit", 4 * _CONNECTIONS_MAX),
)


class _GrpcHandlers:
    """Gives grpcio the handler for each path."""

    def __init__(self, api: EtcdApi) -> None:
        self._api = api
        self._handlers = {method.path: self._handler(name) for name, method in METHODS.items()}

    def service(self, details: Any) -> Any:
        async def refuse(requests: Any, context: Any) -> None:
            await _abort(context, unimplemented(details.method))

        return self._handlers.get(details.method) or grpc.stream_stream_rpc_method_handler(refuse)

    def _handler(self, name: str) -> Any:
        api, method = self._api, METHODS[name]

        async def handle(received: Any, context: Any) -> Any:
            needs_leader = ("hasleader", "true") in (context.invocation_metadata() or ())
            try:
                request = (
                    (parse(one) async for one in received) if method.streams_requests else parse(received)
                )
                if method.streams_responses:
                    return await api.stream(name, request, context.write, needs_leader=needs_leader)
                return await api.call(name, request, needs_leader=needs_leader)
            except EtcdError as error:
                await _abort(context, error)

        def parse(data: bytes) -> Any:
            try:
                return method.request.FromString(data)
            except DecodeError:
                raise invalid("the request cannot be decoded") from None

        make: Callable[..., Any] = grpc.unary_unary_rpc_method_handler
        if method.streams_requests:
            make = grpc.stream_stream_rpc_method_handler
        elif method.streams_responses:
            make = grpc.unary_stream_rpc_method_handler
        return make(handle, response_serializer=method.response.SerializeToString)


async def _abort(context: Any, error: EtcdError) -> None:
    await context.abort(_GRPC_CODES[error.code], error.text)


class _Relay(asyncio.Protocol):
    """One of two connections that are joined. Each reads only while the other has room to write."""

    other: "_Relay"

    def __init__(self) -> None:
        self.transport: Any = None
        self.closed = asyncio.Event()
        self._early = b""  # grpcio sends its settings before the client's connection has a transport

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        transport.write(self._early)
        if self.other.closed.is_set():
            self.close()

    def write(self, data: bytes) -> None:
        if self.transport is None:
            self._early += data
        elif not self.transport.is_closing():
            self.transport.write(data)

    def close(self) -> None:
        if self.transport is not None:
            self.transport.close()

    def data_received(self, data: bytes) -> None:
        self.other.write(data)

    def pause_writing(self) -> None:
        self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set()
        self.other.close()


class _Front:
    """Passes each connection to grpcio or to the gateway."""

    def __init__(self, api: EtcdApi, grpc_address: str) -> None:
        self._api, self._grpc_address = api, grpc_address
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, listener: socket.socket) -> None:
        count_max = descriptors.connections_max(_CONNECTIONS_MAX)
        listener.setblocking(False)
        while True:
            client, _ = await asyncio.get_running_loop().sock_accept(listener)
            if len(self._tasks) >= count_max:
                client.close()
                continue
            self._tasks.add(task := asyncio.create_task(self._serve(client)))
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, client: socket.socket) -> None:
        with suppress(OSError):  # a timeout is one too
            try:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                first = await asyncio.wait_for(_first_bytes(client), _FIRST_BYTES_S)
            except OSError:
                client.close()
                raise
            if first == _HTTP2:
                await self._relay(client)
                return
            reader, writer = await asyncio.open_connection(sock=client)
            try:
                await GatewayConnection(self._api, reader, writer, first).serve()
            finally:
                writer.close()

    async def _relay(self, client: socket.socket) -> None:
        loop, outer, inner = asyncio.get_running_loop(), _Relay(), _Relay()
        outer.other, inner.other = inner, outer
        try:
            await loop.create_unix_connection(lambda: inner, self._grpc_address)
            inner.write(_HTTP2)
            await loop.create_connection(lambda: outer, sock=client)
            await outer.closed.wait()
        finally:
            inner.close()
            client.close()


async def _first_bytes(client: socket.socket) -> bytes:
    first = b""
    while len(first) < len(_HTTP2):
        if not (data := await asyncio.get_running_loop().sock_recv(client, len(_HTTP2) - len(first))):
            raise ConnectionResetError
        first += data
    return first


async def _serve(listener: socket.socket, control_socket: str) -> None:
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 0)
    link = DaemonLink(control_socket)
    await link.refresh_view()
    host, port = listener.getsockname()[:2]
    api = EtcdApi(link, f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}")
    server = grpc.aio.server(handlers=[_GrpcHandlers(api)], options=_GRPC_OPTIONS)
    name = f"aspenfs-etcd-{os.urandom(16).hex()}"  # open to this host's processes, as the loopback address is
    server.add_insecure_port(f"unix-abstract:{name}")
    await server.start()
    await asyncio.gather(link.follow_view(), _Front(api, f"\0{name}").run(listener))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s etcd: %(message)s")
    asyncio.run(_serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2]))
