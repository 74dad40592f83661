"""A client of an HTTP address: who it is, and its stream, which never waits for it for ever.

Belongs here: deadlines, and the end of a connection. Not here: HTTP (`worker.py`).
"""

import os
import socket
import ssl
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from aspenfs.limits import HTTP_HANDSHAKE_S, HTTP_LINGER_S, HTTP_PAUSE_S, HTTP_SEND_BYTES, HTTP_SEND_S

_RECEIVE_BYTES: Final = 1 << 16


class Peer(NamedTuple):
    """On a unix socket the kernel vouches for `uid`, `gid` and `pid`; else there is the host's address."""

    remote: str = ""
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None


class Client:
    """`answering`: its requests that wait for us. Without any it may have to make room for somebody else."""

    def __init__(self, stream: trio.SocketStream, peer: Peer) -> None:
        self.peer = peer
        self.answering = 0
        self.used_s = trio.current_time()  # when it was last sent something
        self.is_secured = False
        self._is_kept_alive = False
        self._stream: trio.SocketStream | trio.SSLStream[trio.SocketStream] = stream
        self._plain = stream
        self._turn = trio.Lock()

    async def secure(self, context: ssl.SSLContext) -> None:
        """Speaks TLS from now on. BrokenResourceError."""
        stream = trio.SSLStream(self._plain, context, server_side=True, https_compatible=True)
        with trio.move_on_after(HTTP_HANDSHAKE_S):
            await stream.do_handshake()
            self._stream, self.is_secured = stream, True
            return
        raise trio.BrokenResourceError("no handshake")

    def keep_alive(self) -> None:
        """Has TCP probe the client while it is silent, so that a read fails once its host has gone away."""
        if self.peer.remote and not self._is_kept_alive:
            self._is_kept_alive = True
            with suppress(OSError):  # the connection has ended, which the next read reports
                self._plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                self._plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, HTTP_PAUSE_S)
                self._plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, HTTP_PAUSE_S)

    async def read(self) -> bytes:
        """The next bytes, none at the end. BrokenResourceError, ClosedResourceError."""
        return bytes(await self._stream.receive_some(_RECEIVE_BYTES))

    async def write(self, data: bytes) -> None:
        """Errors as `read`, also when it does not take the bytes in time."""
        try:
            self._turn.acquire_nowait()  # which, unlike `acquire`, costs no turn of the loop
        except trio.WouldBlock:
            await self._turn.acquire()
        self.answering -= 1
        try:
            await self._write(data)
        finally:
            self.answering += 1
            self.used_s = trio.current_time()
            self._turn.release()

    async def _write(self, data: bytes) -> None:
        sent = 0 if self.is_secured else self._write_now(data[:HTTP_SEND_BYTES])
        while sent < len(data):
            with trio.move_on_after(HTTP_SEND_S) as patience:
                await self._stream.send_all(data[sent : sent + HTTP_SEND_BYTES])
            if patience.cancelled_caught:
                self.abort()
                raise trio.BrokenResourceError("the client reads nothing")
            sent += HTTP_SEND_BYTES

    def _write_now(self, data: bytes) -> int:
        """What the socket takes at once: mostly all of it."""
        try:
            return os.write(self._plain.socket.fileno(), data)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise trio.BrokenResourceError from error

    async def close(self) -> None:
        """Says that there is no more, and reads for a moment what it still sends: a socket closed with bytes
        unread is reset, and the client may never see why it was refused."""
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError), trio.move_on_after(HTTP_LINGER_S):
            if isinstance(self._stream, trio.SSLStream):
                with suppress(trio.BrokenResourceError):  # it still sends, or left without a word
                    await self._stream.unwrap()
            await self._plain.send_eof()
            while await self._plain.receive_some(_RECEIVE_BYTES):
                pass
        self.abort()

    def abort(self) -> None:
        """Closes the socket at once; who waits for it gets ClosedResourceError."""
        self._plain.socket.close()
