"""The tunnel: copies bytes between Unix sockets and Iroh's QUIC. It is the only module that imports Iroh.

`sockets.py` starts it and sends the requests. Each socket gets a QUIC connection of its own with one stream,
so no connection outlives its use, and none can be stale. The bytes are TLS records, which it cannot read. It
runs asyncio, for which the bindings are written.
"""

import asyncio
import ctypes
import errno
import json
import os
import select
import socket
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final, cast

import iroh
from iroh import iroh_ffi

from aspenfs.host import descriptors
from aspenfs.limits import KIB, PEER_CONNECT_S, PEER_HANDSHAKE_S, PEER_UNAUTHENTICATED_MAX

_ALPN: Final = b"aspen-tunnel/1"
_NOBODY: Final = 65534
_PIECE_BYTES: Final = 256 * KIB  # copied at a time; the next piece is read when this one is written
_LINGER_S: Final = 1.0  # in which the last bytes of a closed socket may still be delivered
_RELEASE_S: Final = 3.0  # in which the tunnel of a former daemon gives up the port
_SILENCE_S: Final = 7  # ends a dialled connection; Iroh sends a keep-alive every 5 s, and would wait 30 s
_LOOK_S: Final = 0.05
_ACCEPTED_MAX: Final = 2048  # connections of one listener: a member's clients, peers and strangers
_RELAYS_MAX: Final = 16  # that one process dials through

Places = Sequence[tuple[str, int]]


class _Preset(iroh.Preset):
    """Binds these addresses, and leaves out the makers' relays and their discovery service."""

    def __init__(self, places: Places) -> None:
        self._places = places

    def apply(self, builder: iroh.EndpointBuilder) -> None:
        builder.apply_minimal()
        for place in self._places:
            builder.bind_addr(_text(*place))


