"""Serves Vault's HTTP API below /v1/, by translating each HTTP request into one to the secrets engines.

Authorization and the handlers, including those of sys/, are behind `features/access/core/router.py`.
"""

import logging
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol
from urllib.parse import parse_qsl, unquote_to_bytes

import trio
from starlette.exceptions import HTTPException
from starlette.responses import Response as HTTPResponse
from starlette.routing import BaseRoute, Mount

from aspenfs.errors import AspenError, InvalidArgument
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsResponse
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.schema import listed
from aspenfs.features.access.web import envelope
from aspenfs.limits import HTTP_QUERY_FIELDS_MAX
from aspenfs.monitoring import act_ids
from aspenfs.web.json_body import BodyReader, parse
from aspenfs.web.worker import Receive, Scope, Send, client_of

log = logging.getLogger(__name__)

PREFIX: Final = "/v1"
_OPERATIONS: Final = {
    "GET": SecretsOperation.READ,
    "HEAD": SecretsOperation.READ,
    "LIST": SecretsOperation.LIST,
    "POST": SecretsOperation.UPDATE,
    "PUT": SecretsOperation.UPDATE,
    "PATCH": SecretsOperation.PATCH,
    "DELETE": SecretsOperation.DELETE,
}
_WRITES: Final = (SecretsOperation.UPDATE, SecretsOperation.PATCH)
_WITH_SHARES: Final = ("sys/init", "sys/rekey/update")  # their answers have the only copy of new key shares
_CANCEL_REKEY: Final = (SecretsOperation.DELETE, "sys/rekey/init")  # the only DELETE whose body Vault reads
_MERGE_PATCH: Final = "application/merge-patch+json"
_OCSP: Final = "application/ocsp-request"
_OCSP_CHARS_MIN: Final = 64  # of a request in base64; what is shorter is a path
_ROOT_NAMESPACE: Final = ("", "root")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")


class VaultBackend(Protocol):
    """The part of `AccessCore` that the HTTP API uses."""

    async def request(
        self,
        caller: CallerCredentials,
        operation: SecretsOperation,
        path: str,
        data: JSON,
        *,
        wrap_ttl_s: int = 0,
    ) -> SecretsResponse:
        """Executes one request. Raises the errors listed in `features/access/core/request.py`."""


def routes(core: VaultBackend) -> Sequence[BaseRoute]:
    return [Mount(PREFIX, app=VaultApi(core))]


class VaultApi:
    """The ASGI application that serves Vault's API."""

    def __init__(self, core: VaultBackend) -> None:
        self._core = core
        self._bodies = BodyReader()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            answer = await self._answer(scope, receive)
        except AspenError as error:
            answer = envelope.of_error(error)
        except HTTPException as error:
            answer = envelope.of_refusal(error.status_code, error.detail)
        except Exception:
            log.exception("http: a request to Vault's API failed method=%s", scope["method"])
            answer = envelope.of_refusal(
                500, "the daemon failed to handle this request; its log has the cause"
            )
        is_failed_login = answer.status_code >= 400 and scope["raw_path"].endswith(b"/login")
        if is_failed_login and _lacks_certificate(scope):
            answer.headers["connection"] = "close"
        await answer(scope, receive, send)

    async def _answer(self, scope: Scope, receive: Receive) -> HTTPResponse:
        # Even the body of a GET is read, since a connection with an unread body cannot be used again.
        body = await self._bodies.receive(receive)
        # Of a repeated header the first counts, as in Starlette's slower `Headers`.
        headers = {name.decode(): value.decode("latin-1") for name, value in reversed(scope["headers"])}
        operation, path, data = _parse_request(scope, headers, body)
        misplaced = _misplaced(scope, operation, path, body)
        if "x-vault-mfa" in headers and path.startswith("auth/") and "/login/" in path:
            # The header has the second factor, as CODE or as METHOD_ID:CODE.
            data = {**data, "code": headers["x-vault-mfa"].rpartition(":")[2]}

        async def answer() -> HTTPResponse:
            with act_ids.as_sent(headers.get(act_ids.HEADER)):
                response = await self._core.request(
                    credentials(scope, headers), operation, path, data, wrap_ttl_s=_wrap_ttl_s(headers)
                )
            if misplaced:
                response = replace(response, warnings=[*response.warnings, misplaced])
            return envelope.of_response(operation, path, response)

        hands_out_shares = operation in _WRITES and path in _WITH_SHARES
        return await (_cancel_on_disconnect(receive, answer) if hands_out_shares else answer())


async def _cancel_on_disconnect(
    receive: Receive, answer: Callable[[], Awaitable[HTTPResponse]]
) -> HTTPResponse:
    """Runs `answer`, and cancels it if the client disconnects.

    Key shares that nobody receives must not take effect.
    """
    response = envelope.of_refusal(400, "the request was abandoned because the client closed its connection")
    async with trio.open_nursery() as nursery:

        async def watch() -> None:
            await receive()  # after the body, only the end of the connection comes
            nursery.cancel_scope.cancel()

        nursery.start_soon(watch)
        try:
            response = await answer()
        except AspenError as error:
            response = envelope.of_error(error)
        nursery.cancel_scope.cancel()
    return response


