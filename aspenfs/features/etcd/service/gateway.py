"""Serves etcd's JSON gateway, over HTTP/1.1 or HTTP/2: POST /v3/METHOD, the version and health checks.

Messages have protobuf's JSON form with the API's own field names. A stream of requests is the JSON values of
the body, and a stream of responses has one line for each.
"""

import base64
import json
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol
from urllib.parse import parse_qs

from google.protobuf import json_format

from aspenfs.features.etcd.core.allowance import ANONYMOUS_BYTES_MAX
from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.etcd.core.status import EtcdError, StatusCode, invalid, unimplemented
from aspenfs.features.etcd.service.api import (
    CLUSTER_VERSION,
    REQUEST_BYTES_MAX,
    VERSION,
    WAITING_METHODS,
    EtcdApi,
)
from aspenfs.features.etcd.service.callers import EtcdCaller
from aspenfs.features.etcd.service.clients import EtcdClient
from aspenfs.monitoring import serving

_BODY_BYTES_MAX: Final = 2 * REQUEST_BYTES_MAX  # base64 and names make JSON larger
_HTTP_STATUS: Final = {
    StatusCode.UNKNOWN: 500,
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.NOT_FOUND: 404,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.FAILED_PRECONDITION: 412,
    StatusCode.ABORTED: 409,
    StatusCode.OUT_OF_RANGE: 400,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.UNAUTHENTICATED: 401,
}
_PATHS: Final = {method.gateway_path: name for name, method in METHODS.items()} | {
    "kv/lease/revoke": "LeaseRevoke",
    "kv/lease/timetolive": "LeaseTimeToLive",
    "kv/lease/leases": "LeaseLeases",
}
_ROUTES: Final = {f"/{v3}/{path}".encode(): name for v3 in ("v3", "v3beta") for path, name in _PATHS.items()}
_CHECKS: Final = {
    "livez": ("serializable_read",),
    "readyz": (
        "data_corruption",
        "serializable_read",
        "linearizable_read",
        "unsealed",
        *serving.ETCD_READINESS,
    ),
}
_PROBES: Final = {f"/{probe}".encode(): checks for probe, checks in _CHECKS.items()} | {
    f"/{probe}/{check}".encode(): (check,) for probe, checks in _CHECKS.items() for check in checks
}
_PLAIN_BASE64: Final = str.maketrans("-_", "+/", "\r\n")
JSON: Final = b"application/json"
_TEXT: Final = b"text/plain; charset=utf-8"


def _parse(body: bytes, kind: Any) -> Iterator[Any]:
    """Yields the messages of a body. Raises EtcdError, also for a field that the message does not have."""
    try:
        text = body.decode().strip() or "{}"
        decoder = json.JSONDecoder()
        while text:
            fields, end = decoder.raw_decode(text)
            if not isinstance(fields, dict):
                raise ValueError("the request must be a JSON object")
            message = json_format.ParseDict(fields, kind())
            _check_base64(fields, message)
            yield message
            text = text[end:].lstrip()
    except (ValueError, RecursionError, json_format.Error) as error:
        raise EtcdError(StatusCode.INVALID_ARGUMENT, f"aspenfs: {error!s:.300}") from None


def _check_base64(fields: dict[str, Any], message: Any) -> None:
    """Raises ValueError if a field of bytes was not base64: protobuf skips what it cannot decode.

    Line breaks, the alphabet for URLs and missing padding are accepted.
    """
    for field in message.DESCRIPTOR.fields:
        for sent in filter(None, map(fields.get, {field.name, field.json_name})):
            parsed = getattr(message, field.name)
            pairs = zip(sent, parsed, strict=True) if isinstance(sent, list) else [(sent, parsed)]
            for encoded, value in pairs:
                if isinstance(encoded, dict):
                    _check_base64(encoded, value)
                elif isinstance(value, bytes):
                    text = encoded.translate(_PLAIN_BASE64)
                    if text + "=" * (-len(text) % 4) != base64.b64encode(value).decode():
                        raise ValueError(
                            f"illegal base64 data in {field.name}: keys and values must be encoded in base64"
                        )


async def _each(messages: Iterator[Any]) -> AsyncIterator[Any]:
    for message in messages:
        yield message


def _fields(message: Any) -> Any:
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


def _encode(fields: Any) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode()


def request_bytes_max(client: EtcdClient) -> int:
    return ANONYMOUS_BYTES_MAX if client.is_anonymous else _BODY_BYTES_MAX


class Exchange(Protocol):
    """The transport of one request and its response. That is sent by `respond`, or else line by line."""

    async def body(self) -> bytes:
        """Returns the rest of the request's body. Raises EtcdError if that is too large."""

    async def respond(self, status: int, content_type: bytes, body: bytes) -> None: ...

    async def send_line(self, line: bytes) -> None:
        """Sends a line of JSON. The first begins a response with the status 200."""

    async def end_lines(self) -> None: ...

    async def while_connected[T](self, work: Awaitable[T]) -> T:
        """Returns the result of `work`, which may take any time, and is cancelled if the client leaves."""


