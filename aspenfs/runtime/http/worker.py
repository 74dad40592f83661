"""hypercorn and Starlette, which take 0.2 s and 4 MiB to import: `front.py` does so for the first client.

Belongs here: how the two are set up, and how hypercorn's protocol gets at a client. Not here: sockets
(`front.py`, `client.py`), what a route does.

hypercorn has a `TCPServer` for this. It writes and closes where no cancellation reaches it, so that a client
that does not read would keep the daemon from ending; and it starts a task for each pause between requests.
"""

import logging
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from contextlib import suppress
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
from aspenfs.runtime.http.client import Client
from aspenfs.runtime.http.connections import Connections
from aspenfs.runtime.http.pace import Pace

log = logging.getLogger(__name__)

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_REQUESTS_MAX: Final = 1_000_000  # on one connection; hypercorn wants a number
_LONG_PAUSE: Final = "aspenfs.pause_s"  # a key of the scope


def client_of(scope: Scope) -> Client:
    """Whose request it is."""
    client: Client = scope["state"]["client"]
    return client


def allow_pauses(scope: Scope, pause_s: float) -> None:
    """Lets the body of a request pause for so long. It keeps its place among the requests meanwhile, so
    the caller has authenticated the client and bounds the number of such requests."""
    scope[_LONG_PAUSE] = pause_s


class Worker:
    """Serves clients. Signals, processes and the log's settings stay as they are."""

    def __init__(self, routes: Sequence[BaseRoute]) -> None:
        self.config = config = Config()
        config.errorlog = log  # as it is: else hypercorn makes a handler of its own
        config.accesslog = None
        config.include_server_header = False
        config.h11_max_incomplete_size = HTTP_HEADER_BYTES_MAX
        config.keep_alive_max_requests = _REQUESTS_MAX
        self.context = WorkerContext(None)
        self.app = ASGIWrapper(cast(ASGIFramework, self._answer))
        self._pace = Pace()
        self._router = Router(routes, redirect_slashes=False, default=_nothing_there)

    async def serve(self, client: Client, connections: Connections) -> None:
        """Until its connection, which is one of `connections`, is closed."""
        await self._pace.run(_Session(self, client, connections).run())

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return
        client, is_complete = client_of(scope), False

        async def receive_in_time() -> Message:
            nonlocal is_complete
            if is_complete:
                return await receive()  # that it has gone away
            if _LONG_PAUSE in scope:
                client.keep_alive()
            with trio.move_on_after(scope.get(_LONG_PAUSE, HTTP_PAUSE_S)):
                message = await receive()
                is_complete = not message.get("more_body", False)
                return message
            return {"type": "http.disconnect"}

        async def send_fairly(message: Message) -> None:
            """Clients that never pause would keep a new one out for ever, so this answer is their last."""
            if message["type"] == "http.response.start" and scope["state"]["connections"].is_crowded:
                message = {**message, "headers": [*message.get("headers", ()), (b"connection", b"close")]}
            await send(message)

        await self._pace.run(self._router(scope, receive_in_time, send_fairly))


class _OnlyHttp1(H11Protocol):
    """Takes no offer to go on in HTTP/2: many requests on one connection would pass by its limits."""

    async def _check_protocol(self, event: h11.Request) -> None:
        pass


class _Requests(TaskGroup):
    """hypercorn ends a request by a last message in the queue of its body. If a route has answered without
    reading a long body, that queue is full, and the connection would keep its place for ever."""

    async def spawn_app(self, *arguments: Any, **named: Any) -> Callable[[ASGIReceiveEvent], Awaitable[None]]:
        put = await super().spawn_app(*arguments, **named)

        async def put_in_time(event: ASGIReceiveEvent) -> None:
            with trio.move_on_after(HTTP_LINGER_S if event["type"] == "http.disconnect" else inf):
                await put(event)

        return put_in_time


class _Session:
    """One connection: what comes goes into hypercorn's protocol, which starts a task for each request."""

    def __init__(self, worker: Worker, client: Client, connections: Connections) -> None:
        self._worker, self._client, self._connections = worker, client, connections
        self._reading = trio.CancelScope(deadline=trio.current_time() + HTTP_HEAD_S)
        self._is_answering = False  # it has a place among the requests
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
            state = ConnectionState({"client": client, "connections": self._connections})
            protocol = _OnlyHttp1(
                worker.app, worker.config, worker.context, requests, state,
                ssl=client.is_secured, client=(client.peer.remote, 0), server=None, send=self._send,
            )  # fmt: skip
            with self._reading, suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                while await self._receive(protocol):
                    pass
            await protocol.handle(Closed())

    async def _receive(self, protocol: H11Protocol) -> bool:
        """Passes the client's next bytes on; whether more may come."""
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
        """What the protocol has for the client, or for us."""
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


async def _nothing_there(scope: Scope, receive: Receive, send: Send) -> None:
    await JSONResponse({"errors": []}, 404)(scope, receive, send)
