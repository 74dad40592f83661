"""The request for a web page, with its path, query and form, and the page that a handler returns.

Visitors are authenticated in `site.py` and in each section.
"""

import html
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from aspenfs import errors
from aspenfs.features.access.core.logins.login_address import LoginAddress
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.site.web.forms import ShownState
from aspenfs.limits import HTTP_QUERY_FIELDS_MAX
from aspenfs.web.connection import HttpPeer
from aspenfs.web.worker import client_of

ROWS: Final = 50  # on one page of a list
PAGES_MAX: Final = 2000  # of one list: a late page costs as much as all pages before it
_STATUS: Final = (
    ((errors.InvalidArgument, errors.NameTooLong, errors.IsADirectory, errors.NotADirectory), 400),
    ((errors.AccessDenied,), 401),
    ((errors.NotPermitted, errors.ReadOnly), 403),
    ((errors.NotFound,), 404),
    ((errors.Conflict, errors.Stale, errors.AlreadyExists, errors.DirectoryNotEmpty), 409),
    ((errors.TooLarge, errors.TxnTooLarge), 413),
    ((errors.NotSupported, errors.UpgradeNeeded), 501),
    ((errors.NoSpace, errors.QuotaExceeded), 507),
)


@dataclass(frozen=True, slots=True)
class WebPage:
    """A template with its values and an HTTP status. The values go to another process, so they must be plain
    data. `script` is the text of the one inline script that the page may run, and must be a constant. If it
    `fetches`, it may send requests to this site.
    """

    template: str
    values: Mapping[str, Any]
    status: int = 200
    script: str = ""
    fetches: bool = False

    def refused(self, error: errors.AspenError) -> WebPage:
        """Returns the same page with an error message and status. Its template refills the form with the
        input.
        """
        return replace(self, values={**self.values, "refusal": str(error)}, status=status_of(error))

    def with_warnings(self, warnings: Sequence[str]) -> WebPage:
        """Returns the same page with the warnings of a change that has taken effect."""
        return replace(self, values={**self.values, "change_warnings": list(warnings)})


class ConcealedTexts:
    """The texts of one page that no renderer may get. Its template prints a placeholder for each."""

    def __init__(self) -> None:
        self._mark = secrets.token_hex(16)  # so that no name on the page can pose as a placeholder
        self._texts: list[bytes] = []

    def add(self, text: str) -> str:
        """Returns the placeholder of a text, for an element's content or a quoted attribute."""
        self._texts.append(html.escape(text).encode(errors="backslashreplace"))
        return f"{self._mark}{len(self._texts) - 1}."

    def insert_into(self, page: bytes) -> bytes:
        """Replaces each placeholder in a rendered page (the mark, an index and a dot) by its text."""
        if not self._texts:
            return page
        first, *rest = page.split(self._mark.encode())
        parts = (piece.partition(b".") for piece in rest)
        return first + b"".join(self._texts[int(index)] + after for index, _, after in parts)


