"""Sends botocore's requests, to the store and to suppliers of credentials, over connections of our own.

botocore's connections take their proxies from the process's environment, where a login is not. They also
limit the time of a send, and count the time in which the kernel's buffer drains as silence of the store. So
an upload over a slow link would never end.
"""

import fcntl
import logging
import math
import select
import termios
import time
from collections.abc import Mapping
from typing import Any, Final
from urllib import request as proxy_rules
from urllib.parse import urlsplit

from botocore.awsrequest import AWSHTTPConnectionPool, AWSHTTPSConnectionPool
from botocore.httpsession import URLLib3Session
from urllib3.connection import HTTPConnection

from aspenfs.limits import BUCKET_PUTS_MAX, BUCKET_REQUESTS_MAX, KIB

log = logging.getLogger(__name__)

SMALL_BODY_BYTES: Final = 64 * KIB
_LOOKS_A_STALL: Final = 8  # how often the socket's queue is checked within `stall_s`
_ANSWER_STALLS_MAX: Final = 32  # the longest timeout for an answer, as a multiple of `stall_s`


class _Timeouts:
    """The timeouts that the connections of one transport share.

    A proxy may accept a large body at once and forward it slowly, which looks like a stall. So `answer_s`,
    the timeout for the answer to such a body, doubles whenever it was too short, and shrinks again with
    faster answers.
    """

    def __init__(self, stall_s: float) -> None:
        self.stall_s = self.answer_s = stall_s

    def note_wait(self, waited_s: float) -> None:
        wanted_s = max(self.stall_s, 2 * waited_s, 0.9 * self.answer_s)
        self.answer_s = min(wanted_s, _ANSWER_STALLS_MAX * self.stall_s)


class _Stall:
    """Detects a stalled upload, by watching a socket's unacknowledged bytes (SIOCOUTQ in tcp(7))."""

    def __init__(self, sock: Any, stall_s: float) -> None:
        self._sock = sock
        self._stall_s = stall_s
        self._queued = b""
        self._end = math.inf

    def look(self) -> bool:
        """Returns whether unacknowledged bytes remain. Raises TimeoutError if their number is constant for
        `stall_s`.
        """
        queued = fcntl.ioctl(self._sock.fileno(), termios.TIOCOUTQ, bytes(4))
        if queued != self._queued:
            self._queued = queued
            self._end = time.monotonic() + self._stall_s
        elif time.monotonic() > self._end:
            raise TimeoutError
        return any(queued)  # the bytes of a C int, so this means that it is not 0


class _Connection(HTTPConnection):
    """An HTTP connection whose uploads time out only when the peer stops accepting bytes.

    It follows botocore's connection class in the MRO.
    """

    timeouts: _Timeouts
    _body_bytes = 0

    def send(self, data: Any) -> None:
        if not isinstance(data, memoryview):  # only the body of an upload is a view
            super().send(data)
            return
        stall_s = self.timeouts.stall_s
        if not self._body_bytes:
            self.sock.settimeout(stall_s / _LOOKS_A_STALL)
        self._body_bytes += len(data)
        stall = _Stall(self.sock, stall_s)
        while data:
            try:
                data = data[self.sock.send(data) :]
                stall = _Stall(self.sock, stall_s)
            except TimeoutError:
                stall.look()

    def getresponse(self) -> Any:
        timeouts = self.timeouts
        body_bytes = self._body_bytes
        self._body_bytes = 0
        if body_bytes <= SMALL_BODY_BYTES:
            return super().getresponse()
        stall = _Stall(self.sock, timeouts.stall_s)
        answer = select.poll()
        answer.register(self.sock, select.POLLIN)
        # The timeout for the answer begins only when the peer has acknowledged the whole body.
        while not answer.poll(1000 * timeouts.stall_s / _LOOKS_A_STALL) and stall.look():
            pass
        self.timeout = timeouts.answer_s
        began = time.monotonic()
        try:
            return super().getresponse()
        finally:
            timeouts.note_wait(time.monotonic() - began)

    def close(self) -> None:
        self._body_bytes = 0
        super().close()


class _Session(URLLib3Session):  # type: ignore[misc]
    """Trusts the host's CAs besides botocore's own, unless it is given a bundle."""

    def _get_ssl_context(self) -> Any:
        context = super()._get_ssl_context()
        if self._verify is True:
            context.load_default_certs()
        return context


class BucketTransport:
    """The thread-safe connection pools for botocore's requests. `send` handles its event `before-send`."""

    def __init__(self, environ: Mapping[str, str], ca_bundle: str | None, stall_s: float) -> None:
        self._proxies = {
            scheme: url
            for scheme in ("http", "https", "no")
            if (url := environ.get(f"{scheme}_proxy", environ.get(f"{scheme.upper()}_PROXY")))
        }
        timeouts = _Timeouts(stall_s)
        pools = {}
        for pool in (AWSHTTPConnectionPool, AWSHTTPSConnectionPool):
            connection = type("Connection", (pool.ConnectionCls, _Connection), {"timeouts": timeouts})
            pools[pool.scheme] = type("Pool", (pool,), {"ConnectionCls": connection})

        def session(proxies: Mapping[str, str]) -> Any:
            http_session = _Session(
                ca_bundle or True,
                proxies,
                stall_s,
                BUCKET_PUTS_MAX + BUCKET_REQUESTS_MAX,
                HTTPConnection.default_socket_options,
            )
            try:
                http_session._pool_classes_by_scheme.update(pools)  # noqa: SLF001 – botocore has no parameter for them
            except AttributeError:
                log.warning("chunks: with this release of botocore, uploads over a slow link may time out")
            return http_session

        self._direct = session({})
        self._proxied = session(self._proxies) if self._proxies else self._direct

    def send(self, request: Any, **_: object) -> Any:
        is_direct = proxy_rules.proxy_bypass_environment(  # type: ignore[attr-defined]
            urlsplit(request.url).netloc, self._proxies
        )
        return (self._direct if is_direct else self._proxied).send(request)

    def close(self) -> None:
        self._direct.close()
        self._proxied.close()
