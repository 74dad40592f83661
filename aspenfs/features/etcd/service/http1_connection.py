"""Carries the gateway's requests on one connection of HTTP/1.1."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import h11

from aspenfs.features.etcd.core.status import invalid
from aspenfs.features.etcd.service.api import EtcdApi
from aspenfs.features.etcd.service.clients import EtcdClient
from aspenfs.features.etcd.service.gateway import JSON, GatewayRequest, request_bytes_max

_IDLE_S: Final = 300  # after which a connection without a running request is closed
_READ_BYTES: Final = 65_536


class Http1Connection:
    """One client, and the gateway's `Exchange` for each of its requests.

    While `is_draining` is true, a response tells the client to send its next request on a new connection.
    """

    def __init__(
        self,
        api: EtcdApi,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        client: EtcdClient,
        is_draining: Callable[[], bool] = lambda: False,
    ) -> None:
        self._api = api
        self._reader = reader
        self._writer = writer
        self._client = client
        self._is_draining = is_draining
        self._http = h11.Connection(h11.SERVER)
        self._request_bytes = 0  # that were read for the current request

    async def serve(self) -> None:
        """Answers requests until the client leaves or breaks the protocol."""
        with suppress(h11.ProtocolError):
            while isinstance(request := await self._next_event(), h11.Request):
                await self._client.wait_turn()
                gateway_request = GatewayRequest(self._api, self._client, self)
                await gateway_request.answer(request.method, request.target, dict(request.headers))
                self._http.start_next_cycle()  # raises unless the connection can be used again
                self._request_bytes = 0

    async def _next_event(self) -> Any:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            size_max = request_bytes_max(self._client)
            if self._request_bytes >= size_max:
                if self._http.their_state is h11.IDLE:
                    raise h11.RemoteProtocolError("the headers are too large")
                raise invalid("request is too large")
            async with asyncio.timeout(_IDLE_S):
                data = await self._reader.read(min(_READ_BYTES, size_max - self._request_bytes))
            self._request_bytes += len(data)
            self._http.receive_data(data)
        return event

    async def body(self) -> bytes:
        if self._http.they_are_waiting_for_100_continue:
            await self._send(h11.InformationalResponse(status_code=100, headers=[]))
        body = bytearray()
        while self._http.their_state is h11.SEND_BODY:
            if isinstance(event := await self._next_event(), h11.Data):
                body += event.data
        return bytes(body)

    async def _send(self, *events: Any) -> None:
        self._writer.write(b"".join(self._http.send(event) or b"" for event in events))
        await self._writer.drain()

    async def respond(self, status: int, content_type: bytes, body: bytes) -> None:
        headers = [(b"content-type", content_type), (b"content-length", b"%d" % len(body))]
        if self._is_draining():
            headers.append((b"connection", b"close"))
        await self._send(
            h11.Response(status_code=status, headers=headers), h11.Data(body), h11.EndOfMessage()
        )

    async def send_line(self, line: bytes) -> None:
        is_first = self._http.our_state is h11.SEND_RESPONSE
        head = [h11.Response(status_code=200, headers=[(b"content-type", JSON)])] if is_first else []
        await self._send(*head, h11.Data(line))

    async def end_lines(self) -> None:
        await self._send(h11.EndOfMessage())

    async def while_connected[T](self, work: Awaitable[T]) -> T:
        """Returns the result of `work`. If the client leaves first, cancels it and raises ConnectionError."""
        working = asyncio.ensure_future(work)
        leaving = asyncio.create_task(self._wait_for_end())
        await asyncio.wait((working, leaving), return_when=asyncio.FIRST_COMPLETED)
        working.cancel()
        leaving.cancel()
        await asyncio.wait((working, leaving))
        if working.cancelled():
            raise ConnectionResetError
        return working.result()

    async def _wait_for_end(self) -> None:
        """Returns when the client leaves, or has sent too much ahead."""
        with suppress(OSError):
            while len(self._http.trailing_data[0]) < request_bytes_max(self._client):
                data = await self._reader.read(_READ_BYTES)
                if not data:
                    return
                self._http.receive_data(data)  # the next request
