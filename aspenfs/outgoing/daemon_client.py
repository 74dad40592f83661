"""The daemon's HTTP client, for webhooks and for the issuers of JWTs. Each request has its own connection.

The caller resolves the names, so that it can check the addresses, and sets the deadline.
"""

import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import h11
import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses
from aspenfs.outgoing.url import Url

_INTERIM_MAX: Final = 8  # responses with a status 1xx


@dataclass(frozen=True, slots=True, repr=False)
class Route:
    """A URL and the numeric addresses of its host. A proxy can be given the host's name instead."""

    url: Url
    addresses: Sequence[str]


class Response:
    """The names of `headers` are in lower case. `body` has what `read` has received, also if that failed."""

    def __init__(self, head: h11.Response, stream: trio.abc.Stream, peer: h11.Connection) -> None:
        self.status = head.status_code
        self.body = bytearray()
        self._stream = stream
        self._peer = peer
        self.headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}

    async def read(self, bytes_max: int) -> bool:
        """Receives the body, and returns whether it has ended within `bytes_max`."""
        while len(self.body) <= bytes_max:
            if not isinstance(part := await next_event(self._stream, self._peer), h11.Data):
                return True
            self.body += part.data
        return False


@asynccontextmanager
async def request(
    route: Route,
    proxy: Route | None,
    tls: ssl.SSLContext | None,
    headers: Mapping[str, str],
    body: bytes | None,
) -> AsyncIterator[Response]:
    """Sends a GET, or a POST of `body`. Raises PeerUnreachable, also for a failed read within the block."""
    url = route.url
    target = route.url.target
    default_headers = {
        "host": url.authority,
        "user-agent": "aspenfs",
        "connection": "close",
        **url.basic("authorization"),
    }
    if body is not None:
        default_headers["content-length"] = str(len(body))
    try:
        with await _connect(proxy or route) as connected:
            stream: trio.abc.Stream = trio.SocketStream(connected)
            if url.has_tls:
                assert tls is not None
                if proxy:
                    await _tunnel(stream, route, proxy.url)
                stream = trio.SSLStream(
                    stream, tls, server_hostname=url.host.rstrip("."), https_compatible=True
                )
            elif proxy:  # RFC 9112 §3.2.2
                target = f"http://{url.authority}{target}"
                default_headers |= proxy.url.basic("proxy-authorization")
            yield await _send(
                stream, "GET" if body is None else "POST", target, {**default_headers, **headers}, body or b""
            )
    except trio.BrokenResourceError as error:
        raise errors.PeerUnreachable(f"{url.authority}: {error.__cause__ or error}") from None
    except h11.RemoteProtocolError:  # the texts of these errors may quote a header
        raise errors.PeerUnreachable(f"{url.authority} did not send a valid HTTP response") from None
    except h11.LocalProtocolError, UnicodeError:
        raise errors.PeerUnreachable(f"the request to {url.authority} is not valid HTTP") from None


async def _connect(route: Route) -> trio.socket.SocketType:
    """Returns a connection to the first address that accepts one. Raises PeerUnreachable if none does."""
    causes = []
    families = [":" in address for address in route.addresses]  # True for IPv6
    # The families take turns, since one of them may lead nowhere (RFC 8305 §4).
    for index in sorted(range(len(families)), key=lambda index: families[:index].count(families[index])):
        try:
            place = addresses.PeerAddress(route.addresses[index], route.url.port)
            return trio.socket.from_stdlib_socket(await addresses.connect(place))
        except errors.PeerUnreachable as error:
            causes.append(str(error))
    raise errors.PeerUnreachable("; ".join(causes))


async def _tunnel(stream: trio.abc.Stream, route: Route, proxy: Url) -> None:
    """Sends CONNECT to a proxy (RFC 9110 §9.3.6)."""
    host = min(route.addresses, key=lambda address: ":" in address)  # not every proxy has IPv6
    place = f"[{host}]:{route.url.port}" if ":" in host else f"{host}:{route.url.port}"
    answer = await _send(stream, "CONNECT", place, {"host": place, **proxy.basic("proxy-authorization")}, b"")
    if answer.status >= 300:
        raise errors.PeerUnreachable(f"the proxy refused the connection: HTTP {answer.status}")


async def _send(
    stream: trio.abc.Stream, method: str, target: str, headers: Mapping[str, str], body: bytes
) -> Response:
    peer = h11.Connection(h11.CLIENT)
    head = h11.Request(method=method, target=target, headers=[*headers.items()])
    await stream.send_all(peer.send(head) + peer.send(h11.Data(body)) + peer.send(h11.EndOfMessage()))
    return Response(await final_response(stream, peer), stream, peer)


async def next_event(stream: trio.abc.ReceiveStream, peer: h11.Connection) -> object:
    while (event := peer.next_event()) is h11.NEED_DATA:
        peer.receive_data(bytes(await stream.receive_some()))
    return event


async def final_response(stream: trio.abc.ReceiveStream, peer: h11.Connection) -> h11.Response:
    """Returns the status and headers. Raises h11.RemoteProtocolError or trio.BrokenResourceError."""
    for _ in range(_INTERIM_MAX):
        if isinstance(response := await next_event(stream, peer), h11.Response):
            return response
    raise h11.RemoteProtocolError("the server sent no final response")
