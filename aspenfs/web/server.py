"""Listens for HTTP clients on a unix socket and, if the mount has the option `http`, on a TCP address.

Each address has its own limits (`connection_limits.py`), so that overload on one does not block the other.
HTTP itself is in `worker.py`, which is imported when the first client connects.
"""

import errno
import importlib
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from aspenfs.cluster.peers import addresses
from aspenfs.control import server as control
from aspenfs.control.protocol import SOCKET_PATH_BYTES_MAX
from aspenfs.errors import Busy
from aspenfs.host import descriptors, linux
from aspenfs.host.loop.fair_shares import FairShares
from aspenfs.host.loop.listeners import Listeners
from aspenfs.host.loop.ports import Ports
from aspenfs.limits import HTTP_CONNECTIONS_MAX
from aspenfs.monitoring import conditions
from aspenfs.seams import DeletedKeys, LateWrites
from aspenfs.web.certificate import ReloadingCertificate
from aspenfs.web.connection import HttpConnection, HttpObserver, HttpPeer
from aspenfs.web.connection_limits import ConnectionLimiter

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.web.worker import Worker

log = logging.getLogger(__name__)

_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred of unix(7): pid, uid, gid
_STARTED: Final[Any] = trio.TASK_STATUS_IGNORED
_EXHAUSTED: Final = errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS  # transient errors of accept(2)
_EXHAUSTED_S: Final = 0.1
_UNSENT_BYTES: Final = 16_384  # that the kernel takes of an answer beyond what it may send
_BACKLOG: Final = 0xFFFF  # as trio's for TCP; the kernel lowers it to net.core.somaxconn


