"""The process that serves etcd's API: `python -m MODULE DESCRIPTOR CONTROL_SOCKET URL [CERTIFICATE KEY]`.

It accepts the connections of the listening socket that it inherits. One that begins like HTTP/2 is relayed to
grpcio, which cannot take over a connection and so listens on a socket of its own. Any other is the gateway's.
The process exits when its stdin closes. After a `c` there, it reloads its certificate. After any other byte,
it stops accepting, and exits once it is idle.

gRPC clients spread their calls over all ready connections, and repeat no write. So while this node is sealed
and other members serve the API, it closes its gRPC connections, and leaves new ones unanswered.
"""

import asyncio
import logging
import os
import resource
import socket
import sys
from asyncio import sslproto
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from aspenfs.errors import AspenError, InvalidArgument
from aspenfs.features.etcd.core.allowance import Http2Allowance
from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.etcd.core.status import EtcdError, StatusCode, invalid, unimplemented
from aspenfs.features.etcd.service.api import REQUEST_BYTES_MAX, EtcdApi
from aspenfs.features.etcd.service.clients import EtcdClient, EtcdClients
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.features.etcd.service.gateway import GatewayConnection
from aspenfs.host import descriptors

_HTTP2: Final = b"PRI"  # how its preface begins
_FIRST_BYTES_S: Final = 10  # a client that sends nothing this long is disconnected
_TOKEN_S: Final = 5  # after its allowance is spent, an anonymous client is disconnected this much later
_SEAL_CHECK_S: Final = 1.0  # between two checks of the seal
_UNSEAL_WAIT_S: Final = 120  # for which a connection is left unanswered: the longest that gRPC waits for one
_ACCEPT_PAUSE_S: Final = 0.1  # after an error, such as a lack of descriptors
_FIRST_CALL_S: Final = 1.0  # for so long, a new connection keeps the process from being idle
_FLUSH_S: Final = 0.02  # for the last responses to pass grpcio and the relay
_TLS_BUFFER_BYTES: Final = 32_768
_CONNECTIONS_MAX: Final = 4_096  # each may take three descriptors; further ones are closed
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

    def __init__(self, api: EtcdApi, clients: Mapping[str, EtcdClient]) -> None:
        self._api = api
        self._clients = clients
        self._handlers = {method.path: self._handler(name) for name, method in METHODS.items()}

    def service(self, details: Any) -> Any:
        async def refuse(requests: Any, context: Any) -> None:
            await _abort(context, unimplemented(details.method))

        return self._handlers.get(details.method) or grpc.stream_stream_rpc_method_handler(refuse)

    def _handler(self, name: str) -> Any:
        api = self._api
        method = METHODS[name]
        # grpcio reads a single request before it calls the handler, which is too early to check a token.
        takes_stream = method.streams_requests or api.is_checked

        async def handle(received: Any, context: Any) -> Any:
            metadata = dict(context.invocation_metadata() or ())
            try:
                if (client := self._clients.get(context.peer())) is None:
                    raise EtcdError(StatusCode.UNAVAILABLE, "aspenfs: the connection was closed")
                token = metadata.get("token") or metadata.get("authorization", "")
                caller = api.caller(client, token, needs_leader=metadata.get("hasleader") == "true")
                await client.wait_turn()
                await api.admit(name, caller)
                if method.streams_requests:
                    request = (parse(data) async for data in received)
                else:
                    request = parse(await context.read() if takes_stream else received)
                client.is_new = False
                if method.streams_responses:
                    return await api.stream(name, request, context.write, caller)
                return await api.call(name, request, caller)
            except EtcdError as error:
                await _abort(context, error)

        def parse(data: Any) -> Any:
            with suppress(DecodeError):
                if data is not grpc.aio.EOF:
                    return method.request.FromString(data)
            raise invalid("the request cannot be decoded")

        kinds = ["stream" if streams else "unary" for streams in (takes_stream, method.streams_responses)]
        make = getattr(grpc, f"{kinds[0]}_{kinds[1]}_rpc_method_handler")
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
        if hasattr(transport, "set_read_buffer_limits"):  # with TLS
            transport.set_read_buffer_limits(_TLS_BUFFER_BYTES)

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


