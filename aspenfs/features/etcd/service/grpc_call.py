"""Serves one call of gRPC on a stream of HTTP/2: its messages, compression, deadline and status."""

import asyncio
import logging
import re
import zlib
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final
from urllib.parse import quote_from_bytes

from google.protobuf.message import DecodeError

from aspenfs.features.etcd.core.allowance import ANONYMOUS_BYTES_MAX
from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.etcd.core.status import EtcdError, StatusCode, invalid, unimplemented
from aspenfs.features.etcd.service.api import REQUEST_BYTES_MAX, WAITING_METHODS, EtcdApi
from aspenfs.features.etcd.service.clients import EtcdClient
from aspenfs.features.etcd.service.http2_stream import Http2Stream
from aspenfs.features.etcd.service.nghttp2 import fields
from aspenfs.limits import KIB

log = logging.getLogger(__name__)

CONTENT_TYPE: Final = b"application/grpc"  # a request's may have a suffix, such as +proto
PREFIX_BYTES: Final = 5  # before each message: one for whether it is compressed, and four for its size
_STATUS_TEXT_BYTES_MAX: Final = 2 * KIB  # escaping may triple it, and clients accept 8 KiB of headers

_METHOD_NAMES: Final = {method.path.encode(): name for name, method in METHODS.items()}
_TIMEOUT: Final = re.compile(rb"(\d{1,8})([HMSmun])")
_TIMEOUT_UNITS_S: Final = {b"H": 3600, b"M": 60, b"S": 1, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_ZLIB_FORMATS: Final = {b"deflate": zlib.MAX_WBITS, b"gzip": 16 + zlib.MAX_WBITS}  # by `grpc-encoding`
_UNESCAPED: Final = bytes(range(32, 127)).replace(b"%", b"")  # in the text of a status
_HEADERS: Final = {
    b":status": b"200",
    b"content-type": CONTENT_TYPE,
    b"grpc-accept-encoding": b"identity, deflate, gzip",
}
_SUCCESS: Final = {b"grpc-status": b"0"}
_HEADER_FIELDS: Final = fields(_HEADERS)
_SUCCESS_FIELDS: Final = fields(_SUCCESS)
_WRONG_METHOD_FIELDS: Final = fields({b":status": b"405", b"allow": b"POST"})


class GrpcCall:
    """One call, which `run` serves from its headers on."""

    def __init__(
        self, api: EtcdApi, client: EtcdClient, stream: Http2Stream, headers: Mapping[bytes, bytes]
    ) -> None:
        self._api = api
        self._client = client
        self._stream = stream
        self._http_method = headers.get(b":method")
        self._path = headers.get(b":path", b"")
        self._timeout = _TIMEOUT.fullmatch(headers.get(b"grpc-timeout", b""))
        self._encoding = headers.get(b"grpc-encoding", b"identity")
        token = headers.get(b"token") or headers.get(b"authorization", b"")
        needs_leader = headers.get(b"hasleader") == b"true"
        self._caller = api.caller(client, token.decode(errors="replace"), needs_leader=needs_leader)

    async def run(self) -> None:
        if self._http_method != b"POST":  # gRPC's errors have the status 200, which would pass a health check
            self._stream.finish(_WRONG_METHOD_FIELDS)
            return
        deadline = None
        if self._timeout:
            timeout_s = int(self._timeout[1]) * _TIMEOUT_UNITS_S[self._timeout[2]]
            deadline = asyncio.get_running_loop().call_later(timeout_s, self._expire, asyncio.current_task())
        try:
            await self._serve()
        except EtcdError as error:
            self._finish(error)
        except Exception:
            log.exception("a call has failed: path=%r", self._path)
            self._finish(EtcdError(StatusCode.UNKNOWN, "aspenfs: the call failed; daemon.log has the cause"))
        else:
            self._finish(None)
        finally:
            if deadline is not None:
                deadline.cancel()

    def _expire(self, task: Any) -> None:
        task.cancel()
        self._finish(EtcdError(StatusCode.DEADLINE_EXCEEDED, "context deadline exceeded"))

    async def _serve(self) -> None:
        api = self._api
        await self._client.wait_turn()
        if (name := _METHOD_NAMES.get(self._path)) is None:
            raise unimplemented(self._path.decode(errors="replace"))
        method = METHODS[name]
        self._stream.is_lasting = method.streams_responses or name in WAITING_METHODS
        await api.admit(name, self._caller)
        if method.streams_requests:
            request = self._read_all(method.request)
        elif (request := await self._read(method.request)) is None:
            raise _undecodable()
        if method.streams_responses:
            await api.stream(name, request, self._send, self._caller)
        else:
            self._write(await api.call(name, request, self._caller))

    # --- the request ---

    async def _read_all(self, kind: Any) -> AsyncIterator[Any]:
        while (message := await self._read(kind)) is not None:
            yield message

    async def _read(self, kind: Any) -> Any:
        """Returns the next message, or None after the last. Raises EtcdError."""
        stream = self._stream
        while (size := self._message_size()) is None:
            if stream.has_whole_request:
                if stream.received:
                    raise _undecodable()
                return None
            await stream.wait_arrival()
        message = stream.consume(PREFIX_BYTES + size)
        is_compressed = message[0]
        data = message[PREFIX_BYTES:]
        try:
            return kind.FromString(self._decompress(data) if is_compressed else data)
        except DecodeError:
            raise _undecodable() from None

    def _message_size(self) -> int | None:
        """Returns the size of the first message, if it is complete. Raises EtcdError if it is too large."""
        received = self._stream.received
        if len(received) < PREFIX_BYTES:
            return None
        size = int.from_bytes(received[1:PREFIX_BYTES])
        if size > REQUEST_BYTES_MAX:
            text = f"grpc: received message larger than max ({size} vs. {REQUEST_BYTES_MAX})"
            raise EtcdError(StatusCode.RESOURCE_EXHAUSTED, text)
        return size if len(received) >= PREFIX_BYTES + size else None

    def _decompress(self, data: bytes) -> bytes:
        if self._encoding not in _ZLIB_FORMATS:
            raise unimplemented(f"a message that is compressed by {self._encoding.decode(errors='replace')}")
        # An allowance of 16 KiB would otherwise inflate to 16 MiB.
        size_max = ANONYMOUS_BYTES_MAX if self._client.is_anonymous else REQUEST_BYTES_MAX
        decompressor = zlib.decompressobj(_ZLIB_FORMATS[self._encoding])
        try:
            message = decompressor.decompress(data, size_max + 1)
        except zlib.error:
            raise _undecodable() from None
        if len(message) > size_max:
            text = f"grpc: received message after decompression larger than max {size_max}"
            raise EtcdError(StatusCode.RESOURCE_EXHAUSTED, text)
        if not decompressor.eof:
            raise _undecodable()
        return message

    # --- the response ---

    async def _send(self, message: Any) -> None:
        self._write(message)
        await self._stream.wait_room()

    def _write(self, message: Any) -> None:
        data = message.SerializeToString()
        prefix = len(data).to_bytes(PREFIX_BYTES)  # its first byte is 0, for no compression
        self._stream.write(_HEADER_FIELDS, prefix, data)

    def _finish(self, error: EtcdError | None) -> None:
        """Sends the status: in trailers after the messages, or with the headers if there is no message."""
        status = _SUCCESS if error is None else _status_of(error)
        if self._stream.has_responded:
            self._stream.finish(_SUCCESS_FIELDS if error is None else fields(status))
        else:
            self._stream.finish(fields(_HEADERS | status))


def _status_of(error: EtcdError) -> dict[bytes, bytes]:
    text = error.text.encode(errors="replace")[:_STATUS_TEXT_BYTES_MAX]
    return {b"grpc-status": b"%d" % error.code, b"grpc-message": quote_from_bytes(text, _UNESCAPED).encode()}


def _undecodable() -> EtcdError:
    return invalid("the request cannot be decoded")