class GatewayRequest:
    """One request, which `answer` serves."""

    def __init__(self, api: EtcdApi, client: EtcdClient, exchange: Exchange) -> None:
        self._api = api
        self._client = client
        self._exchange = exchange
        self._has_sent_line = False

    async def answer(self, method: bytes, target: bytes, headers: Mapping[bytes, bytes]) -> None:
        try:
            await self._route(method, target, headers)
        except EtcdError as error:
            with suppress(EtcdError):
                await self._exchange.body()  # so that the connection can be used again
            fields = {"error": error.text, "message": error.text, "code": error.code}
            await self._respond(_HTTP_STATUS[error.code], fields)

    async def _respond(self, status: int, fields: Any) -> None:
        self._client.is_new = False
        if isinstance(fields, str):
            await self._exchange.respond(status, _TEXT, fields.encode())
        else:
            await self._exchange.respond(status, JSON, _encode(fields))

    async def _route(self, method: bytes, target: bytes, headers: Mapping[bytes, bytes]) -> None:
        path, _, query = target.partition(b"?")
        if b"origin" in headers:  # any page in a browser on this host could otherwise change keys
            raise EtcdError(StatusCode.PERMISSION_DENIED, "aspenfs: requests from web pages are refused")
        if method == b"GET" and path == b"/version":
            await self._exchange.body()
            return await self._respond(200, {"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION})
        if method == b"GET" and path == b"/health":
            return await self._health(query.decode("latin-1"))
        if method == b"GET" and path in _PROBES:
            return await self._probe(_PROBES[path], query.decode("latin-1"))
        if method != b"POST" or path not in _ROUTES:
            raise unimplemented(
                f"{method.decode(errors='replace'):.100} {path.decode(errors='replace'):.100}"
            )
        return await self._call(_ROUTES[path], headers)

    async def _call(self, name: str, headers: Mapping[bytes, bytes]) -> None:
        """Serves a method of the API. It reads the body only once the caller is admitted."""
        api = self._api
        needs_leader = headers.get(b"grpc-metadata-hasleader") == b"true"
        token = headers.get(b"authorization", b"").decode(errors="replace")
        caller = api.caller(self._client, token, needs_leader=needs_leader)
        method = METHODS[name]
        await api.admit(name, caller)
        messages = _parse(await self._exchange.body(), method.request)
        if method.streams_requests:
            return await self._exchange.while_connected(self._stream(name, _each(messages), caller))
        message = next(messages)
        if next(messages, None) is not None:
            raise invalid("this method takes exactly one request")
        if method.streams_responses:
            return await self._exchange.while_connected(self._stream(name, message, caller))
        call = api.call(name, message, caller)
        may_wait = name in WAITING_METHODS
        response = await (self._exchange.while_connected(call) if may_wait else call)
        return await self._respond(200, _fields(response))

    async def _health(self, query: str) -> None:
        await self._exchange.body()
        api = self._api
        options = query.split("&")
        if alarms := [alarm for alarm in api.alarms if f"exclude={alarm}" not in options]:
            return await self._respond(503, {"health": "false", "reason": f"ALARM {alarms[0]}"})
        is_local = "serializable=true" in options
        has_failed = await api.probe("serializable_read") if is_local else api.is_leaderless
        if has_failed:
            return await self._respond(503, {"health": "false"})
        return await self._respond(200, {"health": "true"})

    async def _probe(self, checks: Sequence[str], query: str) -> None:
        await self._exchange.body()
        options = parse_qs(query, keep_blank_values=True)
        causes = {
            check: await self._api.probe(check) for check in checks if check not in options.get("exclude", ())
        }
        lines = "".join(
            f"[-]{check} failed: {why}\n" if why else f"[+]{check} ok\n" for check, why in causes.items()
        )
        if any(causes.values()):
            return await self._respond(503, lines)
        return await self._respond(200, f"{lines}ok\n" if "verbose" in options else "ok\n")

    async def _stream(self, name: str, request: Any, caller: EtcdCaller) -> None:
        async def send(fields: Any) -> None:
            self._client.is_new = False
            self._has_sent_line = True
            await self._exchange.send_line(_encode(fields) + b"\n")

        try:
            await self._api.stream(
                name, request, lambda response: send({"result": _fields(response)}), caller
            )
        except EtcdError as error:
            if not self._has_sent_line:
                raise
            status = _HTTP_STATUS[error.code]
            await send({"error": {"grpc_code": error.code, "http_code": status, "message": error.text}})
        await self._exchange.end_lines()
