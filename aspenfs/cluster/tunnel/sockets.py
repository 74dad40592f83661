"""Offers Iroh's connections as Unix sockets. It starts the tunnel when it is needed, and after it has ended.

A process has at most one tunnel (`process.py`), which ends with it. Each request hands the tunnel one end of
a socket pair. On it the tunnel answers with a zero byte, or with an errno and a message. Nothing here imports
Iroh.
"""

import errno
import importlib.util
import json
import logging
import math
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.host.installation import installed
from aspenfs.host.processes import python_child
from aspenfs.limits import PEER_CONNECT_S

log = logging.getLogger(__name__)

_ANSWER_S: Final = 20.0  # also for a start on a busy host; a tunnel that takes longer hangs, and is killed
_START_S_MIN: Final = 1.0  # between two starts
_AGAIN_S: Final = 0.25  # between two attempts to listen again
_MESSAGE_BYTES_MAX: Final = 1024

MISSING: Final = "an iroh: address needs the extra aspenfs[iroh], which this host lacks"


def is_installed() -> bool:
    try:
        return importlib.util.find_spec("iroh") is not None
    except errors.Unavailable:  # the installation has changed, which the tunnel's start reports
        return True


def advice() -> str:
    """Returns how to install the extra in this installation."""
    if installed.is_package():
        return "install a package that was built with `tools/package --iroh`"
    return f"run {sys.executable} -m pip install 'iroh==1.2.*'"


def require() -> None:
    """Raises NotSupported unless the extra is installed."""
    if not is_installed():
        raise errors.NotSupported(f"{MISSING}: {advice()}")


class _Tunnel:
    """The tunnel's process, and the socket on which it takes requests."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._started_s = -math.inf

    def submit(self, request: bytes, end: socket.socket) -> subprocess.Popen[bytes]:
        """Sends a request with its socket, and returns the process that has got it. Call it in a thread."""
        with self._lock:
            if self._running is not None:
                process, control = self._running
                with suppress(ConnectionError):
                    socket.send_fds(control, [request], [end.fileno()])
                    return process
                self._running = None
                control.close()
                process.kill()
                log.warning("iroh: the tunnel has exited with status %d", process.wait())
            process, control = self._running = self._start()
            socket.send_fds(control, [request], [end.fileno()])
            return process

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        require()
        time.sleep(max(0, self._started_s + _START_S_MIN - time.monotonic()))
        self._started_s = time.monotonic()
        child = python_child.prepare(f"{__package__}.process")
        control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with theirs:  # it exits when `control` closes, also after a crash of this process
            return subprocess.Popen(**child, stdin=theirs.fileno(), stdout=subprocess.DEVNULL), control


_tunnel: Final = _Tunnel()


async def _ask(request: Mapping[str, Any], kind: socket.SocketKind) -> socket.socket:
    """Returns the request's socket once the tunnel has agreed. Raises OSError or an AspenError."""
    ours, theirs = socket.socketpair(type=kind | socket.SOCK_NONBLOCK)
    try:
        with theirs:
            process = await trio.to_thread.run_sync(_tunnel.submit, json.dumps(request).encode(), theirs)
        with trio.move_on_after(_ANSWER_S):
            await trio.lowlevel.wait_readable(ours)
        try:
            answer = ours.recv(_MESSAGE_BYTES_MAX, socket.MSG_PEEK)
        except BlockingIOError:
            process.kill()
            answer = b""
        if not answer:
            raise OSError("the tunnel for Iroh has exited")
        if error_number := answer[0]:
            raise OSError(error_number, answer[1:].decode(errors="replace"))
        ours.recv(1)  # only the zero byte: what follows it belongs to the caller
    except BaseException:
        ours.close()
        raise
    return ours


async def _resolve(host: str, port: int) -> list[tuple[str, int]]:
    """Returns the numeric addresses of a host; for "" those that mean every interface."""
    infos = await trio.socket.getaddrinfo(host or None, port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE)
    return [(str(address[0]), port) for _, _, _, _, address in infos]


async def connect(key: str, host: str, port: int, relay: str) -> socket.socket:
    """Returns a connected, non-blocking socket. The listener sees it once something is sent.

    Raises OSError, or an AspenError if the tunnel cannot start.
    """
    places: list[tuple[str, int]] = []
    with trio.move_on_after(PEER_CONNECT_S):
        places = await _resolve(host, port)
    if not places:
        raise OSError(errno.ETIMEDOUT, f"the host name was not resolved within {PEER_CONNECT_S} s")
    return await _ask({"key": key, "places": places, "relay": relay}, socket.SOCK_STREAM)


class TunnelStream(trio.abc.AsyncResource):
    """An accepted connection. `host` is the IP address that it came from, or "?" through a relay."""

    def __init__(self, descriptor: int, host: str) -> None:
        self.socket = trio.socket.socket(fileno=descriptor)
        self.host = host

    async def aclose(self) -> None:
        self.socket.close()


class TunnelListener(trio.abc.Listener[TunnelStream]):
    """Receives the connections that the tunnel accepts at one address. To close `socket` ends that."""

    def __init__(self, request: Mapping[str, Any], sock: socket.socket) -> None:
        self._request = request
        self.socket = sock

    async def accept(self) -> TunnelStream:
        """Returns the next connection. If the tunnel has ended, it first listens again with a new one."""
        while True:
            await trio.lowlevel.wait_readable(self.socket)
            # A message has the host, and the descriptor as ancillary data: [(level, type, bytes)].
            host, rights, _, _ = self.socket.recvmsg(
                _MESSAGE_BYTES_MAX, socket.CMSG_LEN(4), socket.MSG_CMSG_CLOEXEC
            )
            if not host:
                await self._listen_again()
            elif rights and rights[0][2]:  # the kernel drops the descriptor if this process has too many
                return TunnelStream(int.from_bytes(rights[0][2], sys.byteorder), host.decode())

    async def _listen_again(self) -> None:
        self.socket.close()
        logged = ""
        while True:
            try:
                self.socket = await _ask(self._request, socket.SOCK_SEQPACKET)
                return
            except (OSError, errors.AspenError) as error:
                if logged != (logged := str(error)):  # only when the cause changes
                    log.warning("iroh: cannot listen again yet: %s", error)
            await trio.sleep(_AGAIN_S)

    async def aclose(self) -> None:
        self.socket.close()


async def listen(secret: bytes, host: str, port: int, relay: str) -> TunnelListener:
    """Listens on a UDP port, for the host "" on every interface. Raises like `connect`."""
    request = {"secret": secret.hex(), "places": await _resolve(host, port), "relay": relay}
    return TunnelListener(request, await _ask(request, socket.SOCK_SEQPACKET))
