"""Connects hypercorn's HTTP/1.1 protocol and Starlette's router to client connections.

The two libraries take 0.2 s and 4 MiB to import, so `server.py` imports this module when the first client
connects.

hypercorn's own `TCPServer` is not used. It shields writes and closes from cancellation, so a client that does
not read would keep the daemon from stopping. It also starts a task for each pause between requests.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from math import inf
from typing import Any, Final, cast

import h11
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, ASGIReceiveEvent, ConnectionState
from starlette.responses import JSONResponse
from starlette.routing import BaseRoute, Router

from aspenfs.limits import HTTP_HEAD_S, HTTP_HEADER_BYTES_MAX, HTTP_IDLE_S, HTTP_LINGER_S, HTTP_PAUSE_S
from aspenfs.web.connection import HttpConnection
from aspenfs.web.connection_limits import ConnectionLimiter
from aspenfs.web.pacer import StepPacer

log = logging.getLogger(__name__)

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_REQUESTS_MAX: Final = 1_000_000  # per connection; hypercorn requires a limit
_LONG_PAUSE: Final = "aspenfs.pause_s"  # a key of the scope


def client_of(scope: Scope) -> HttpConnection:
    """Returns the connection on which the request arrived. Its `peer` identifies the client."""
    client: HttpConnection = scope["state"]["client"]
    return client


def allow_pauses(scope: Scope, pause_s: float) -> None:
    """Allows the request's body to stall for up to `pause_s` at a time.

    A stalled request still occupies a request slot, so the caller must have authenticated the client and must
    limit the number of such requests.
    """
    scope[_LONG_PAUSE] = pause_s


@contextmanager
def lasting_request(scope: Scope, holder: str) -> Iterator[None]:
    """Frees the request's slot, and counts the request among the waits and streams of `holder` instead.

    The caller must have read the body and authenticated the client. Raises Overloaded at a bound.
    """
    with scope["state"]["connections"].lasting_request(holder):
        scope["state"]["free_slot"]()
        yield


class Worker:
    """Serves HTTP on accepted connections. Unlike hypercorn's workers, it does not touch signals, processes
    or logging.
    """

    def __init__(self, routes: Sequence[BaseRoute]) -> None:
        self.config = config = Config()
        config.errorlog = log  # a ready logger; otherwise hypercorn adds its own handler
        config.accesslog = None
        config.include_server_header = False
        config.h11_max_incomplete_size = HTTP_HEADER_BYTES_MAX
        config.keep_alive_max_requests = _REQUESTS_MAX
        self.context = WorkerContext(None)
        self.app = ASGIWrapper(cast(ASGIFramework, self._answer))
        self._pace = StepPacer()
        self._router = Router(routes, redirect_slashes=False, default=_not_found)

    async def serve(self, client: HttpConnection, connections: ConnectionLimiter) -> None:
        """Serves requests on one connection until it is closed. `connections` is the limiter that admitted
        it.
        """
        await self._pace.run(_Session(self, client, connections).run())

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return
        client, is_complete = client_of(scope), False

        async def receive_in_time() -> Message:
            nonlocal is_complete
            if is_complete:
                return await receive()  # only a disconnect can follow
            if _LONG_PAUSE in scope:
                client.keep_alive()
            with trio.move_on_after(scope.get(_LONG_PAUSE, HTTP_PAUSE_S)):
                message = await receive()
                is_complete = not message.get("more_body", False)
                return message
            return {"type": "http.disconnect"}

        async def send_fairly(message: Message) -> None:
            """Sends a response, adding `Connection: close` while a new client waits, so that busy clients
            cannot starve it.
            """
            if message["type"] == "http.response.start" and scope["state"]["connections"].is_crowded:
                message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
            await send(message)

        await self._pace.run(self._router(scope, receive_in_time, send_fairly))


class _OnlyHttp1(H11Protocol):
    """HTTP/1.1 that ignores upgrades to HTTP/2, whose multiplexed requests would bypass the per-connection
    limits.
    """

    async def _check_protocol(self, event: h11.Request) -> None:
        pass


class _Requests(TaskGroup):
    """A task group that puts a timeout on the disconnect message with which hypercorn ends a request.

    If a route responds without reading a long body, the body's queue is full. Without the timeout the message
    would block, and the connection would hold its slot forever.
    """

    async def spawn_app(self, *arguments: Any, **named: Any) -> Callable[[ASGIReceiveEvent], Awaitable[None]]:
        put = await super().spawn_app(*arguments, **named)

        async def put_in_time(event: ASGIReceiveEvent) -> None:
            with trio.move_on_after(HTTP_LINGER_S if event["type"] == "http.disconnect" else inf):
                await put(event)

        return put_in_time


class _Session:
    """Feeds one connection's bytes into hypercorn's protocol, which starts a task for each request."""

    def __init__(self, worker: Worker, client: HttpConnection, connections: ConnectionLimiter) -> None:
        self._worker, self._client, self._connections = worker, client, connections
        self._reading = trio.CancelScope(deadline=trio.current_time() + HTTP_HEAD_S)
        self._is_answering = False  # it holds a request slot
        self._is_idle = False  # no byte has been read since the last answer

    async def run(self) -> None:
        try:
            await self._converse()
        finally:
            self._end_request()
        await self._client.close()

    async def _converse(self) -> None:
        worker, client = self._worker, self._client
        async with _Requests() as requests:
            state = ConnectionState(
                {"client": client, "connections": self._connections, "free_slot": self._end_request}
            )
            protocol = _OnlyHttp1(
                worker.app,
                worker.config,
                worker.context,
                requests,
                state,
                ssl=client.is_secured,
                client=(client.peer.remote, 0),
                server=None,
                send=self._send,
            )
            with self._reading, suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                while await self._receive(protocol):
                    pass
            await protocol.handle(Closed())

    async def _receive(self, protocol: H11Protocol) -> bool:
        """Passes the client's next bytes to the protocol. Returns False at the end of the stream."""
        data = await self._client.read()
        if self._is_idle:
            self._is_idle = False
            self._client.expect_request()
            self._reading.deadline = trio.current_time() + HTTP_HEAD_S
        await protocol.handle(RawData(data))
        return data != b""

    def _end_request(self) -> None:
        if self._is_answering:
            self._is_answering = False
            self._connections.end_request()

    async def _send(self, event: Event) -> None:
        """Handles an event from hypercorn's protocol: bytes to send, a change between idle and busy, or a
        close.
        """
        if isinstance(event, RawData):
            try:
                if event.data:
                    await self._client.write(event.data)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                self._reading.cancel()
        elif isinstance(event, Updated) and event.idle:
            self._is_idle, self._reading.deadline = True, trio.current_time() + HTTP_IDLE_S
            self._client.end_request()
            self._end_request()
        elif isinstance(event, Updated):
            self._is_idle, self._reading.deadline = False, inf
            self._client.begin_request()
            await self._connections.begin_request()  # in the task that reads, so the body waits in the kernel
            self._is_answering = True
        else:
            self._reading.cancel()


async def _not_found(scope: Scope, receive: Receive, send: Send) -> None:
    await JSONResponse({"errors": []}, 404)(scope, receive, send)
