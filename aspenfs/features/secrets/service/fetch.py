"""The HTTP client by which auth methods reach an issuer: the daemon's `Fetch`.

A request has a connection of its own and one deadline. Redirects are not followed, and no proxy is used. The
callers choose the URLs, and bound the rate.
"""

import functools
import logging
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import urlencode, urlsplit

import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses
from aspenfs.features.secrets.core.auth.method import Fetched

log = logging.getLogger(__name__)

DEADLINE_S: Final = 5.0  # from resolving the name to the last byte
BODY_BYTES_MAX: Final = 256 << 10  # 100 keys with their certificates
_RESOLVERS_MAX: Final = 8  # threads; one outlives its request while DNS does not answer
_CONTEXTS_MAX: Final = 16  # the one with the host's CAs has about 1 MB


class HttpFetch:
    def __init__(self, deadline_s: float = DEADLINE_S) -> None:
        self._deadline_s, self._resolvers = deadline_s, trio.CapacityLimiter(_RESOLVERS_MAX)

    def lock(self) -> trio.Lock:
        return trio.Lock()

    async def __call__(
        self,
        url: str,
        *,
        ca_pem: str = "",
        form: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Fetched:
        is_document = form is None and not headers  # a stranger can cause the other requests at any rate
        try:
            answer = await self._bounded(url, ca_pem, form, headers or {})
        except errors.Unavailable as error:
            if is_document:
                log.warning("secrets: an issuer cannot be reached: %s", error)
            raise
        if is_document and answer.status != 200:
            log.warning("secrets: an issuer refuses: %s: HTTP %d", url, answer.status)
        return answer

    async def _bounded(
        self, url: str, ca_pem: str, form: Mapping[str, str] | None, headers: Mapping[str, str]
    ) -> Fetched:
        import h11

        cause = f"no whole answer in {self._deadline_s:g} s"
        try:
            with trio.move_on_after(self._deadline_s):
                return await _request(url, ca_pem, form, headers, self._resolvers)
        except (errors.PeerUnreachable, errors.TooLarge, OSError) as error:
            cause = str(error)
        except trio.BrokenResourceError as error:
            cause = str(error.__cause__ or error)
        except (h11.ProtocolError, ValueError):  # their texts may quote a header
            cause = "the request or its answer is not valid HTTP"
        raise errors.Unavailable(f"{url}: {cause}")


async def _request(
    url: str,
    ca_pem: str,
    form: Mapping[str, str] | None,
    more: Mapping[str, str],
    resolvers: trio.CapacityLimiter,
) -> Fetched:
    import h11

    from aspenfs.web.client import final_response, next_event

    parts, body = urlsplit(url), urlencode(form or {}).encode()
    host, has_tls = parts.hostname or "", parts.scheme == "https"
    headers = {"host": parts.netloc, "user-agent": "aspenfs", "connection": "close", **more}
    headers["accept"] = "application/json, application/jwk-set+json"
    if form is not None:
        headers |= {"content-type": "application/x-www-form-urlencoded", "content-length": str(len(body))}
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    head = h11.Request(method="GET" if form is None else "POST", target=target, headers=list(headers.items()))
    context = await trio.to_thread.run_sync(_context, ca_pem, abandon_on_cancel=True) if has_tls else None
    connected = await _connect(host, parts.port or (443 if has_tls else 80), resolvers)
    with trio.socket.from_stdlib_socket(connected) as plain:
        stream: trio.abc.Stream = trio.SocketStream(plain)
        if context is not None:
            stream = trio.SSLStream(stream, context, server_hostname=host.rstrip("."), https_compatible=True)
        peer, received = h11.Connection(h11.CLIENT), bytearray()
        await stream.send_all(peer.send(head) + peer.send(h11.Data(body)) + peer.send(h11.EndOfMessage()))
        response = await final_response(stream, peer)
        while isinstance(part := await next_event(stream, peer), h11.Data):
            received += part.data
            if len(received) > BODY_BYTES_MAX:
                raise errors.TooLarge(f"the answer has more than {BODY_BYTES_MAX >> 10} KiB")
    named = {name.decode(): value.decode("latin-1") for name, value in response.headers}
    return Fetched(response.status_code, named, bytes(received))


async def _connect(host: str, port: int, resolvers: trio.CapacityLimiter) -> socket.socket:
    """Connects to one of a host's addresses. Raises PeerUnreachable or OSError.

    Resolving takes none of the threads that the rest of the daemon shares.
    """
    resolve = functools.partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
    found = await trio.to_thread.run_sync(resolve, abandon_on_cancel=True, limiter=resolvers)
    families = [one[0] for one in found]
    # The families take turns, since one of them may lead nowhere (RFC 8305 §4).
    *others, last = sorted(range(len(found)), key=lambda index: families[:index].count(families[index]))
    for index in others:
        with suppress(errors.PeerUnreachable):
            return await addresses.connect(addresses.PeerAddress(str(found[index][4][0]), port))
    return await addresses.connect(addresses.PeerAddress(str(found[last][4][0]), port))


@functools.lru_cache(_CONTEXTS_MAX)
def _context(ca_pem: str) -> ssl.SSLContext:
    """Returns a TLS context that trusts only the CAs in `ca_pem`, or the host's if that is empty. Blocks."""
    context = ssl.create_default_context(cadata=ca_pem or None)
    # Python 3.13 made this the default. The CAs of many Kubernetes clusters lack extensions that it demands.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # so that an intermediate CA can be named
    return context