class Tunnel:
    """Serves the requests of one process."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._dialling: dict[str, iroh.Endpoint] = {}  # by relay
        self._binding = asyncio.Lock()
        # Reading cannot tell a closed socket from a half-closed one, and it pauses under back pressure.
        self._hangups = select.epoll()
        self._closed: dict[int, asyncio.Event] = {}  # by descriptor, of each socket that is being carried
        self._loop.add_reader(self._hangups, self._note_hangups)

    async def run(self, control: socket.socket) -> None:
        """Serves until `control` is closed, and then lets the connections end, so that the peers notice."""
        while True:
            await self._readable(control)
            message, fds, _, _ = socket.recv_fds(control, 16 * KIB, 1)
            if not message:
                break
            for descriptor in fds:
                self._spawn(self._serve(json.loads(message), socket.socket(fileno=descriptor)))
        while self._closed:  # noqa: ASYNC110 – each ends within _LINGER_S
            await asyncio.sleep(_LOOK_S)
        await asyncio.sleep(_LOOK_S)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _readable(self, sock: socket.socket) -> None:
        ready = asyncio.Event()
        self._loop.add_reader(sock, ready.set)
        try:
            await ready.wait()
        finally:
            self._loop.remove_reader(sock)

    async def _serve(self, request: dict[str, Any], sock: socket.socket) -> None:
        """Serves a request to listen or to dial. Its answer is a zero byte, or an errno and a text."""
        with sock, suppress(OSError):
            sock.setblocking(False)
            try:
                if "secret" in request:
                    await self._listen(sock, **request)
                else:
                    await self._dial(sock, **request)
            except TimeoutError:
                sock.send(b"%cno answer in %d s by UDP" % (errno.ETIMEDOUT, PEER_CONNECT_S))
            except OSError as error:
                sock.send(b"%c%b" % (error.errno or errno.EIO, (error.strerror or str(error)).encode()))
            except iroh.IrohError as error:
                sock.send(b"%c%b" % (errno.EIO, _cause(error.message()).encode()))

    # --- dialling ---

    async def _dial(self, sock: socket.socket, key: str, places: Places, relay: str) -> None:
        async with self._binding:
            if relay not in self._dialling:
                if len(self._dialling) > _RELAYS_MAX:
                    raise OSError(f"too many relays: the limit is {_RELAYS_MAX}")
                # With a key of its own: a copy of this node that dials must not attract the original's peers.
                self._dialling[relay] = await _bind((), relay, None)
                self._spawn(_ignore_callers(self._dialling[relay]))
        address = iroh.EndpointAddr(
            iroh.EndpointId.from_string(key), relay or None, [_text(*place) for place in places]
        )
        async with asyncio.timeout(PEER_CONNECT_S):
            connection = await self._dialling[relay].connect(address, _ALPN)
            stream = await connection.open_bi()
        with self._holding(connection):
            sock.send(b"\0")  # the answer for success
            self._spawn(_close_when_silent(connection))
            await self._carry(sock, connection, stream)

    # --- listening ---

    async def _listen(self, channel: socket.socket, secret: str, places: Places, relay: str) -> None:
        endpoint = await _bind(await _free(places), relay, bytes.fromhex(secret))
        channel.send(b"\0")  # the answer for success
        accepting = self._spawn(self._accept_all(endpoint, channel))
        await self._readable(channel)  # which happens when the daemon closes it
        accepting.cancel()
        await asyncio.sleep(_LINGER_S)
        await endpoint.close()

    async def _accept_all(self, endpoint: iroh.Endpoint, channel: socket.socket) -> None:
        """Accepts connections. Until one has its stream it is a stranger, as in `peers/server.py`."""
        strangers: dict[asyncio.Task[Any] | None, str] = {}  # with their hosts, the oldest first
        while incoming := await endpoint.accept_next():
            with suppress(iroh.IrohError):
                is_busy = 2 * len(strangers) >= PEER_UNAUTHENTICATED_MAX
                if len(self._closed) >= _ACCEPTED_MAX:
                    await incoming.refuse()
                elif is_busy and not await incoming.remote_addr_validated():
                    await incoming.retry()  # the sender's address may be forged
                else:
                    host = _host(await incoming.remote_addr())
                    if len(strangers) >= PEER_UNAUTHENTICATED_MAX:
                        [(busiest, _)] = Counter(strangers.values()).most_common(1)
                        oldest = next(task for task in strangers if task and strangers[task] == busiest)
                        del strangers[oldest]
                        oldest.cancel()
                    strangers[self._spawn(self._accept(incoming, channel, host, strangers))] = host

    async def _accept(
        self, incoming: iroh.Incoming, channel: socket.socket, host: str, strangers: dict[Any, str]
    ) -> None:
        """Completes one connection, and sends the daemon a socket for it through `channel`."""
        with suppress(OSError, iroh.IrohError), ExitStack() as stack:
            try:
                async with asyncio.timeout(PEER_HANDSHAKE_S):
                    connection = await (await incoming.accept()).connect()
                    stack.enter_context(self._holding(connection))
                    stream = await connection.accept_bi()
            finally:
                strangers.pop(asyncio.current_task(), None)
            ours, theirs = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            with ours:
                with theirs:
                    socket.send_fds(channel, [host.encode()], [theirs.fileno()])
                await self._carry(ours, connection, stream)

    # --- copying ---

    @contextmanager
    def _holding(self, connection: iroh.Connection) -> Iterator[None]:
        """Closes the connection afterwards, or when the peer opens a one-way stream."""
        self._spawn(_close_after(connection.accept_uni, connection))
        try:
            yield
        finally:
            connection.close(0, b"")

    async def _carry(self, sock: socket.socket, connection: iroh.Connection, stream: iroh.BiStream) -> None:
        """Copies both ways until the socket or the connection is closed."""
        closed = self._closed[sock.fileno()] = asyncio.Event()
        self._hangups.register(sock, select.EPOLLONESHOT)
        sending = self._spawn(self._send(sock, stream.send()))

        async def linger() -> None:
            await closed.wait()
            await asyncio.wait([sending], timeout=_LINGER_S)

        ends = [self._spawn(linger()), self._spawn(self._receive(sock, stream.recv(), connection))]
        self._spawn(_close_after(connection.accept_bi, connection))
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for task in (sending, *ends):
            task.cancel()
        await asyncio.wait([sending, *ends])
        self._hangups.unregister(sock)
        del self._closed[sock.fileno()]

    def _note_hangups(self) -> None:
        for descriptor, _ in self._hangups.poll(0):
            self._closed[descriptor].set()

    async def _send(self, sock: socket.socket, stream: iroh.SendStream) -> None:
        """Copies to the peer, passes the end on, and returns when the peer has acknowledged everything."""
        try:
            with suppress(OSError):
                while data := await self._loop.sock_recv(sock, _PIECE_BYTES):
                    await stream.write_all(data)
            await stream.finish()
            await stream.stopped()
        except iroh.IrohError:
            with suppress(OSError):  # a waiting writer gets EPIPE, also while `_receive` waits for it to read
                sock.shutdown(socket.SHUT_RD)
                while sock.recv(_PIECE_BYTES):
                    pass

    async def _receive(
        self, sock: socket.socket, stream: iroh.RecvStream, connection: iroh.Connection
    ) -> None:
        """Copies from the peer, passes the end on, and returns when the connection is closed."""
        with suppress(iroh.IrohError):
            with suppress(OSError):
                while data := await stream.read(_PIECE_BYTES):
                    await self._loop.sock_sendall(sock, data)
                sock.shutdown(socket.SHUT_WR)
            await connection.closed()


def _cause(message: str) -> str:
    if "UnknownIssuer" in message or "not a valid public key" in message:
        return "the key does not match the listener's: compare the address with `aspen member list`"
    return message.partition("\n")[0]


async def _bind(places: Places, relay: str, secret: bytes | None) -> iroh.Endpoint:
    mode = iroh.RelayMode.custom_from_urls([relay]) if relay else iroh.RelayMode.disabled()
    options = iroh.EndpointOptions(preset=_Preset(places), secret_key=secret, alpns=[_ALPN], relay_mode=mode)
    return await iroh.Endpoint.bind(options)


async def _free(places: Places) -> Places:
    """Returns one of the addresses for each family, once they can be bound.

    Raises OSError with an errno, which Iroh's own error would lack.
    """
    by_family: dict[socket.AddressFamily, tuple[str, int]] = {}
    end_s = time.monotonic() + _RELEASE_S
    for host, port in places:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        while family not in by_family:
            try:
                with socket.socket(family, socket.SOCK_DGRAM) as probe:
                    probe.bind((host, port))
                by_family[family] = host, port
            except OSError as error:
                if error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL) and by_family:
                    break  # a host without IPv6
                if error.errno != errno.EADDRINUSE or time.monotonic() > end_s:
                    raise
                await asyncio.sleep(_LOOK_S)
    return list(by_family.values())


async def _ignore_callers(endpoint: iroh.Endpoint) -> None:
    """Drops connections to an endpoint that only dials, which Iroh would queue."""
    while incoming := await endpoint.accept_next():
        await incoming.ignore()


async def _close_after(accept: Callable[[], Awaitable[object]], connection: iroh.Connection) -> None:
    """Closes a connection as soon as the peer opens a further stream.

    Iroh would buffer 200 streams, and its bindings cannot set fewer before the handshake.
    """
    with suppress(iroh.IrohError):
        await accept()
        connection.close(1, b"one stream only")


async def _close_when_silent(connection: iroh.Connection) -> None:
    """Closes a connection on which nothing has arrived for _SILENCE_S.

    Unlike with TCP, a restarted listener cannot reset the connections of its predecessor.
    """
    counts: deque[int] = deque(maxlen=_SILENCE_S + 1)
    while connection.close_reason() is None:
        counts.append(connection.stats().udp_rx_datagrams)
        if counts.count(counts[-1]) == counts.maxlen:  # no new datagram in any of these seconds
            connection.close(0, b"")
        await asyncio.sleep(1)


def _text(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _host(address: iroh.IncomingAddr) -> str:
    return str(getattr(address, "addr", "?:")).rpartition(":")[0].strip("[]")  # a relay has no `addr`


def _write(builder: Any, value: bytes) -> None:
    """Replaces a private method of the bindings, which copies byte by byte at 25 times the cost."""
    with builder._reserve(len(value)):  # noqa: SLF001 – pyproject.toml pins the release
        ctypes.memmove(ctypes.addressof(builder.rbuf.data.contents) + builder.rbuf.len, value, len(value))


async def _run() -> None:
    iroh_ffi.uniffi_set_event_loop(cast(asyncio.BaseEventLoop, asyncio.get_running_loop()))
    await Tunnel().run(socket.socket(fileno=0))
    os._exit(0)  # Iroh's threads would call into an interpreter that is shutting down


def main() -> None:
    iroh_ffi._UniffiRustBufferBuilder.write = _write  # type: ignore[method-assign]  # noqa: SLF001
    descriptors.raise_limit()
    if os.geteuid() == 0:  # it faces strangers, and needs no file
        with suppress(OSError):  # a user namespace may have no other user
            os.setgroups([])
            os.setgid(_NOBODY)
            os.setuid(_NOBODY)
    asyncio.run(_run())


if __name__ == "__main__":
    main()