class _AnonymousRelay(_Relay):
    """Relays no more than the allowance of an anonymous client, and the rest once that has authenticated."""

    def __init__(self, other: Any, own: Any, client: EtcdClient) -> None:
        super().__init__(other)
        self._own = own
        self._client = client
        self._allowance = Http2Allowance()
        self._held = b""  # the bytes beyond the allowance, until the client has authenticated
        self._releasing: asyncio.Task[None] | None = None

    def data_received(self, data: bytes) -> None:
        if self._held:
            self._held += data
            return
        count = self._allowance.take(data) if self._client.is_anonymous else len(data)
        super().data_received(data[:count])
        if count < len(data):
            self._held = data[count:]
            self._own.pause_reading()
            self._releasing = asyncio.create_task(self._release())

    async def _release(self) -> None:
        try:
            async with asyncio.timeout(_TOKEN_S):
                await self._client.authenticated.wait()
        except TimeoutError:
            self._client.disconnect()
            return
        held = self._held
        self._held = b""
        self._own.resume_reading()
        super().data_received(held)

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        if self._releasing is not None:
            self._releasing.cancel()


class _Front:
    """Passes each connection to grpcio or to the gateway.

    `relayed` has each client of grpcio, by the name that grpcio reports for its connection.
    """

    def __init__(self, api: EtcdApi, tls: Any) -> None:
        self._api = api
        self._tls = tls
        self.relayed: dict[str, EtcdClient] = {}
        self._clients = EtcdClients(descriptors.connections_max(_CONNECTIONS_MAX), is_checked=api.is_checked)
        self._tasks: dict[socket.socket, asyncio.Task[None]] = {}
        self._recent: set[EtcdClient] = set()  # those that have connected within `_FIRST_CALL_S`
        self._is_draining = False
        self._has_work = asyncio.Event()
        self._may_relay = asyncio.Event()

    async def follow_seal(self) -> None:
        """Stops relaying while clients should use other members. Runs until cancelled, if there is TLS."""
        while self._api.is_checked:
            with suppress(AspenError):
                if await self._api.should_be_avoided():
                    self._may_relay.clear()
                    for client in list(self.relayed.values()):
                        client.disconnect()
                else:
                    self._may_relay.set()
            await asyncio.sleep(_SEAL_CHECK_S)
        self._may_relay.set()

    def reload(self, certificate: str, key: str) -> None:
        """Serves this certificate to new connections. Blocks."""
        try:
            self._tls = _tls_context(certificate, key)
        except (InvalidArgument, OSError) as error:
            logging.getLogger(__name__).warning(
                "cannot load the new certificate, still using the previous certificate: %s", error
            )

    def drain(self) -> None:
        self._is_draining = True
        self._has_work.set()

    async def run(self, listener: socket.socket, grpc_path: str) -> None:
        """Accepts connections until `drain`, and then ends the process between two calls."""
        loop = asyncio.get_running_loop()
        listener.setblocking(False)
        while not self._is_draining:
            try:
                accepted, address = listener.accept()
            except BlockingIOError:  # cancelling `sock_accept` could lose a connection
                self._has_work.clear()
                loop.add_reader(listener, self._has_work.set)
                await self._has_work.wait()
                loop.remove_reader(listener)
                continue
            except OSError:
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            client = self._clients.admit(address[0].removeprefix("::ffff:"), partial(self._end, accepted))
            if client is None:
                accepted.close()
            else:
                self._recent.add(client)
                loop.call_later(_FIRST_CALL_S, self._recent.discard, client)
                self._tasks[accepted] = asyncio.create_task(self._serve(accepted, client, grpc_path))
            await asyncio.sleep(0)  # other tasks must run while connections wait
        # The process ends once it is idle at two looks in a row, so that its last responses get out.
        was_idle = False
        while True:
            is_idle = not (self._api.call_count or any(client.is_new for client in self._recent))
            if is_idle and was_idle:
                os._exit(0)
            was_idle = is_idle
            await asyncio.sleep(_FLUSH_S)

    def _end(self, accepted: socket.socket) -> None:
        if task := self._tasks.get(accepted):
            task.cancel()

    async def _serve(self, accepted: socket.socket, client: EtcdClient, grpc_path: str) -> None:
        opening = _Opening()
        loop = asyncio.get_running_loop()
        try:
            with suppress(OSError):  # a timeout and a failed handshake are such errors too
                with accepted:
                    await client.wait_turn()
                    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    detached = socket.socket(fileno=accepted.detach())
                async with asyncio.timeout(_FIRST_BYTES_S):
                    await loop.connect_accepted_socket(lambda: opening, detached, ssl=self._tls)
                    client.certificates = opening.transport.get_extra_info("peercert", ())
                    await opening.is_done.wait()
                if opening.first.startswith(_HTTP2):
                    async with asyncio.timeout(_UNSEAL_WAIT_S):
                        await self._may_relay.wait()
                    await self._relay(opening, client, grpc_path)
                else:
                    await self._gateway(opening, client)
        finally:
            if opening.transport is not None:
                if client.is_anonymous:  # `close` would wait for the client to end TLS
                    opening.transport.abort()
                else:
                    opening.transport.close()
            self._clients.remove(client)
            self._recent.discard(client)
            del self._tasks[accepted]

    async def _gateway(self, opening: _Opening, client: EtcdClient) -> None:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        opening.hand_over(protocol)
        writer = asyncio.StreamWriter(opening.transport, protocol, reader, asyncio.get_running_loop())
        try:
            await GatewayConnection(self._api, reader, writer, client).serve()
        finally:
            writer.close()

    async def _relay(self, opening: _Opening, client: EtcdClient, grpc_path: str) -> None:
        """Copies a connection to and from grpcio's socket, until either side ends.

        The socket gets a random name, which grpcio reports as the peer. By that a handler finds its client.
        """
        name = f"aspenfs-etcd-{os.urandom(16).hex()}"
        inner = _Relay(opening.transport)
        with socket.socket(socket.AF_UNIX) as unix_socket:
            unix_socket.setblocking(False)
            unix_socket.bind(f"\0{name}")
            unix_socket.connect(grpc_path)
            transport, _ = await asyncio.get_running_loop().create_unix_connection(
                lambda: inner, sock=socket.socket(fileno=unix_socket.detach())
            )
        self.relayed[f"unix-abstract:{name}"] = client
        try:
            outer = _AnonymousRelay(transport, opening.transport, client)
            outer.closed = inner.closed  # the end of either ends both
            opening.hand_over(outer)
            await inner.closed.wait()
        finally:
            del self.relayed[f"unix-abstract:{name}"]
            transport.abort()


