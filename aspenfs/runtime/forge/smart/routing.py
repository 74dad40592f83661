"""The routes below /forge/<repo>.git/: who asks, which repository, and errors as statuses."""

import json
from collections.abc import Awaitable, Callable
from typing import Final

from starlette.routing import BaseRoute, Match, Route

from aspenfs import errors
from aspenfs.forge.names import check_repository
from aspenfs.forge.repository import Repository
from aspenfs.runtime.forge import tokens
from aspenfs.runtime.forge.service import Service
from aspenfs.runtime.forge.smart import checks, fetching, pushing
from aspenfs.runtime.forge.smart.exchange import Exchange, reason
from aspenfs.runtime.http.envelope import status_of
from aspenfs.runtime.http.worker import Receive, Scope, Send

Handler = Callable[[Exchange, tokens.Visitor, Repository], Awaitable[None]]

_BASE: Final = "/forge/{name:path}"  # with ".git" or without
_CHALLENGE: Final = (b"www-authenticate", b'Basic realm="aspenfs: a token is the password"')
_NO_LFS: Final = "Git LFS is not supported by this server: set lfs.url to another store of large files"
# Where it differs from Vault's API. Git forgets a stored password after a 401, so only a bad token gets one.
_STATUS: Final = (
    (errors.AccessDenied, 401),
    (errors.Stale, 409),
    (errors.NotSupported, 501),
    (errors.ClusterError, 503),
    (errors.Unavailable, 503),
    (errors.NoSpace, 507),
)


def routes(service: Service) -> list[BaseRoute]:
    servers: dict[str, fetching.Fetching | pushing.Pushing] = {
        fetching.SERVICE: fetching.Fetching(service.host.git),
        pushing.SERVICE: pushing.Pushing(service),
    }

    async def advertise(exchange: Exchange, visitor: tokens.Visitor, repository: Repository) -> None:
        server = servers.get(exchange.request.query_params.get("service", ""))
        if server is None:
            raise errors.NotPermitted("only git's smart protocol is served: ?service=git-upload-pack")
        await server.advertise(exchange, visitor, repository)

    return [
        _Route(f"{_BASE}/info/refs", _Endpoint(service, advertise), methods=["GET"]),
        *(
            _Route(f"{_BASE}/{name}", _Endpoint(service, server.answer), methods=["POST"])
            for name, server in servers.items()
        ),
        _Route(_BASE + ".git/info/lfs/{rest:path}", _NoLfs()),
        _Route(_BASE + ".git/checks/{commit}", _Endpoint(service, checks.answer), methods=["GET", "POST"]),
    ]


class _Route(Route):
    """Leaves the pages of files to the web pages, whatever the files are called."""

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        return (Match.NONE, {}) if "/-/" in scope["path"] else super().matches(scope)


class _NoLfs:
    """Answers every request of git-lfs in the form that it prints. The answer names no repository."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = Exchange(scope, receive, send)
        await exchange.drop_rest()
        await exchange.begin("application/vnd.git-lfs+json", 501)
        await exchange.end(json.dumps({"message": _NO_LFS}).encode())


class _Endpoint:
    """An ASGI application that calls its handler for clients that may read the repository."""

    def __init__(self, service: Service, handler: Handler) -> None:
        self._service, self._handler = service, handler

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = Exchange(scope, receive, send)
        request = exchange.request
        try:
            # A browser adds a password that it has once been given to the requests of any page.
            if "origin" in request.headers:
                raise errors.NotPermitted("web pages may not send this request: leave the header Origin out")
            visitor = await tokens.visitor(self._service, request)
            await self._handler(
                exchange, visitor, visitor.find(check_repository(request.path_params["name"]))
            )
        except errors.AspenError as error:
            if exchange.is_begun:
                return  # an answer without its end closes the connection
            status = next((status for kind, status in _STATUS if isinstance(error, kind)), status_of(error))
            await exchange.drop_rest()
            await exchange.begin(
                "text/plain; charset=utf-8", status, *([_CHALLENGE] if status == 401 else [])
            )
            await exchange.end(f"{reason(error)}\n".encode())
