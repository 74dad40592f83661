"""The HTTP client by which auth methods reach an issuer: the daemon's `Fetch`.

A request has one deadline. The callers choose the URLs and the proxy, and bound the rate.
"""

import functools
import logging
import socket
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlencode, urlsplit

import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.method import Fetched
from aspenfs.host.loopback import is_loopback
from aspenfs.outgoing.server_errors import error_text
from aspenfs.outgoing.tls import client_context
from aspenfs.outgoing.url import Url, parse_url
lazy from aspenfs.outgoing.daemon_client import Route, request

log = logging.getLogger(__name__)

DEADLINE_S: Final = 5.0  # from resolving the name to the last byte
BODY_BYTES_MAX: Final = 256 << 10  # 100 keys with their certificates
_RESOLVERS_MAX: Final = 8  # threads; one outlives its request while DNS does not answer
_CONTEXTS_MAX: Final = 16  # the one with the host's CAs has about 1 MB
_context: Final = functools.lru_cache(_CONTEXTS_MAX)(client_context)


class HttpFetch:
    def __init__(self, deadline_s: float = DEADLINE_S) -> None:
        self._deadline_s = deadline_s
        self._resolvers = trio.CapacityLimiter(_RESOLVERS_MAX)

    def lock(self) -> trio.Lock:
        return trio.Lock()

    async def __call__(
        self,
        url: str,
        *,
        ca_pem: str = "",
        form: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        proxy_url: str = "",
    ) -> Fetched:
        # Only a plain GET is worth a warning: a stranger can cause the other requests as often as they like.
        is_document = form is None and not headers
        cause = f"no complete response within {self._deadline_s:g} s"
        try:
            with trio.move_on_after(self._deadline_s):
                place = parse_url(urlsplit(url).geturl())  # with the scheme in lower case
                answer = await self._request(place, ca_pem, form, headers or {}, proxy_url)
                if form is None and answer.status != 200:  # the audit trail has the refusals of a form
                    said = error_text(answer.body, " ".join((headers or {}).values()).split())
                    level = logging.WARNING if is_document else logging.INFO  # a login may not need UserInfo
                    log.log(
                        level,
                        "secrets: an issuer refused a request: %s: HTTP %d %s",
                        url,
                        answer.status,
                        said,
                    )
                return answer
        except (errors.PeerUnreachable, errors.TooLarge, OSError, ValueError) as error:
            cause = str(error)
        if is_document:
            log.warning("secrets: an issuer cannot be reached: %s: %s", url, cause)
        raise errors.Unavailable(f"{url}: {cause}")

    async def _request(
        self, url: Url, ca_pem: str, form: Mapping[str, str] | None, more: Mapping[str, str], proxy_url: str
    ) -> Fetched:
        async def resolved(url: Url) -> Route:
            resolve = functools.partial(socket.getaddrinfo, url.host, url.port, type=socket.SOCK_STREAM)
            address_infos = await trio.to_thread.run_sync(
                resolve, abandon_on_cancel=True, limiter=self._resolvers
            )
            return Route(url, [str(socket_address[0]) for *_, socket_address in address_infos])

        headers = {**more, "accept": "application/json, application/jwk-set+json"}
        body = None
        tls = None
        if form is not None:
            headers["content-type"], body = "application/x-www-form-urlencoded", urlencode(form).encode()
        if url.has_tls:
            tls = await trio.to_thread.run_sync(_context, None, ca_pem, abandon_on_cancel=True)
        proxy = await resolved(parse_url(proxy_url)) if proxy_url and not is_loopback(url.host) else None
        route = Route(url, [url.host]) if proxy else await resolved(url)
        async with request(route, proxy, tls, headers, body) as answer:
            if not await answer.read(BODY_BYTES_MAX):
                raise errors.TooLarge(f"the response is larger than {BODY_BYTES_MAX >> 10} KiB")
        return Fetched(answer.status, answer.headers, bytes(answer.body))
