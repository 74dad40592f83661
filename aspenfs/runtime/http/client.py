"""A client of an HTTP address: who it is, and its stream, which never waits for it for ever.

Belongs here: deadlines, when a connection is idle, and the end of a connection. Not here: HTTP (`worker.py`),
which connection gives way to another (`connections.py`).
"""

import fcntl
import os
import socket
import ssl
import termios
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

import trio

from aspenfs.limits import (
    HTTP_HANDSHAKE_S,
    HTTP_LINGER_S,
    HTTP_PAUSE_S,
    HTTP_REST_S,
    HTTP_SEND_BYTES,
    HTTP_SEND_S,
    HTTP_SILENT_S,
)

_RECEIVE_BYTES: Final = 1 << 16
_ZERO: Final = bytes(4)  # an int, for ioctl(2)


class Peer(NamedTuple):
    """On a unix socket the kernel vouches for `uid`, `gid` and `pid`; else there is the host's address."""

    remote: str = ""
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None


class _Transport(trio.abc.Stream):
    """A socket's stream that shows whether its reader waits for bytes.

    trio's own lets other tasks run after it has taken bytes from the kernel. Meanwhile a connection whose
    request has arrived would look idle."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self.is_waiting = False

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        self.is_waiting = True
        try:
            while self._stream.socket.fileno() >= 0:
                await trio.lowlevel.wait_readable(self._stream.socket)
                with suppress(BlockingIOError):
                    return os.read(self._stream.socket.fileno(), max_bytes or _RECEIVE_BYTES)
        except OSError as error:
            raise trio.BrokenResourceError from error
        finally:
            self.is_waiting = False
        raise trio.ClosedResourceError

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()


class Client:
    """`kept_until_s`: from then on it may have to give way to a new client, if it `is_quiet`."""

    def __init__(self, stream: trio.SocketStream, peer: Peer) -> None:
        self.peer = peer
        self.kept_until_s = inf
        self.is_secured = False
        self._is_kept_alive = False
        self._plain, self._transport = stream, _Transport(stream)
        self._stream: _Transport | trio.SSLStream[_Transport] = self._transport
        self._turn = trio.Lock()

    def expect_request(self) -> None:
        """It has connected, or sent the first bytes of a request."""
        self.kept_until_s = trio.current_time() + HTTP_SILENT_S

    def begin_request(self) -> None:
        self.kept_until_s = inf

    def end_request(self) -> None:
        self.kept_until_s = trio.current_time() + HTTP_REST_S

    def is_quiet(self) -> bool:
        """Whether the daemon waits for its bytes, and the kernel holds none in either direction."""
        descriptor = self._plain.socket.fileno()
        if descriptor < 0 or not self._transport.is_waiting:
            return False
        return all(fcntl.ioctl(descriptor, queue, _ZERO) == _ZERO
                   for queue in (termios.FIONREAD, termios.TIOCOUTQ))  # fmt: skip

    async def secure(self, context: ssl.SSLContext) -> None:
        """Speaks TLS from now on. BrokenResourceError."""
        stream = trio.SSLStream(self._transport, context, server_side=True, https_compatible=True)
        with trio.move_on_after(HTTP_HANDSHAKE_S):
            await stream.do_handshake()
            self._stream, self.is_secured = stream, True
            self.expect_request()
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
        try:
            await self._write(data)
        finally:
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