class HttpServer:
    """The daemon's HTTP server. `routes` is called once, at the first connection, and in a thread because its
    imports are slow. `wants_certificates` tells before each TLS handshake whether to request the client's.
    """

    def __init__(
        self,
        *,
        routes: Callable[[], Sequence[BaseRoute]],
        connections_max: int = HTTP_CONNECTIONS_MAX,
        wants_certificates: Callable[[], Awaitable[bool]] | None = None,
        late_writes: LateWrites | None = None,
        observer: HttpObserver | None = None,
        trusted_proxies: Sequence[str] = (),
        deleted_keys: DeletedKeys | None = None,
        shares: FairShares | None = None,
    ) -> None:
        self._shares = shares
        self._observer = observer
        self._trusted_proxies = trusted_proxies
        self._wants_certificates = wants_certificates
        self._late_writes = late_writes
        self._deleted_keys = deleted_keys
        self._routes = routes
        self._connections_max = connections_max
        self._addresses: list[ConnectionLimiter] = []
        self._worker: Worker | None = None
        self._loading = trio.Lock()
        self.certificate: ReloadingCertificate | None = None  # once `start` serves with it

    async def start(
        self,
        nursery: trio.Nursery,
        path: str,
        where: str | None,
        certificate: str | None,
        key: str | None,
        listeners: Listeners | None = None,
    ) -> None:
        """Starts serving on the unix socket `path` and, if given, on the TCP address `where`.

        `certificate` and `key` are the PEM files for TLS. Raises InvalidArgument if they cannot be loaded,
        and Busy if an address is in use, unless `listeners` retries it.
        """

        async def listen() -> None:
            loaded = await ReloadingCertificate.load(certificate, key) if certificate and key else None
            await nursery.start(partial(self.serve_tcp, ports=ports), where, loaded)
            self.certificate = loaded

        listeners = listeners or Listeners()
        ports = listeners.ports
        if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
            await listeners.open("http.sock", partial(nursery.start, self.serve_unix, path))
        else:  # one byte too long, although ctl.sock fits
            log.warning(
                "http: cannot create %s, because its path is too long (limit %d bytes)",
                path,
                SOCKET_PATH_BYTES_MAX,
            )
        if where is not None:
            await listeners.open("http", listen)

    async def serve_unix(self, path: str, *, task_status: Any = _STARTED) -> None:
        """Serves root and the daemon's own user on a unix socket, until cancelled. Raises the same errors as
        the control socket.
        """
        listening, inode = control.listen(path)
        try:
            listening.listen(_BACKLOG)
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
            task_status.started()
            await self._serve("unix", [listener], _local_peer, None)
        finally:
            control.remove(path, inode)

    async def serve_tcp(
        self,
        where: str,
        certificate: ReloadingCertificate | None = None,
        *,
        name: str = "",
        ports: Ports | None = None,
        task_status: Any = _STARTED,
    ) -> None:
        """Serves on HOST:PORT until cancelled, with TLS if there is a certificate.

        `name` replaces the usual one in messages. Passes the port to `task_status`. Raises Busy if it
        cannot listen.
        """
        address = addresses.parse(where, listen=True)
        assert certificate is not None or address.is_loopback or name == "metrics"  # which takes no token
        ports = ports or Ports()
        try:
            resolved = await trio.socket.getaddrinfo(
                address.host or None, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )
            service = name or ("http" if certificate is None else "https")
            bound = ports.bind(
                ((family, sockaddr) for family, _, _, _, sockaddr in resolved), service=service
            )
        except OSError as error:
            raise Busy(f"cannot serve {name or 'HTTP'} on {where}: {error.strerror or error}") from error
        # Connections inherit this. trio sets it only if Python has the constant, which conda-forge's lacks.
        for sock in bound:
            sock.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(sock)) for sock in bound]
        task_status.started(listeners[0].socket.getsockname()[1])
        async with trio.open_nursery() as nursery:
            if certificate is not None:
                nursery.start_soon(certificate.follow)
            await self._serve(name or "tcp", listeners, _remote_peer, certificate, ports)

    def figures(self) -> dict[str, int]:
        """Returns the connection metrics, labelled by address."""
        return {
            f'http_{name}{{address="{address.name}"}}': figure
            for address in self._addresses
            for name, figure in address.figures().items()
        }

    def warnings(self) -> list[conditions.Finding]:
        """Returns (cause, advice) for `aspen status` for each address at which clients recently had
        to wait.
        """
        findings = []
        for address in self._addresses:
            if address.was_crowded:
                advice = "spread the clients over more nodes, or find those that transfer slowly"
                if address.limit < HTTP_CONNECTIONS_MAX:
                    advice = (
                        f"the limit on open files allows only {address.limit} connections: raise it "
                        "(ulimit -Hn, LimitNOFILE=) and mount again"
                    )
                findings.append(
                    conditions.HTTP_CROWDED(
                        f"HTTP clients have had to wait at the {address.name} address", advice
                    )
                )
        return findings

    async def _serve(
        self,
        name: str,
        listeners: Sequence[trio.SocketListener],
        peer: Callable[[trio.SocketStream], HttpPeer],
        certificate: ReloadingCertificate | None,
        ports: Ports | None = None,
    ) -> None:
        connections = ConnectionLimiter(name, descriptors.connections_max(self._connections_max))
        self._addresses.append(connections)

        async def accept(listener: trio.SocketListener) -> None:
            async with listener:
                while True:
                    if (client := await _next_client(listener, peer, connections)) is not None:
                        nursery.start_soon(self._serve_client, client, connections, certificate)

        async def drain() -> None:
            accepting.cancel_scope.cancel()
            await connections.drain()

        async with trio.open_nursery() as nursery, trio.open_nursery() as accepting:
            for listener in listeners:
                accepting.start_soon(accept, listener)
            if ports is not None:
                ports.drains.append(drain)

    async def _serve_client(
        self, client: HttpConnection, connections: ConnectionLimiter, certificate: ReloadingCertificate | None
    ) -> None:
        try:
            if certificate is not None:
                is_wanted = self._wants_certificates is not None and await self._wants_certificates()
                await client.secure(
                    await certificate.requesting_context() if is_wanted else certificate.context
                )
            await (self._worker or await self._load()).serve(client, connections)
        except trio.BrokenResourceError, trio.ClosedResourceError, OSError:
            pass  # the client went away
        except Exception:
            log.exception("http: a connection failed")
        finally:
            client.abort()
            connections.release(client)

    async def _load(self) -> Worker:
        """Returns the worker, which the first connection imports and builds."""
        async with self._loading:
            if self._worker is None:
                # In a thread, because the import would block the event loop.
                module = await trio.to_thread.run_sync(importlib.import_module, f"{__package__}.worker")
                routes = await trio.to_thread.run_sync(self._routes)
                self._worker = module.Worker(
                    routes,
                    self._late_writes,
                    self._observer,
                    self._trusted_proxies,
                    self._deleted_keys,
                    self._shares,
                )
            return self._worker


async def _next_client(
    listener: trio.SocketListener,
    peer: Callable[[trio.SocketStream], HttpPeer],
    connections: ConnectionLimiter,
) -> HttpConnection | None:
    """Accepts a connection and waits until the limiter admits it.

    Returns None if the client has left or is not allowed, or if the process is out of descriptors or memory.
    """
    try:
        stream = await listener.accept()
    except OSError as error:
        if error.errno not in _EXHAUSTED:
            raise
        log.warning("http: cannot accept new connections: %s", error.strerror)
        await trio.sleep(_EXHAUSTED_S)
        return None
    with ExitStack() as unless_admitted, suppress(trio.ClosedResourceError, OSError):
        unless_admitted.callback(stream.socket.close)
        client = HttpConnection(stream, peer(stream))
        await connections.admit(client)
        unless_admitted.pop_all()
        return client
    return None


def _local_peer(stream: trio.SocketStream) -> HttpPeer:
    credentials = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, gid = _CREDENTIALS.unpack(credentials)
    if uid not in (0, os.geteuid()):  # should be impossible, because the socket's mode is 0600
        raise trio.ClosedResourceError
    return HttpPeer(uid=uid, gid=gid, pid=pid)


def _remote_peer(stream: trio.SocketStream) -> HttpPeer:
    return HttpPeer(remote=stream.socket.getpeername()[0])
