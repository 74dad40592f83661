"""Carries one request of the gateway on a stream of HTTP/2, which curl and proxies choose if there is TLS."""

import logging
from collections.abc import Awaitable, Mapping
from typing import Final

from aspenfs.features.etcd.core.status import invalid
from aspenfs.features.etcd.service.api import EtcdApi
from aspenfs.features.etcd.service.clients import EtcdClient
from aspenfs.features.etcd.service.gateway import JSON, GatewayRequest, request_bytes_max
from aspenfs.features.etcd.service.http2_stream import Http2Stream
from aspenfs.features.etcd.service.nghttp2 import fields

log = logging.getLogger(__name__)

_LINES_FIELDS: Final = fields({b":status": b"200", b"content-type": JSON})
_FAILURE_FIELDS: Final = fields({b":status": b"500"})
_NO_TRAILERS: Final = fields({})


class Http2Exchange:
    """Implements the gateway's `Exchange`."""

    def __init__(
        self, api: EtcdApi, client: EtcdClient, stream: Http2Stream, headers: Mapping[bytes, bytes]
    ) -> None:
        self._api = api
        self._client = client
        self._stream = stream
        self._headers = headers

    async def run(self) -> None:
        headers = self._headers
        method = headers.get(b":method", b"")
        target = headers.get(b":path", b"")
        try:
            await self._client.wait_turn()
            await GatewayRequest(self._api, self._client, self).answer(method, target, headers)
        except Exception:
            log.exception("a request has failed: target=%r", target)
            self._stream.finish(_NO_TRAILERS if self._stream.has_responded else _FAILURE_FIELDS)

    async def body(self) -> bytes:
        stream = self._stream
        while len(stream.received) < request_bytes_max(self._client):
            if stream.has_whole_request:
                return stream.consume(len(stream.received))
            await stream.wait_arrival()
        raise invalid("request is too large")

    async def respond(self, status: int, content_type: bytes, body: bytes) -> None:
        headers = {
            b":status": b"%d" % status,
            b"content-type": content_type,
            b"content-length": b"%d" % len(body),
        }
        self._stream.write(fields(headers), body)
        self._stream.finish(_NO_TRAILERS)

    async def send_line(self, line: bytes) -> None:
        self._stream.write(_LINES_FIELDS, line)
        await self._stream.wait_room()

    async def end_lines(self) -> None:
        self._stream.finish(_NO_TRAILERS)

    async def while_connected[T](self, work: Awaitable[T]) -> T:
        self._stream.is_lasting = True
        return await work  # the stream cancels this task when its client leaves
