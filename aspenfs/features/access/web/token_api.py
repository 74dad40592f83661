"""The frame of the routes below /api/v1/, which other features serve to the holders of tokens.

It reads a request, checks and audits the token, and turns errors into statuses. A request that lasts is
ended when its client leaves or loses its permission. The routes are in docs/reference/routes.md.
"""

import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import trio
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service import rechecks
from aspenfs.features.access.web import envelope, vault
from aspenfs.limits import HTTP_LINGER_S, HTTP_SEND_BYTES
from aspenfs.monitoring import act_ids
from aspenfs.web.json_body import BodyReader, parse
from aspenfs.web.worker import Receive, Scope, Send, lasting_request

log = logging.getLogger(__name__)

PREFIX: Final = "/api/v1"  # every path below /v1/ may belong to a secrets engine
EVENT_STREAM: Final = b"text/event-stream"
_STATUS: Final = (  # where it differs from Vault's API
    (errors.FutureRevision, 400),
    (errors.Compacted, 410),
    (errors.Stale, 412),
    (errors.UpgradeNeeded, 501),
    (errors.ClusterError, 503),
    (errors.Unavailable, 503),
    (errors.Closed, 503),
    (errors.NoSpace, 507),
)


def encode(value: object) -> bytes:
    """Returns JSON on one line. It is ASCII, because some clients end a line at U+2028 too."""
    return json.dumps(value, separators=(",", ":")).encode()


def check_fields(given: object, known: Collection[str], what: str) -> None:
    """Raises InvalidArgument unless `given` is an object with only `known` fields."""
    if not isinstance(given, Mapping):
        raise errors.InvalidArgument(f"{what} must be an object with the fields {', '.join(known)}")
    for name in given:
        if name not in known:
            raise errors.InvalidArgument(
                f"{what} has no field {name!r:.40}; its fields are {', '.join(known)}"
            )


