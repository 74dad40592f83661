"""The routes of git and Pijul below /forge/. They authenticate, find the repository, and map errors.

The same routes answer the short URLs, which lack /forge/, so both spellings share all checks and limits.
"""

import json
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Final

from starlette.routing import BaseRoute, Match, Route

from aspenfs import errors
from aspenfs.features.access.web.envelope import status_of
from aspenfs.features.forge.core.names import check_repository
from aspenfs.features.forge.core.policy import GIT, PIJUL
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.short_urls import may_be_short_url
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.web import authentication
from aspenfs.features.forge.web.smart import checks, lfs, receive_pack, upload_pack
from aspenfs.features.forge.web.smart.exchange import HttpExchange, reason
from aspenfs.web.worker import Receive, Scope, Send
lazy from aspenfs.features.forge.pijul.remote import HttpRemote

Handler = Callable[[HttpExchange, authentication.Visitor, Repository], Awaitable[None]]

_BASE: Final = "/forge/{name:path}"  # with ".git" or without
_CHALLENGE: Final = (b"www-authenticate", b'Basic realm="aspenfs: a token is the password"')
# Where it differs from Vault's API. Git forgets a stored password after a 401, so only a bad token gets one.
_STATUS: Final = (
    (errors.AccessDenied, 401),
    (errors.Stale, 409),
    (errors.NotSupported, 501),
    (errors.ClusterError, 503),
    (errors.Unavailable, 503),
    (errors.NoSpace, 507),
)


def routes(service: ForgeService) -> list[BaseRoute]:
    servers: dict[str, upload_pack.UploadPackServer | receive_pack.ReceivePackServer] = {
        upload_pack.SERVICE: upload_pack.UploadPackServer(service.host.git),
        receive_pack.SERVICE: receive_pack.ReceivePackServer(service),
    }

    async def advertise(
        exchange: HttpExchange, visitor: authentication.Visitor, repository: Repository
    ) -> None:
        server = servers.get(exchange.request.query_params.get("service", ""))
        if server is None:
            raise errors.NotPermitted("only git's smart protocol is served: ?service=git-upload-pack")
        if repository.lfs.oids(limit=1):  # for git-remote-aspen
            exchange.headers.append((b"aspen-lfs", b"1"))
        await server.advertise(exchange, visitor, repository)

    pijul = _Endpoint(service, HttpRemote().answer, kind=PIJUL)
    return [
        _Route(f"{_BASE}/.pijul", pijul, methods=["GET", "POST"]),
        _Route(f"{_BASE}/info/refs", _Endpoint(service, advertise), methods=["GET"]),
        *(
            _Route(
                f"{_BASE}/{name}",
                _Endpoint(service, server.answer, checks_itself=name == receive_pack.SERVICE),
                methods=["POST"],
            )
            for name, server in servers.items()
        ),
        _Route(_BASE + "/info/lfs/{rest:path}", _Endpoint(service, lfs.answer)),
        _Route(_BASE + ".git/checks/{commit}", _Endpoint(service, checks.answer), methods=["GET", "POST"]),
    ]


class _Route(Route):
    """A route below /forge/ that also matches the short URL of its path."""

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        path = scope["path"]
        if "/-/" in path:  # a file that is named like a git endpoint still gets its web page
            return Match.NONE, {}
        if may_be_short_url(path.removeprefix("/")):
            # Only a copy changes. The links in an answer of Git LFS keep the client's spelling, for which
            # it has its credentials.
            scope = {**scope, "path": f"/forge{path}"}
        return super().matches(scope)


class _Endpoint:
    """An ASGI application that calls its handler for clients that may read the repository."""

    def __init__(
        self, service: ForgeService, handler: Handler, *, checks_itself: bool = False, kind: str = GIT
    ) -> None:
        self._checks_itself = checks_itself  # so that no recheck cancels its commit
        self._service = service
        self._handler = handler
        self._kind = kind

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = HttpExchange(scope, receive, send)
        request = exchange.request
        try:
            # A browser adds a password that it has once been given to the requests of any page.
            if "origin" in request.headers:
                raise errors.NotPermitted("web pages may not send this request: omit the Origin header")
            visitor = await authentication.visitor(self._service, request)
            repository = visitor.find(check_repository(request.path_params["name"]))
            repository.settings.check_kind(self._kind)
            lasting = visitor.lasting(repository, pushes=scope["method"] == "PUT")
            async with nullcontext() if self._checks_itself else lasting:
                await self._handler(exchange, visitor, repository)
        except errors.AspenError as error:
            if exchange.is_begun:
                return  # an answer without its end closes the connection
            status = next((status for kind, status in _STATUS if isinstance(error, kind)), status_of(error))
            await exchange.drop_rest()
            kind, text = "text/plain; charset=utf-8", reason(error)
            if self._handler is lfs.answer:  # git-lfs prints only such a message
                kind, text = lfs.MEDIA_TYPE, json.dumps({"message": text})
            await exchange.begin(kind, status, *([_CHALLENGE] if status == 401 else []))
            await exchange.end(f"{text}\n".encode())
