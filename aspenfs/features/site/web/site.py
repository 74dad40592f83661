"""The ASGI application for all web pages: security headers, cookies, error pages, sign-in and the cluster's
page.

Each feature adds its own pages as a `SiteSection`.
"""

import hashlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from importlib.resources import files
from typing import Any, Final, NamedTuple

import trio
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from aspenfs import errors
from aspenfs.features.secrets.core.router import CallerCredentials, SecretsCore
from aspenfs.features.site.web.renderers import RendererPool
from aspenfs.features.site.web.sessions import SESSION_S, SessionCookies
from aspenfs.features.site.web.visit import Visit, WebPage, no_page, read_fields, redirect, status_of
from aspenfs.host import installation_guard
from aspenfs.limits import KIB
from aspenfs.web.json_body import BodyReader

log = logging.getLogger(__name__)

FORM_BYTES_MAX: Final = 512 * KIB  # the longest text, percent-encoded, and room for one that is too long
MAJORITY_S: Final = 3  # sign-in and the cluster's page wait so long for a barrier
_PACKAGE: Final = "aspenfs.features.site.web"
_STATIC: Final = {"style.css": "text/css", "icon.svg": "image/svg+xml"}
_HEADERS: Final = {
    "content-security-policy": "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; "
    "base-uri 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cache-control": "no-store",
}

Handler = Callable[[Visit], Awaitable[WebPage | Response]]


class SiteSection(NamedTuple):
    """A feature's pages below /`name`. `package` has their templates and filters; `answer` must check the
    token.

    `identify`, of one section at most, serves the whole site. It waits for a barrier, checks a visit's token
    and sets the name of its holder. It raises AccessDenied or Sealed.
    """

    name: str
    title: str
    package: str
    answer: Handler
    identify: Callable[[Visit], Awaitable[object]] | None = None