def _listen_privately(server: Any, directory: str) -> str:
    """Gives grpcio a unix socket, and returns a path to it that only this process has."""
    path = f"/proc/self/fd/{os.open(directory, os.O_PATH)}/etcd.sock"  # short enough for a socket
    os.umask(0o077)
    server.add_insecure_port(f"unix:{path}")
    descriptor = os.open(path, os.O_PATH)
    os.unlink(path)
    return f"/proc/self/fd/{descriptor}"


def _tls_context(certificate: str, key: str) -> Any:
    from aspenfs.web.client_certificates import RequestingContext

    # By default a connection that is not read holds 256 KiB in each of four buffers.
    sslproto.SSLProtocol.max_size = _TLS_BUFFER_BYTES
    protocols = b"http/1.1", b"h2"  # in this order: only gRPC clients offer no HTTP/1.1
    return RequestingContext(
        Path(certificate).read_bytes(), Path(key).read_bytes(), protocols, for_browsers=False
    )


async def _serve(listener: socket.socket, control_socket: str, url: str, tls: Sequence[str]) -> None:
    # Until it serves, there is nothing to drain or reload, so any news on stdin ends it.
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 0)
    link = DaemonLink(control_socket)
    await link.refresh_view()
    api = EtcdApi(link, url)
    front = _Front(api, _tls_context(*tls) if tls else None)
    server = grpc.aio.server(handlers=[_GrpcHandlers(api, front.relayed)], options=_GRPC_OPTIONS)
    grpc_path = _listen_privately(server, os.path.dirname(control_socket))
    await server.start()

    def read_order() -> None:
        match os.read(sys.stdin.fileno(), 1):
            case b"":
                os._exit(0)
            case b"c":
                asyncio.get_running_loop().run_in_executor(None, front.reload, tls[0], tls[1])
            case _:
                front.drain()

    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), read_order)
    await asyncio.gather(link.follow_view(), front.follow_seal(), front.run(listener, grpc_path))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s etcd: %(message)s")
    with suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
    asyncio.run(_serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2], sys.argv[3], sys.argv[4:]))
