"""The blocking HTTP client of commands: the importers, and all that use the token of `aspen login`.

It is built on http.client, because importing urllib3 would delay each of these commands.
"""

import http.client
import os
import select
import ssl
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import count
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from aspenfs import errors
from aspenfs.host.loopback import is_loopback
from aspenfs.limits import MIB
from aspenfs.outgoing.retry_after import retry_after_s
from aspenfs.outgoing.server_errors import quoted
from aspenfs.outgoing.tls import client_context
from aspenfs.outgoing.url import parse_proxy

PROXY_VARIABLE: Final = "ASPEN_PROXY"
WAIT_S_MAX: Final = 3_600  # for one Retry-After
_BACKOFF_S_MAX: Final = 60
_BLOCK_BYTES: Final = MIB  # of a body that is streamed

Receiver = Callable[[http.client.HTTPMessage, Iterator[bytes]], None]  # takes the headers and the body


class RequestLimits(NamedTuple):
    """The bounds of one request. The defaults are for a request that is safe to repeat."""

    connect_s: float = 10
    silence_s: float = 60
    answer_bytes_max: int = 256 * MIB
    attempts_max: int = 5  # for a broken connection, or one of `retried`
    limited_attempts_max: int = 5  # for a rate limit
    retried: Collection[int] = (502, 503, 504)
    backoff_s: float = 0.3  # it doubles with each attempt


class Answer(NamedTuple):
    status: int
    reason: str
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def is_rate_limited(self) -> bool:
        return self.status == 429 or (self.status in (403, 503) and "Retry-After" in self.headers)


class HttpClient:
    """A thread-safe client of the server at `origin`, SCHEME://HOST[:PORT], with persistent connections.

    `proxy_url` is $ASPEN_PROXY, or "" for a server on loopback. Raises InvalidArgument if it is malformed.
    """

    def __init__(self, origin: str, limits: RequestLimits, tls: ssl.SSLContext | None = None) -> None:
        url = urlsplit(origin)
        self._origin = origin
        self._limits = limits
        self._tls = (tls or client_context()) if url.scheme == "https" else None
        self._server = url.hostname or "", url.port or (443 if self._tls else 80)
        is_local = is_loopback(self._server[0])
        self.is_exposed = not (self._tls or is_local)  # the network can read the requests
        self.proxy_url = "" if is_local else os.environ.get(PROXY_VARIABLE, "")
        self._proxy = parse_proxy(self.proxy_url, f"${PROXY_VARIABLE}") if self.proxy_url else None
        self.has_connected = False  # until then, no request can have reached the server
        self._idle: list[http.client.HTTPConnection] = []
        self.close = weakref.finalize(self, _close_all, self._idle)

    def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | None = None,
        waiting: Callable[[float, str], None] | None = None,
        receive: Receiver | None = None,
    ) -> Answer:
        """Returns the answer to the last attempt. `waiting` gets the seconds and the cause of each pause.

        With `receive`, a body with the status 200 is streamed to it, in each attempt anew, and has no limit.
        It must read all blocks or raise an error. An OSError would count as the connection's.

        Raises Unavailable, whose `__cause__` is the connection's error, or TooLarge.
        """
        limits = self._limits
        for attempt in count(1):
            wait_s = min(limits.backoff_s * 2 ** (attempt - 1), _BACKOFF_S_MAX)
            try:
                answer = self._exchange(method, target, {"User-Agent": "aspenfs", **headers}, body, receive)
            except (OSError, UnicodeError, http.client.HTTPException) as error:
                cause = quoted(str(getattr(error, "strerror", None) or error))
                if self._proxy:
                    cause += f" (through the proxy {self._proxy.authority})"
                if attempt >= limits.attempts_max or isinstance(error, ssl.SSLError):
                    raise errors.Unavailable(cause) from error
            else:
                cause = f"status {answer.status}"
                attempts_max = limits.attempts_max
                if answer.is_rate_limited:
                    cause = "the server's rate limit was reached"
                    attempts_max = limits.limited_attempts_max
                elif answer.status not in limits.retried:
                    break
                wait_s = retry_after_s(answer.headers.get("Retry-After", ""), int(time.time()), wait_s)
                if attempt >= attempts_max or wait_s > WAIT_S_MAX:
                    break
            if waiting:
                waiting(wait_s, cause)
            time.sleep(wait_s)
        return answer

    def _exchange(
        self, method: str, target: str, headers: dict[str, str], body: bytes | None, receive: Receiver | None
    ) -> Answer:
        if self._proxy and not self._tls:  # RFC 9112 §3.2.2
            target = self._origin + target
            headers = headers | self._proxy.basic("Proxy-Authorization")
        connection = self._connection()
        bytes_max = self._limits.answer_bytes_max
        with ExitStack() as unless_whole:
            unless_whole.callback(connection.close)
            if connection.sock is None:
                connection.connect()
            self.has_connected = True
            connection.sock.settimeout(self._limits.silence_s)
            with suppress(ConnectionError):  # the server may have sent its reason before it closed
                connection.request(method, target, body, headers)
            with connection.getresponse() as response:
                if receive and response.status == 200:
                    receive(response.headers, _blocks(response))
                    content = b""
                else:
                    content = response.read(bytes_max + 1)
            if len(content) > bytes_max:
                raise errors.TooLarge(f"{self._origin}: the response exceeds the limit of {bytes_max} bytes")
            if response.length:  # this many bytes of the announced body are missing
                raise http.client.IncompleteRead(content, response.length)
            unless_whole.pop_all()
        if connection.sock is not None:
            self._idle.append(connection)
        return Answer(response.status, response.reason, response.headers, content)

    def _connection(self) -> http.client.HTTPConnection:
        """Returns an idle connection that the server has not closed, or else a new one."""
        # An idle socket is readable once the server has closed it. IndexError means that none is left.
        with suppress(IndexError):
            while select.select([(connection := self._idle.pop()).sock], [], [], 0)[0]:
                connection.close()
            return connection
        first_hop = (self._proxy.host, self._proxy.port) if self._proxy else self._server
        if not self._tls:
            return http.client.HTTPConnection(*first_hop, timeout=self._limits.connect_s)
        connection = http.client.HTTPSConnection(
            *first_hop, timeout=self._limits.connect_s, context=self._tls
        )
        if self._proxy:
            connection.set_tunnel(*self._server, self._proxy.basic("Proxy-Authorization"))
        return connection


def _blocks(response: http.client.HTTPResponse) -> Iterator[bytes]:
    """Yields a body. Raises HTTPException if it breaks off, so that no reader blames its own disk."""
    try:
        while block := response.read(_BLOCK_BYTES):
            yield block
    except OSError as error:
        raise http.client.HTTPException(error.strerror or str(error)) from error
    if response.length:
        raise http.client.HTTPException(
            f"the connection was closed {response.length} bytes before the end of the response"
        )


def _close_all(connections: list[http.client.HTTPConnection]) -> None:
    while connections:
        connections.pop().close()