class Permit:
    """The permission for one request. `authorizer` has the caller's policies as of the last check."""

    def __init__(
        self,
        authorizer: Authorizer,
        check: Callable[[], Awaitable[Authorizer]],
        catch_up: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        self.authorizer = authorizer
        self._check = check
        self._catch_up = catch_up

    async def renew(self) -> None:
        """Checks the token and its policies again. Raises AccessDenied, Sealed or NoQuorum."""
        await self._catch_up()
        await self.check()

    async def check(self) -> None:
        """Like `renew`, but does not catch up with the cluster first. The caller must have done that."""
        self.authorizer = await self._check()


class ApiExchange:
    """One request and its response. `fields` are those of a POST's body, or of a GET's query."""

    def __init__(self, secrets: AccessCore, scope: Scope, receive: Receive, send: Send) -> None:
        self._secrets = secrets
        self._scope = scope
        self._receive = receive
        self._send = send
        self.path: str = scope["path"].removeprefix(PREFIX + "/")
        self.headers = Headers(scope=scope)
        self.fields: JSON = {}
        self._content_type = b"application/json"
        self._unsent = bytearray()
        self._is_begun = self._is_sending = self._is_ended = False

    @property
    def credentials(self) -> CallerCredentials:
        """What the client presents; nothing of it is checked yet."""
        return vault.credentials(self._scope, self.headers)

    def read(self, method: str, body: bytes) -> None:
        """Parses the request into `fields`. Raises InvalidArgument, TooLarge or HTTPException."""
        if self._scope["method"] != method:
            raise HTTPException(405, f"this path only accepts {method}", {"allow": method})
        vault.check_headers(self.headers)
        query = self._scope["query_string"]
        is_post = method == "POST"
        misplaced = query if is_post else body
        if misplaced:
            raise errors.InvalidArgument(
                f"fields must be sent in the {'body, as JSON' if is_post else 'query'}"
            )
        self.fields = parse(body) if is_post else vault.parse_query(query)

    async def permit(
        self,
        operation: SecretsOperation,
        path: str,
        allows: Callable[[Authorizer], bool],
        *,
        is_counted: bool = False,
    ) -> Permit:
        """Checks and audits the caller, as `AccessCore.permit` does."""
        credentials = self.credentials
        permit = partial(self._secrets.permit, credentials, operation, path, allows)

        async def check() -> Authorizer:
            known = rechecks.authenticated()  # so that a token with many streams is authenticated once
            key = (credentials, self._secrets.store.revision)
            if key not in known or not allows(known[key]):
                known[key] = await permit(is_repeated=True, barrier=False)
            return known[key]

        return Permit(await permit(is_counted=is_counted), check, lambda: rechecks.catch_up(self._secrets))

    @asynccontextmanager
    async def lasting(self, permit: Permit) -> AsyncIterator[None]:
        """Runs its block without a request slot, and then ends the response.

        The block is cancelled if the client leaves, or if `permit` cannot be renewed; that error is then
        raised. Raises Overloaded if there are too many such requests.
        """
        identity = permit.authorizer.identity
        failures: list[Exception] = []

        async def await_disconnect() -> None:
            await self._receive()  # after the body, only the end of the connection comes
            self._is_ended = True
            nursery.cancel_scope.cancel()

        async def keep_checking() -> None:
            try:
                await rechecks.hold(self._secrets, permit.check)
            except errors.AspenError as error:
                failures.append(error)
                nursery.cancel_scope.cancel()

        with lasting_request(self._scope, identity.token or identity.shown or identity.name):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(await_disconnect)
                nursery.start_soon(keep_checking)
                try:
                    yield
                    failures.clear()  # the response is complete
                except errors.AspenError as error:  # the nursery would wrap it in a group
                    failures.append(error)
                nursery.cancel_scope.cancel()
            if failures:
                raise failures[0]
            await self.end()

    # --- the response ---

    async def begin_event_stream(self) -> None:
        """Begins a response of server-sent events. A later error becomes its last event."""
        self._content_type = EVENT_STREAM
        await self.flush()

    async def write(self, data: bytes, content_type: bytes = b"") -> None:
        """Adds to the response. It waits for a slow client, so little more than `data` is in memory."""
        self._content_type = content_type or self._content_type
        self._unsent += data
        if len(self._unsent) >= HTTP_SEND_BYTES:
            await self.flush()
            await trio.lowlevel.checkpoint()  # a write that need not wait does not let other tasks run

    async def flush(self) -> None:
        await self._transmit(200, {}, is_last=False)

    async def end(self, status: int = 200, headers: Mapping[str, str] = {}) -> None:
        """Sends the rest of the response, unless it has ended or the client has left."""
        if not self._is_ended:
            self._is_ended = True
            await self._transmit(status, {**headers, "content-length": str(len(self._unsent))}, is_last=True)

    async def _transmit(self, status: int, headers: Mapping[str, str], *, is_last: bool) -> None:
        """Sends what was written, preceded by `status` and `headers` if it is the first part."""
        body = self._unsent
        self._unsent = bytearray()
        self._is_sending = True
        if not self._is_begun:
            self._is_begun = True
            lines = [
                (b"content-type", self._content_type),
                (b"cache-control", b"no-store"),
                *((name.encode(), value.encode()) for name, value in headers.items()),
            ]
            await self._send({"type": "http.response.start", "status": status, "headers": lines})
        await self._send({"type": "http.response.body", "body": body, "more_body": not is_last})
        self._is_sending = False  # it stays set after a cancellation, which may have cut the bytes anywhere

    async def refuse(self, status: int, text: str, headers: Mapping[str, str] = {}, **more: str) -> None:
        """Reports an error. If part of a response is out and no error can follow it, the connection ends."""
        self._unsent.clear()
        if not self._is_begun:
            self._unsent += encode({"errors": [text], **more}) + b"\n"
            await self.end(status, headers)
        elif self._content_type == EVENT_STREAM and not self._is_sending:
            self._unsent += b"event: end\ndata: %b\n\n" % encode({"status": status, "errors": [text], **more})
            with trio.move_on_after(HTTP_LINGER_S):
                await self.end()


class TokenApi:
    """An ASGI application for one method. `answer` must get a `Permit` before it does anything."""

    def __init__(
        self, secrets: AccessCore, method: str, answer: Callable[[ApiExchange], Awaitable[None]]
    ) -> None:
        self._secrets = secrets
        self._method = method
        self._answer = answer
        self._bodies = BodyReader()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = ApiExchange(self._secrets, scope, receive, send)
        try:
            exchange.read(self._method, await self._bodies.receive(receive))
            with act_ids.as_sent(exchange.headers.get(act_ids.HEADER)):
                await self._answer(exchange)
            await exchange.end()
        except errors.AspenError as error:
            status = next(
                (code for kind, code in _STATUS if isinstance(error, kind)), envelope.status_of(error)
            )
            more = {"oldest": str(error.oldest)} if isinstance(error, errors.Compacted) else {}
            await exchange.refuse(status, str(error), {}, **envelope.class_and_reason(error), **more)
        except HTTPException as error:
            await exchange.refuse(error.status_code, error.detail, error.headers or {})
        except Exception:
            log.exception("http: a request failed path=%r", scope["raw_path"][:200])
            await exchange.refuse(500, "the daemon failed to handle this request; its log has the cause")
