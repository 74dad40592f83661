"""The process that serves etcd's API: `python -m MODULE DESCRIPTOR CONTROL_SOCKET [CERTIFICATE KEY]`.

It accepts the connections of the listening socket that it inherits. One that begins like HTTP/2 is relayed to
grpcio, which cannot take over a connection and so listens on a socket of its own. Any other is the gateway's.
The process ends with its stdin.
"""

import asyncio
import logging
import os
import resource
import socket
import ssl
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.etcd.core.status import EtcdError, StatusCode, invalid, unimplemented
from aspenfs.features.etcd.service.api import REQUEST_BYTES_MAX, EtcdApi
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.features.etcd.service.gateway import GatewayConnection
from aspenfs.host import descriptors

_HTTP2: Final = b"PRI"  # how its preface begins
_FIRST_BYTES_S: Final = 10  # a client that sends nothing this long is disconnected
_CONNECTIONS_MAX: Final = 4_096  # each may take three descriptors; further ones are closed
_HOST_CONNECTIONS_MAX: Final = 512  # of one other host
_MEMORY_BYTES_MAX: Final = 2 << 30  # grpcio has no bound on the requests that it receives at once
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

    def __init__(self, api: EtcdApi, remotes: Mapping[str, str]) -> None:
        self._api, self._remotes = api, remotes
        self._handlers = {method.path: self._handler(name) for name, method in METHODS.items()}

    def service(self, details: Any) -> Any:
        async def refuse(requests: Any, context: Any) -> None:
            await _abort(context, unimplemented(details.method))

        return self._handlers.get(details.method) or grpc.stream_stream_rpc_method_handler(refuse)

    def _handler(self, name: str) -> Any:
        api, method = self._api, METHODS[name]

        async def handle(received: Any, context: Any) -> Any:
            metadata = dict(context.invocation_metadata() or ())
            remote = self._remotes.get(context.peer()) if api.is_checked else ""
            try:
                if remote is None:
                    raise EtcdError(StatusCode.PERMISSION_DENIED, "aspenfs: connect to the address of etcd=")
                token = metadata.get("token") or metadata.get("authorization", "")
                caller = api.caller(token, remote, needs_leader=metadata.get("hasleader") == "true")
                request = (
                    (parse(one) async for one in received) if method.streams_requests else parse(received)
                )
                if method.streams_responses:
                    return await api.stream(name, request, context.write, caller)
                return await api.call(name, request, caller)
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


class _Opening(asyncio.Protocol):
    """Receives the first bytes of a connection, until they show its protocol."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.first = b""
        self.is_done = asyncio.Event()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.first += data
        if len(self.first) >= len(_HTTP2) and not self.is_done.is_set():
            self.transport.pause_reading()
            self.is_done.set()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_done.set()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Passes the connection and its bytes on. Raises ConnectionResetError if it has ended."""
        if self.transport.is_closing() or len(self.first) < len(_HTTP2):
            raise ConnectionResetError
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        self.transport.resume_reading()
        protocol.data_received(self.first)


class _Relay(asyncio.Protocol):
    """Writes what its connection receives to `other`, which reads only while this one has room to write."""

    def __init__(self, other: Any) -> None:
        self._other = other
        self.closed = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        if not self._other.is_closing():
            self._other.write(data)

    def pause_writing(self) -> None:
        self._other.pause_reading()

    def resume_writing(self) -> None:
        self._other.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set()


class _Front:
    """Passes each connection to grpcio or to the gateway.

    `remotes` has the address of each relayed client, by the name that grpcio reports for its connection.
    """

    def __init__(self, api: EtcdApi, tls: ssl.SSLContext | None) -> None:
        self._api, self._tls = api, tls
        self.grpc_name = _new_name()
        self.remotes: dict[str, str] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._counts: Counter[str] = Counter()  # of connections, by the client's address

    async def run(self, listener: socket.socket) -> None:
        count_max = descriptors.connections_max(_CONNECTIONS_MAX)
        listener.setblocking(False)
        while True:
            client, address = await asyncio.get_running_loop().sock_accept(listener)
            remote = address[0].removeprefix("::ffff:")
            is_greedy = self._counts[remote] >= _HOST_CONNECTIONS_MAX and not ip_address(remote).is_loopback
            if is_greedy or len(self._tasks) >= count_max:
                client.close()
                continue
            self._counts[remote] += 1
            self._tasks.add(task := asyncio.create_task(self._serve(client, remote)))
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, client: socket.socket, remote: str) -> None:
        opening = _Opening()
        try:
            with suppress(OSError):  # a timeout and a failed handshake are such errors too
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                async with asyncio.timeout(_FIRST_BYTES_S):
                    await asyncio.get_running_loop().connect_accepted_socket(
                        lambda: opening, client, ssl=self._tls
                    )
                    await opening.is_done.wait()
                await (self._relay if opening.first.startswith(_HTTP2) else self._gateway)(opening, remote)
        finally:
            if opening.transport is not None:
                opening.transport.close()
            self._counts[remote] -= 1
            if not self._counts[remote]:
                del self._counts[remote]

    async def _gateway(self, opening: _Opening, remote: str) -> None:
        reader = asyncio.StreamReader()
        opening.hand_over(protocol := asyncio.StreamReaderProtocol(reader))
        writer = asyncio.StreamWriter(opening.transport, protocol, reader, asyncio.get_running_loop())
        try:
            await GatewayConnection(self._api, reader, writer, remote).serve()
        finally:
            writer.close()

    async def _relay(self, opening: _Opening, remote: str) -> None:
        loop, name, inner = asyncio.get_running_loop(), _new_name(), _Relay(opening.transport)
        with socket.socket(socket.AF_UNIX) as own:
            own.setblocking(False)
            own.bind(f"\0{name}")
            own.connect(f"\0{self.grpc_name}")
            transport, _ = await loop.create_unix_connection(
                lambda: inner, sock=socket.socket(fileno=own.detach())
            )
        self.remotes[f"unix-abstract:{name}"] = remote
        try:
            opening.hand_over(outer := _Relay(transport))
            outer.closed = inner.closed  # the end of either ends both
            await inner.closed.wait()
        finally:
            del self.remotes[f"unix-abstract:{name}"]
            transport.abort()


def _new_name() -> str:
    """Returns a name for an abstract unix socket. Like a loopback address, it is open to this host."""
    return f"aspenfs-etcd-{os.urandom(16).hex()}"


def _tls_context(certificate: str, key: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1", "h2"])  # in this order: only gRPC clients offer no HTTP/1.1
    context.load_cert_chain(certificate, key, "")
    return context


def _url(listener: socket.socket, scheme: str) -> str:
    host, port = listener.getsockname()[:2]
    if ip_address(host).is_unspecified:
        host = socket.gethostname()
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


async def _serve(listener: socket.socket, control_socket: str, tls: Sequence[str]) -> None:
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 0)
    link = DaemonLink(control_socket)
    await link.refresh_view()
    api = EtcdApi(link, _url(listener, "https" if tls else "http"))
    front = _Front(api, _tls_context(*tls) if tls else None)
    server = grpc.aio.server(handlers=[_GrpcHandlers(api, front.remotes)], options=_GRPC_OPTIONS)
    server.add_insecure_port(f"unix-abstract:{front.grpc_name}")
    await server.start()
    await asyncio.gather(link.follow_view(), front.run(listener))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s etcd: %(message)s")
    with suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
    asyncio.run(_serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2], sys.argv[3:]))