class Site:
    """The ASGI application that serves the pages of all sections."""

    def __init__(self, secrets: SecretsCore, status: Callable[[], Mapping[str, Any]]) -> None:
        self._secrets, self._status = secrets, status
        self._sessions = SessionCookies(secrets.seal, secrets.clock, secrets.entropy)
        self._bodies = BodyReader()
        self._arrange([SiteSection("cluster", "Cluster", _PACKAGE, self._cluster)])
        installation_guard.check()
        self._static = {name: files(_PACKAGE).joinpath("static", name).read_bytes() for name in _STATIC}
        self._edition = hashlib.sha256(b"".join(self._static.values())).hexdigest()[:12]

    def add(self, section: SiteSection) -> None:
        """Adds a section; call it before the first request. The cluster's page stays last in the menu."""
        self._arrange([*self._sections[:-1], section, self._sections[-1]])

    def _arrange(self, sections: Sequence[SiteSection]) -> None:
        self._sections = sections
        self._renderers = RendererPool([section.package for section in sections])
        self._menu = [(section.name, section.title) for section in sections]
        self._handlers = {section.name.encode(): section.answer for section in sections}
        self._identify = next((section.identify for section in sections if section.identify), None)

    async def identify(self, visit: Visit) -> bool:
        """Calls `SiteSection.identify`. Returns False, with the token unchecked, if no section has one."""
        if self._identify is not None:
            await self._identify(visit)
        return self._identify is not None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        visit = Visit(Request(scope))
        try:
            answer = await self._answer(visit, receive)
        except errors.AccessDenied as error:
            answer = _sign_in_page(visit, error)
        except errors.AspenError as error:
            answer = _error_page(status_of(error), str(error))
        except HTTPException as error:
            answer = _error_page(error.status_code, error.detail)
        except Exception:
            log.exception("pages: a request failed path=%r", scope["raw_path"][:200])
            answer = _error_page(500, "the daemon failed at this request; its log has the cause")
        response = await self._render(visit, answer) if isinstance(answer, WebPage) else answer
        if response.status_code == 401:
            response.headers["www-authenticate"] = "Bearer"
            if _cookie_name(visit) in visit.request.cookies:
                _set_cookie(visit, response, "")
        elif response.status_code == 405:
            response.headers["allow"] = "GET, HEAD, POST"
        for name, value in _HEADERS.items():
            response.headers.setdefault(name, value)
        await response(scope, receive, send)

    async def _answer(self, visit: Visit, receive: Receive) -> WebPage | Response:
        await self._read(visit, receive)
        first, _, rest = visit.path.partition(b"/")
        if first == b"static" and (name := rest.decode(errors="replace")) in _STATIC:
            return Response(self._static[name], 200, {"cache-control": "max-age=31536000"}, _STATIC[name])
        if not first:
            return redirect("/" + self._menu[0][0])
        if visit.path == b"sign-in":
            return await self._sign_in(visit) if visit.is_post else _sign_in_page(visit, None)
        if visit.path == b"sign-out" and visit.is_post:
            return _set_cookie(visit, redirect("/sign-in"), "")
        if cookie := visit.request.cookies.get(_cookie_name(visit)):
            # A sealed node cannot open the cookie. `identify` then words the refusal.
            visit.token = await self._sessions.open(cookie) if self._secrets.seal.is_open else cookie
        if first not in self._handlers:
            raise no_page()
        return await self._handlers[first](visit)

    async def _read(self, visit: Visit, receive: Receive) -> None:
        body = await self._bodies.receive(receive)
        if visit.is_post:
            visit.check_origin()
            if len(body) > FORM_BYTES_MAX:
                raise errors.TooLarge("the form is too large: go back, and shorten the text")
            # Decoding takes a step of Python for each escape.
            visit.form = await trio.to_thread.run_sync(read_fields, body)
        elif visit.request.method not in ("GET", "HEAD"):
            raise HTTPException(405, "pages take GET, HEAD and POST")
        visit.query = read_fields(visit.request.scope["query_string"])

    async def _render(self, visit: Visit, page: WebPage) -> Response:
        typed = {name: text for name, text in visit.form.items() if name != "token"}
        values = {
            "menu": self._menu,
            "section": visit.path.partition(b"/")[0].decode(errors="replace"),
            "edition": self._edition,
            "address": visit.address,
            "origin": visit.origin,
            "query": visit.query,
            "form": typed,
            "is_signed_in": visit.token is not None and page.status != 401,
            "user": visit.name,
            "refusal": "",
            **page.values,
        }
        try:
            return HTMLResponse(await self._renderers.render(page.template, values), page.status)
        except errors.AspenError as error:
            return PlainTextResponse("\n\n".join([str(error), *typed.values()]), 503)

    async def _admit(self, visit: Visit) -> None:
        """Checks the visit's token. Without a majority it uses this node's own state, so the cluster's page
        works.
        """
        if not visit.token:
            raise errors.AccessDenied("this needs a token")
        with trio.move_on_after(MAJORITY_S), suppress(errors.ClusterError):
            if await self.identify(visit):
                return
        await self._secrets.admit(CallerCredentials(visit.token, remote=visit.peer.remote), "cluster")

    async def _sign_in(self, visit: Visit) -> Response:
        token = visit.form.get("token", "").strip()
        await self._admit(Visit(visit.request, token=token))
        return _set_cookie(visit, redirect(visit.form.get("next", "/")), await self._sessions.seal(token))

    async def _cluster(self, visit: Visit) -> WebPage:
        if visit.path != b"cluster":
            raise no_page()
        await self._admit(visit)
        return WebPage("cluster.html", {"status": self._status()})


def _error_page(status: int, cause: str) -> WebPage:
    return WebPage("error.html", {"code": status, "cause": cause}, status)


def _sign_in_page(visit: Visit, error: errors.AccessDenied | None) -> WebPage:
    refusal, after = "", visit.address
    if visit.path == b"sign-in":
        after = visit.form.get("next") or visit.query.get("next", "/")
    if "token" in visit.form:
        refusal = "this token is not valid: it may be incomplete, expired or revoked"
    elif error is not None and _cookie_name(visit) in visit.request.cookies:
        refusal = "your session has ended, or its token has expired or was revoked: sign in again"
    return WebPage("sign_in.html", {"refusal": refusal, "after": after}, 200 if error is None else 401)


def _cookie_name(visit: Visit) -> str:
    """Returns the session cookie's name. Over HTTPS its prefix __Host- keeps sibling hosts from
    setting it.
    """
    return "__Host-aspen" if visit.is_secure else "aspen"


def _set_cookie(visit: Visit, response: Response, value: str) -> Response:
    """Sets the session cookie on a response, or deletes it if `value` is empty.

    Secure is set only over HTTPS. Plain HTTP is served on loopback only, where not all clients accept that
    flag.
    """
    response.set_cookie(
        _cookie_name(visit),
        value,
        SESSION_S if value else 0,
        secure=visit.is_secure,
        httponly=True,
        samesite="lax",
    )
    return response