def _parse_request(
    scope: Scope, headers: Mapping[str, str], body: bytes
) -> tuple[SecretsOperation, str, JSON]:
    """Returns the operation, path and fields of an HTTP request.

    Raises InvalidArgument, TooLarge or HTTPException if the request is malformed or not allowed.
    """
    method = scope["method"]
    operation = _OPERATIONS.get(method)
    if operation is None:
        raise HTTPException(405, f"the method {method} is not supported")
    check_headers(headers)
    path, ends_in_slash = _path(scope["raw_path"])
    if operation in _WRITES:
        if ends_in_slash:
            raise InvalidArgument("nothing can be written to a path that ends in '/'")
        kind = headers.get("content-type", "").partition(";")[0].strip().lower()
        if method == "PATCH" and kind != _MERGE_PATCH:
            raise HTTPException(415, f"PATCH requires a body of the type {_MERGE_PATCH}")
        return operation, path, {"body": body} if kind == _OCSP else parse(body)
    if (operation, path) == _CANCEL_REKEY:
        return operation, path, {**parse_query(scope["query_string"]), **parse(body)}
    query = parse_query(scope["query_string"])
    if method == "GET" and fields.boolean(query, "list"):
        operation = SecretsOperation.LIST
    return operation, path, {name: value for name, value in query.items() if name != "list"}


def _misplaced(scope: Scope, operation: SecretsOperation, path: str, body: bytes) -> str:
    """Returns a warning if a write has fields in its query, or another request has some in its body.

    Those fields are ignored. Without any, it returns "".
    """
    writes = operation in _WRITES
    ignored_text = scope["query_string"] if writes else body
    if not ignored_text or (operation, path) == _CANCEL_REKEY:
        return ""
    try:
        misplaced = parse_query(ignored_text) if writes else parse(ignored_text)
    except AspenError:
        return ""  # no fields at all
    names = [name for name, value in misplaced.items() if value is not None]
    place = "body" if writes else "query"
    return f"these fields were ignored, because they belong in the {place}: {listed(names)}" if names else ""


def check_headers(headers: Mapping[str, str]) -> None:
    """Refuses namespaces and web pages. Raises InvalidArgument or HTTPException."""
    if headers.get("x-vault-namespace", "").strip().strip("/") not in _ROOT_NAMESPACE:
        raise InvalidArgument("X-Vault-Namespace: namespaces are not supported; leave the header out")
    # A browser sends Origin with each write of a page. By DNS rebinding, a foreign page can reach this host
    # as its own origin and set any other header, so none of those proves that the client is no page.
    if "origin" in headers:
        raise HTTPException(403, "requests from web pages are not allowed: omit the Origin header")


def _path(raw: bytes) -> tuple[str, bool]:
    """Returns the decoded path below /v1/ without empty segments, and whether it ended in a slash.

    Raises InvalidArgument for invalid UTF-8, control characters, '.' or '..'.
    """
    try:
        path = unquote_to_bytes(raw).decode()
    except UnicodeDecodeError:
        raise InvalidArgument("the path is not valid UTF-8") from None
    if _CONTROL.search(path):
        raise InvalidArgument("the path must not contain control characters")
    path = _whole_ocsp(path.removeprefix(PREFIX))
    segments = [segment for segment in path.split("/") if segment]
    if "." in segments or ".." in segments:
        raise InvalidArgument("'.' and '..' are not allowed in a path")
    if not segments:
        raise HTTPException(404, "")
    return "/".join(segments), path.endswith("/")


def _whole_ocsp(path: str) -> str:
    """Protects an OCSP request in the path (RFC 6960 §A.1) from the removal of empty segments.

    Its base64 may contain "//" or end in '/'. Each '/' is then replaced by '_', as in base64 for URLs.
    """
    before, mark, request = path.partition("/ocsp/")
    if len(request) >= _OCSP_CHARS_MIN and ("//" in request or request.endswith("/")):
        return before + mark + request.replace("/", "_")
    return path


def parse_query(text: bytes) -> JSON:
    """Parses a query string; a repeated field becomes a list. Raises InvalidArgument if it is not UTF-8 or
    has too many fields.
    """
    if not text:
        return {}
    try:
        pairs = parse_qsl(
            text.decode(), keep_blank_values=True, errors="strict", max_num_fields=HTTP_QUERY_FIELDS_MAX
        )
    except ValueError:
        raise InvalidArgument(
            f"the query must be valid UTF-8 with at most {HTTP_QUERY_FIELDS_MAX} fields"
        ) from None
    query: dict[str, Any] = {}
    for name, value in pairs:
        if name not in query:
            query[name] = value
        elif isinstance(query[name], list):
            query[name].append(value)
        else:
            query[name] = [query[name], value]
    return query


def credentials(scope: Scope, headers: Mapping[str, str]) -> CallerCredentials:
    """Returns the token of a request, and what its connection shows of the client."""
    token = headers.get("x-vault-token", "").strip()
    if not token:
        scheme, _, rest = headers.get("authorization", "").strip().partition(" ")
        token = rest.strip() if scheme.lower() == "bearer" else ""
    peer = client_of(scope).peer
    return CallerCredentials(
        token=token or None,
        uid=peer.uid,
        gid=peer.gid,
        pid=peer.pid,
        remote=peer.remote,
        certificates=peer.certificates,
        user_agent=headers.get("user-agent", ""),
    )


def _lacks_certificate(scope: Scope) -> bool:
    """Returns whether this is a TLS connection without a client certificate.

    None is requested while the node is sealed, so a client that repeats its login needs a new connection.
    """
    return scope.get("scheme") == "https" and not client_of(scope).peer.certificates


def _wrap_ttl_s(headers: Mapping[str, str]) -> int:
    return fields.duration_s({"X-Vault-Wrap-TTL": headers.get("x-vault-wrap-ttl")}, "X-Vault-Wrap-TTL")