@dataclass(slots=True)
class Visit:
    """One request for a page. It is filled in step by step, so an error page can show what is known by then.

    `token` is not verified yet; `name` is its holder, for display. `form` is set only after the origin check.
    `is_recent`: the visitor has signed in within the last minutes. `is_admitted`: `Site.admit` has passed.
    `audits_itself`: the page's requests are audited one by one, so the check of its token needs no record.
    """

    request: Request
    query: Mapping[str, str] = field(default_factory=dict)
    form: dict[str, str] = field(default_factory=dict)
    token: str | None = None
    name: str = ""
    is_recent: bool = False
    is_admitted: bool = False
    audits_itself: bool = False
    concealed: ConcealedTexts = field(default_factory=ConcealedTexts)
    shown: ShownState = field(default_factory=lambda: ShownState({}))
    # Whether the form has changed something, and so must not be carried out again. Unless its handler sets
    # this, a redirect means that it has, and any other answer that it has not.
    took_effect: bool | None = None
    to_confirm: str = ""  # see `require_confirmed`
    # By section: what gives the number beside its title in the menu. `SiteSection.identify` adds them.
    menu_counters: dict[str, Callable[[], Awaitable[int | None]]] = field(default_factory=dict)

    @property
    def section(self) -> str:
        return self.path.partition(b"/")[0].decode(errors="replace")

    @property
    def path(self) -> bytes:
        """The decoded URL path without slashes at its ends. It is bytes, because file names need not be
        UTF-8.
        """
        return unquote_to_bytes(self.request.scope["raw_path"]).strip(b"/")

    @property
    def address(self) -> str:
        """The URL path and query, as the browser sent them."""
        scope = self.request.scope
        return local_address(
            b"?".join(filter(None, (scope["raw_path"], scope["query_string"]))).decode("latin-1")
        )

    @property
    def is_post(self) -> bool:
        return self.request.method == "POST"

    @property
    def user_agent(self) -> str:
        return self.request.headers.get("user-agent", "")

    @property
    def is_from_browser(self) -> bool:
        """Whether a browser has sent it. Java also asks for HTML, and PowerShell also poses as Mozilla."""
        headers = self.request.headers
        wants_html = "text/html" in headers.get("accept", "")
        is_mozilla = self.user_agent.startswith("Mozilla/")
        return "sec-fetch-dest" in headers or (wants_html and is_mozilla)

    @property
    def is_secure(self) -> bool:
        """Whether the browser uses HTTPS, to this node or to a proxy. A forged header harms only
        its sender.
        """
        return "https" in (self.request.scope["scheme"], self.request.headers.get("x-forwarded-proto"))

    @property
    def origin(self) -> str:
        return f"{'https' if self.is_secure else 'http'}://{self.request.headers.get('host', 'localhost')}"

    @property
    def peer(self) -> HttpPeer:
        """The client's remote address, without the credentials of a unix socket.

        Otherwise a browser behind a tunnel would act as the socket's user for any site whose name resolves to
        the tunnel.
        """
        return HttpPeer(remote=client_of(self.request.scope).peer.remote)

    @property
    def page_number(self) -> int:
        """The query parameter `page`, counted from 1. Raises InvalidArgument if it is out of range."""
        page = number(self.query, "page", 1)
        if not 1 <= page <= PAGES_MAX:
            raise errors.InvalidArgument(f"page: must be a number from 1 to {PAGES_MAX}")
        return page

    async def login_address(self, core: AccessCore) -> LoginAddress:
        """Returns the address for links and printed logins."""
        if "x-forwarded-proto" in self.request.headers:
            # The proxy has its own certificate, even if this member's covers the same name.
            return LoginAddress(self.origin)
        return await core.login_address(self.origin)

    def paged(self, rows: Sequence[Any]) -> dict[str, Any]:
        """Returns this page's `rows` of a list, with `page` and `has_more` for the macro `pager`."""
        page = self.page_number
        end = page * ROWS
        return {"rows": rows[end - ROWS : end], "page": page, "has_more": len(rows) > end}

    def check_host(self) -> None:
        """Raises InvalidArgument unless `origin` is a URL, since pages make links and commands of it."""
        try:
            _ = urlsplit(self.origin).port
        except ValueError:
            raise errors.InvalidArgument("the header Host must be a name or an address, and a port") from None

    def require_confirmed(self, refusal: str, choice: str) -> None:
        """Raises InvalidArgument with `refusal`, unless the form has ticked the box with the label `choice`.

        The refused form offers that box by the macro `confirmation`. `choice` must name what it confirms, as
        in "Create the group @ops", so that it does not hold for another name that is typed afterwards.
        """
        if self.form.get("confirmed") != choice:
            self.to_confirm = choice
            raise errors.InvalidArgument(refusal)

    def check_origin(self) -> None:
        """Raises NotPermitted unless the browser reports that a page of this origin sent the request.

        Browsers set both headers themselves, and no page can change them. SameSite alone would trust other
        ports and sibling hosts.
        """
        headers = self.request.headers
        site = headers.get("sec-fetch-site")
        is_same_origin = site == "same-origin" if site else headers.get("origin") == self.origin
        if not is_same_origin:
            raise errors.NotPermitted(
                "this form did not come from a page of this site, so nothing was changed: "
                "open the page here and send it again"
            )


def read_fields(encoded: bytes, fields_max: int = HTTP_QUERY_FIELDS_MAX) -> dict[str, str]:
    """Parses a query string or form body, converting CRLF to LF. Raises InvalidArgument if it is
    malformed.
    """
    try:
        pairs = parse_qsl(
            encoded.decode(), keep_blank_values=True, errors="strict", max_num_fields=fields_max
        )
    except ValueError:
        raise errors.InvalidArgument(
            f"the query or form must be valid UTF-8 with at most {fields_max} fields"
        ) from None
    return {name: value.replace("\r\n", "\n") for name, value in pairs}


def number(fields: Mapping[str, str], name: str, default: int | None = None) -> int:
    """Returns a field as an integer. Raises InvalidArgument if it is no number, or is missing without a
    default.
    """
    text = fields.get(name) or str(default)
    if not re.fullmatch(r"[0-9]{1,18}", text):
        raise errors.InvalidArgument(f"{name}: must be a number")
    return int(text)


def local_address(address: str) -> str:
    """Returns `address` if it stays on this site, else "/". Browsers read // and /\\ as the start of another
    host.
    """
    return address if re.fullmatch(r"/(?![/\\])[!-~]{0,8000}", address) else "/"


def redirect(address: str) -> Response:
    return RedirectResponse(local_address(address), 303)


def no_page() -> errors.NotFound:
    return errors.NotFound("there is no page at this address")


def status_of(error: errors.AspenError) -> int:
    return next((status for kinds, status in _STATUS if isinstance(error, kinds)), 503)
