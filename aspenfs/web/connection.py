"""One HTTP client's connection: its identity, its stream with timeouts, idle detection and closing.

HTTP itself is in `worker.py`. `connection_limits.py` chooses which connection to evict.
"""

import fcntl
import os
import socket
import ssl
import termios
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple, cast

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
_BULK_BYTES: Final = 1 << 19  # of an upload, read at once
_ZERO: Final = bytes(4)  # an int, for ioctl(2)


class HttpPeer(NamedTuple):
    """A client's identity: the kernel's `uid`, `gid` and `pid` on a unix socket, or the `remote` IP address
    on TCP. `certificates` are in DER, and not verified; TLS has proved that the client has the first's key.
    """

    remote: str = ""
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    certificates: tuple[bytes, ...] = ()


# Gets a request's client, method and path, its response's status, and the nanoseconds until that began.
HttpObserver = Callable[[HttpPeer, str, str, int, int], None]


class _Transport(trio.abc.Stream):
    """A socket stream whose `is_waiting` is true exactly while its reader is blocked waiting for bytes.

    trio's own stream yields to other tasks after it has read from the kernel. During that time a connection
    whose request has arrived would look idle.
    """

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


class HttpConnection:
    """One client's connection. From `evictable_at_s` on, it may be closed for a new client if it
    `is_quiet`.
    """

    def __init__(self, stream: trio.SocketStream, peer: HttpPeer) -> None:
        self.peer = peer
        self.evictable_at_s = inf
        self.is_secured = False
        self.is_new = True  # its first request has not arrived
        self._receive_bytes = _RECEIVE_BYTES
        self._is_kept_alive = False
        self._plain = stream
        self._transport = _Transport(stream)
        self._stream: _Transport | trio.SSLStream[_Transport] = self._transport
        self._turn = trio.Lock()  # one write at a time

    def expect_request(self) -> None:
        """Protects the connection from eviction for HTTP_SILENT_S, after it has connected or begun to send a
        request.
        """
        self.evictable_at_s = trio.current_time() + HTTP_SILENT_S

    def begin_request(self) -> None:
        self.evictable_at_s = inf
        self.is_new = False

    def end_request(self) -> None:
        self.evictable_at_s = trio.current_time() + HTTP_REST_S
        self._receive_bytes = _RECEIVE_BYTES

    def expect_bulk(self) -> None:
        """Reads the rest of this request in large pieces. They take memory, so first check who sends it."""
        self._receive_bytes = _BULK_BYTES

    def is_quiet(self) -> bool:
        """Returns whether the connection is idle: the daemon waits to read, and both socket buffers are
        empty.
        """
        descriptor = self._plain.socket.fileno()
        if descriptor < 0 or not self._transport.is_waiting:
            return False
        # FIONREAD counts the bytes that are not read yet, and TIOCOUTQ those still to be sent.
        return all(
            fcntl.ioctl(descriptor, queue, _ZERO) == _ZERO for queue in (termios.FIONREAD, termios.TIOCOUTQ)
        )

    async def secure(self, context: ssl.SSLContext) -> None:
        """Performs the TLS handshake. Raises BrokenResourceError if it fails or times out."""
        stream = trio.SSLStream(self._transport, context, server_side=True, https_compatible=True)
        with trio.move_on_after(HTTP_HANDSHAKE_S):
            await stream.do_handshake()
            self._stream = stream
            self.is_secured = True
            self.peer = self.peer._replace(certificates=cast(tuple[bytes, ...], stream.getpeercert() or ()))
            self.expect_request()
            return
        raise trio.BrokenResourceError("no handshake")

    def keep_alive(self) -> None:
        """Enables TCP keepalive, so that a read fails once the client's host is gone."""
        if self.peer.remote and not self._is_kept_alive:
            self._is_kept_alive = True
            with suppress(OSError):  # the connection has ended, which the next read reports
                self._plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                self._plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, HTTP_PAUSE_S)
                self._plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, HTTP_PAUSE_S)

    async def read(self) -> bytes:
        """Returns the next bytes, or b"" at the end of the stream. Raises BrokenResourceError or
        ClosedResourceError.
        """
        stream = self._stream
        size = self._receive_bytes
        pieces = [await stream.receive_some(size)]
        is_bulk = size == _BULK_BYTES
        if is_bulk and isinstance(stream, trio.SSLStream):
            # trio decrypts one record of 16 KiB for each turn of the loop, and has no public way to the
            # others that it has received. After an error its next call fails too.
            with suppress(ssl.SSLError, AttributeError):  # without that name, uploads are only slower
                while pieces[-1] and (size := size - len(pieces[-1])):
                    pieces.append(stream._ssl_object.read(size))  # noqa: SLF001 – see above
        return b"".join(pieces)

    async def write(self, data: bytes) -> None:
        """Sends all of `data`. Raises the same errors as `read`, also if the client does not read in time."""
        try:
            self._turn.acquire_nowait()  # which, unlike `acquire`, costs no turn of the loop
        except trio.WouldBlock:
            await self._turn.acquire()
        try:
            await self._write(data)
        finally:
            self._turn.release()

    async def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while True:
            if not self.is_secured:  # most answers fit the socket's buffer, and then need no timer
                rest = rest[self._write_now(rest) :]
            if not rest:
                return
            with trio.move_on_after(HTTP_SEND_S) as time_limit:
                await self._stream.send_all(rest[:HTTP_SEND_BYTES])
            if time_limit.cancelled_caught:
                self.abort()
                raise trio.BrokenResourceError("timed out sending the response: the client is not reading")
            rest = rest[HTTP_SEND_BYTES:]
            if not rest:
                return

    def _write_now(self, data: memoryview) -> int:
        """Writes as much as the socket accepts without blocking, usually everything, and returns the byte
        count.
        """
        try:
            return os.write(self._plain.socket.fileno(), data)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise trio.BrokenResourceError from error

    async def close(self) -> None:
        """Closes gracefully: sends EOF, then discards input for a moment.

        A socket that is closed with unread bytes is reset, and the client might never see the error response.
        """
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError), trio.move_on_after(HTTP_LINGER_S):
            if isinstance(self._stream, trio.SSLStream):
                with suppress(trio.BrokenResourceError):  # the client is still sending, or has disconnected
                    await self._stream.unwrap()
            await self._plain.send_eof()
            while await self._plain.receive_some(_RECEIVE_BYTES):
                pass
        self.abort()

    def abort(self) -> None:
        """Closes the socket immediately. Tasks that wait on it get ClosedResourceError."""
        self._plain.socket.close()
