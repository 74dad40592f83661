"""The HTTP addresses: a unix socket, and a TCP address if the mount has one.

Belongs here: listening, who may connect. Not here: how many (`connections.py`); HTTP (`worker.py`), which is
imported when the first client comes.

An address has connections of its own, so that a crowd at the one leaves room at the other.
"""

import errno
import importlib
import logging
import os
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

import trio

from aspenfs.errors import Busy
from aspenfs.limits import HTTP_CONNECTIONS_MAX
from aspenfs.runtime.control import server as control
from aspenfs.runtime.control.protocol import SOCKET_PATH_BYTES_MAX
from aspenfs.runtime.http.certificate import Certificate
from aspenfs.runtime.http.client import Client, Peer
from aspenfs.runtime.http.connections import Connections
from aspenfs.runtime.machine import descriptors
from aspenfs.runtime.peers import addresses

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.runtime.http.worker import Worker

log = logging.getLogger(__name__)

_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred of unix(7): pid, uid, gid
_STARTED: Final[Any] = trio.TASK_STATUS_IGNORED
_EXHAUSTED: Final = errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS  # of accept(2); they pass
_EXHAUSTED_S: Final = 0.1
_BACKLOG: Final = 0xFFFF  # as trio's for TCP; the kernel lowers it to net.core.somaxconn


class Front:
    """`routes` is called once, when the first client comes; in a thread, for it imports much."""

    def __init__(
        self, routes: Callable[[], Sequence["BaseRoute"]], connections_max: int = HTTP_CONNECTIONS_MAX
    ) -> None:
        self._routes, self._connections_max = routes, connections_max
        self._addresses: list[Connections] = []
        self._worker: Worker | None = None
        self._loading = trio.Lock()

    async def start(
        self, nursery: trio.Nursery, path: str, where: str | None, certificate: str | None, key: str | None
    ) -> None:
        """Serves `path`, and HOST:PORT if the mount has one, with these files. InvalidArgument, Busy."""
        if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
            await nursery.start(self.serve_unix, path)
        else:  # by a byte: ctl.sock fits
            log.warning("http: there is no %s, for its path is too long", path)
        if where is not None:
            files = Certificate(certificate, key) if certificate is not None and key is not None else None
            await nursery.start(self.serve_tcp, where, files)

    async def serve_unix(self, path: str, *, task_status: Any = _STARTED) -> None:
        """Until cancelled, for root and the daemon's own user. Errors as for the control socket."""
        listening, inode = control.listen(path)
        try:
            listening.listen(_BACKLOG)
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
            task_status.started()
            await self._serve("unix", [listener], _local_peer, None)
        finally:
            control.remove(path, inode)

    async def serve_tcp(self, where: str, certificate: Certificate | None = None, *,
                        task_status: Any = _STARTED) -> None:  # fmt: skip
        """Until cancelled, on HOST:PORT; `task_status` gets the port. HTTPS with a certificate. Busy."""
        address = addresses.parse(where, listen=True)
        assert certificate is not None or address.is_loopback
        try:
            listeners = await trio.open_tcp_listeners(address.port, host=address.host or None)
        except OSError as error:
            raise Busy(f"cannot serve HTTP on {where}: {error.strerror or error}") from error
        task_status.started(listeners[0].socket.getsockname()[1])
        async with trio.open_nursery() as nursery:
            if certificate is not None:
                nursery.start_soon(certificate.follow)
            await self._serve("tcp", listeners, _remote_peer, certificate)

    def figures(self) -> dict[str, int]:
        """Labelled by address."""
        return {
            f'http_{name}{{address="{address.name}"}}': figure
            for address in self._addresses
            for name, figure in address.figures().items()
        }

    def warnings(self) -> list[tuple[str, str]]:
        """Each with its advice, for `aspen status`."""
        found = []
        for address in self._addresses:
            if address.was_crowded:
                advice = "spread the clients over more nodes, or find those that transfer slowly"
                if address.limit < HTTP_CONNECTIONS_MAX:
                    advice = (f"the limit on open files allows only {address.limit} connections: raise it "
                              "(ulimit -Hn, LimitNOFILE=) and mount again")  # fmt: skip
                found.append((f"HTTP clients have had to wait at the {address.name} address", advice))
        return found

    async def _serve(
        self,
        name: str,
        listeners: Sequence[trio.SocketListener],
        peer: Callable[[trio.SocketStream], Peer],
        certificate: Certificate | None,
    ) -> None:
        connections = Connections(name, descriptors.connections_max(self._connections_max))
        self._addresses.append(connections)

        async def accept(listener: trio.SocketListener) -> None:
            async with listener:
                while True:
                    if (client := await _next_client(listener, peer, connections)) is not None:
                        nursery.start_soon(self._serve_client, client, connections, certificate)

        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(accept, listener)

    async def _serve_client(
        self, client: Client, connections: Connections, certificate: Certificate | None
    ) -> None:
        try:
            if certificate is not None:
                await client.secure(certificate.context)
            await (self._worker or await self._load()).serve(client, connections)
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError):
            pass  # it went away
        except Exception:
            log.exception("http: a connection failed")
        finally:
            client.abort()
            connections.release(client)

    async def _load(self) -> "Worker":
        async with self._loading:
            if self._worker is None:
                # Beside the loop, which would stand still for a while.
                module = await trio.to_thread.run_sync(importlib.import_module, f"{__package__}.worker")
                self._worker = module.Worker(await trio.to_thread.run_sync(self._routes))
            return self._worker


async def _next_client(
    listener: trio.SocketListener, peer: Callable[[trio.SocketStream], Peer], connections: Connections
) -> Client | None:
    """The next client, once it has a place among `connections`. None if it has left, or may not connect."""
    try:
        stream = await listener.accept()
    except OSError as error:
        if error.errno not in _EXHAUSTED:
            raise
        log.warning("http: new clients wait: %s", error.strerror)
        await trio.sleep(_EXHAUSTED_S)
        return None
    with ExitStack() as unless_admitted, suppress(trio.ClosedResourceError, OSError):
        unless_admitted.callback(stream.socket.close)
        client = Client(stream, peer(stream))
        await connections.admit(client)
        unless_admitted.pop_all()
        return client
    return None


def _local_peer(stream: trio.SocketStream) -> Peer:
    found = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, gid = _CREDENTIALS.unpack(found)
    if uid not in (0, os.geteuid()):  # it came through somebody else's hands: the socket's mode is 0600
        raise trio.ClosedResourceError
    return Peer(uid=uid, gid=gid, pid=pid)


def _remote_peer(stream: trio.SocketStream) -> Peer:
    return Peer(remote=stream.socket.getpeername()[0])
