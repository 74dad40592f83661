"""Serves the requests that pyfuse3 does not pass on, each in a task of its own.

It manages tasks, interrupts and errnos; the handlers interpret the requests. A request is answered exactly
once, whatever its handler does.
"""

import errno
import logging
import struct
from collections.abc import Awaitable, Callable, Container, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NamedTuple

import pyfuse3
import trio

from aspenfs.fuse import tap, waiting
from aspenfs.fuse.streaming_files import StreamingFiles
from aspenfs.host.processes.echo import GID as ECHO_GID

log = logging.getLogger(__name__)

INIT: Final = 26
INTERRUPT: Final = 36
ECHO_REFUSAL: Final = errno.ENOMEM  # after another error of a LOOKUP, the kernel would drop the name
_GETXATTR: Final = 22  # the echo process must get true ACLs, since the kernel caches them for everybody
_INTERRUPTED: Final = struct.Struct("=Q")


class RawRequest(NamedTuple):
    """An undecoded FUSE request. `arguments` are the bytes after struct fuse_in_header."""

    opcode: int
    unique: int
    inode: int
    uid: int
    gid: int
    pid: int
    arguments: bytes


# A handler returns the reply's payload, or raises FUSEError (`operations.errors_to_errno` makes one of an
# aspenfs error). A handler that is cancelled, because a signal has come for its caller, may still return: its
# answer counts.
Handler = Callable[[RawRequest], Awaitable[bytes]]
# A fast path is a synchronous handler, which saves the cost of a task. It returns None to leave the request
# to the `Handler`.
FastPath = Callable[[RawRequest], bytes | None]


@dataclass(frozen=True, slots=True)
class Uninterruptible:
    """A `Handler` that only the end of the session cancels. `interrupts.py` frees a killed caller."""

    handler: Handler

    def __call__(self, request: RawRequest) -> Awaitable[bytes]:
        return self.handler(request)


async def _refuse_echo(request: RawRequest) -> bytes:
    raise pyfuse3.FUSEError(ECHO_REFUSAL)


class RawCalls:
    """Dispatches one mount's intercepted requests to their handlers, by opcode."""

    def __init__(
        self,
        handlers: Mapping[int, Handler],
        initialised: tap.Interceptor | None = None,
        fast_paths: Mapping[int, FastPath] = MappingProxyType({}),
        endless: StreamingFiles | None = None,
        echo: Handler = _refuse_echo,
        echo_pids: Container[int] = (),
    ) -> None:
        """`initialised` receives the kernel's INIT before libfuse answers it. `fast_paths` are synchronous
        handlers, which are tried before `handlers`. `echo` gets the requests of echo processes (`echo.py`),
        including those that a previous daemon has left. It knows those without root by `echo_pids`.
        """
        self._handlers = handlers
        self._initialised = initialised
        self._fast_paths = fast_paths
        self.endless = endless or StreamingFiles()  # its reads are interrupted from here too
        self._echo = Uninterruptible(echo)
        self._echo_pids = echo_pids
        # Maps a request's id to the scope that an INTERRUPT cancels, from its arrival until its handler ends.
        self._under_way: dict[int, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._on_signal: Callable[[int], None] = lambda _: None

    def start(self, nursery: trio.Nursery, on_signal: Callable[[int], None] = lambda _: None) -> None:
        """Starts intercepting requests; call it before `pyfuse3.main`. Cancelling `nursery` ends the requests
        in flight without a reply. `on_signal` gets the id of each request whose caller has got a signal.
        """
        self._on_signal = on_signal
        self._nursery = nursery
        self.endless.start(nursery)
        tap.take({*self._handlers, INIT, INTERRUPT}, self._take)

    def _take(self, header: tap.FuseInHeader, arguments: bytes) -> bool:
        opcode = header.opcode
        unique = header.unique
        try:
            if opcode == INIT:
                return self._initialised is not None and self._initialised(header, arguments)
            if opcode == INTERRUPT:
                (interrupted,) = _INTERRUPTED.unpack_from(arguments)
                waiting.signalled.add(interrupted)
                self._on_signal(interrupted)
                scope = self._under_way.get(interrupted)
                if scope is None:
                    return self.endless.interrupt(interrupted)
                scope.cancel()
                return True
            assert self._nursery is not None
            request = RawRequest(opcode, unique, header.inode, header.uid, header.gid, header.pid, arguments)
            handler, fast_path = self._handlers.get(opcode), self._fast_paths.get(opcode)
            has_echo_ids = header.gid == ECHO_GID and header.uid == 0
            if (has_echo_ids or header.pid in self._echo_pids) and opcode != _GETXATTR:
                handler = self._echo
                fast_path = None
            if handler is None:
                return False
            if fast_path is not None and (payload := fast_path(request)) is not None:
                tap.reply(unique, payload)
                return True
            self._under_way[unique] = scope = trio.CancelScope()
            self._nursery.start_soon(self._serve, handler, request, scope, tap.HEADER.pack(*header))
        except pyfuse3.FUSEError as refused:
            tap.reply(unique, error=refused.errno)
        except Exception:
            log.exception("unexpected error in request %d", opcode)
            self._under_way.pop(unique, None)
            tap.reply(unique, error=errno.EIO)
        return True

    async def _serve(
        self, handler: Handler, request: RawRequest, scope: trio.CancelScope, header: bytes
    ) -> None:
        payload = b""
        error = errno.EINTR
        task = trio.lowlevel.current_task()
        waiting.suspended[task] = header + request.arguments
        try:
            with nullcontext() if isinstance(handler, Uninterruptible) else scope:
                payload = await handler(request)
                error = 0
        except pyfuse3.FUSEError as refused:
            error = refused.errno
        except Exception:
            log.exception("unexpected error in request %d", request.opcode)
            error = errno.EIO
        finally:
            del self._under_way[request.unique]
            waiting.ended(task)
        tap.reply(request.unique, payload, error)
