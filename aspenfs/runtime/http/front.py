"""The HTTP addresses: a unix socket, and a TCP address if the mount has one.

Belongs here: listening, who may connect, how many. Not here: HTTP (`worker.py`), which is imported when the
first client comes.

An address has connections of its own, so that a crowd at the one leaves room at the other.
"""

import importlib
import logging
import os
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from aspenfs.errors import Busy
from aspenfs.limits import HTTP_CONNECTIONS_MAX
from aspenfs.runtime.control import server as control
from aspenfs.runtime.control.protocol import SOCKET_PATH_BYTES_MAX
from aspenfs.runtime.http.certificate import Certificate
from aspenfs.runtime.http.client import Client, Peer
from aspenfs.runtime.peers import addresses

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.runtime.http.worker import Worker

log = logging.getLogger(__name__)

_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred of unix(7): pid, uid, gid
_STARTED: Final[Any] = trio.TASK_STATUS_IGNORED


class Front:
    """`routes` is called once, when the first client comes; in a thread, for it imports much."""

    def __init__(self, routes: Callable[[], Sequence["BaseRoute"]]) -> None:
        self._routes = routes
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
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
            task_status.started()
            await self._serve([listener], _local_peer, None)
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
            await self._serve(listeners, _remote_peer, certificate)

    async def _serve(
        self,
        listeners: Sequence[trio.SocketListener],
        peer: Callable[[trio.SocketStream], Peer],
        certificate: Certificate | None,
    ) -> None:
        clients: set[Client] = set()
        async with trio.open_nursery() as nursery:
            handler = partial(self._serve_client, clients, peer, certificate)
            await trio.serve_listeners(handler, list(listeners), handler_nursery=nursery)

    async def _serve_client(
        self,
        clients: set[Client],
        peer: Callable[[trio.SocketStream], Peer],
        certificate: Certificate | None,
        stream: trio.SocketStream,
    ) -> None:
        try:
            client = Client(stream, peer(stream))
            if not _make_room(clients):
                return
            clients.add(client)
            try:
                if certificate is not None:
                    await client.secure(certificate.context)
                await (self._worker or await self._load()).serve(client)
            finally:
                clients.discard(client)
        except (trio.BrokenResourceError, trio.ClosedResourceError, OSError):
            pass  # it went away
        except Exception:
            log.exception("http: a connection failed")
        finally:
            stream.socket.close()

    async def _load(self) -> "Worker":
        async with self._loading:
            if self._worker is None:
                # Beside the loop, which would stand still for a while.
                module = await trio.to_thread.run_sync(importlib.import_module, f"{__package__}.worker")
                self._worker = module.Worker(await trio.to_thread.run_sync(self._routes))
            return self._worker


def _make_room(clients: set[Client]) -> bool:
    """Whether there is some. Of the clients that ask nothing, the one idle the longest gives way."""
    if len(clients) < HTTP_CONNECTIONS_MAX:
        return True
    idle = [client for client in clients if client.answering <= 0]
    if not idle:
        return False
    first = min(idle, key=lambda client: client.used_s)
    clients.remove(first)
    first.abort()
    return True


def _local_peer(stream: trio.SocketStream) -> Peer:
    found = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, gid = _CREDENTIALS.unpack(found)
    if uid not in (0, os.geteuid()):  # it came through somebody else's hands: the socket's mode is 0600
        raise trio.ClosedResourceError
    return Peer(uid=uid, gid=gid, pid=pid)


def _remote_peer(stream: trio.SocketStream) -> Peer:
    return Peer(remote=stream.socket.getpeername()[0])
