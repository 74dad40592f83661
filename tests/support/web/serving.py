"""The HTTP front in a thread of its own, and clients that send what they are told."""

import errno
import http.client
import json
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import trio
import trio.testing
from starlette.routing import BaseRoute

from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsResponse
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.web.certificate import ReloadingCertificate
from aspenfs.web.server import HttpServer
from tests.support.waiting import DEADLINE_S


class Asked(NamedTuple):
    """What a core was asked."""

    caller: CallerCredentials
    operation: SecretsOperation
    path: str
    data: JSON
    wrap_ttl_s: int


class Echo:
    """A core that remembers each request, and answers with `answer`, or raises it."""

    def __init__(self, answer: SecretsResponse | Exception | None = None) -> None:
        self.answer = answer or SecretsResponse(data={"value": 1})
        self.asked: list[Asked] = []

    async def request(
        self,
        caller: CallerCredentials,
        operation: SecretsOperation,
        path: str,
        data: JSON,
        *,
        wrap_ttl_s: int = 0,
    ) -> SecretsResponse:
        self.asked.append(Asked(caller, operation, path, data, wrap_ttl_s))
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


class Served:
    """Serves `routes` on `path` and on a port of loopback. `rate`: how much faster its deadlines pass."""

    def __init__(
        self,
        routes: Callable[[], Sequence[BaseRoute]],
        path: Path,
        certificate: ReloadingCertificate | None = None,
        rate: float = 1,
    ) -> None:
        self.path, self.port = path, 0
        self._front, self._certificate = HttpServer(routes=routes), certificate
        self._started = threading.Event()
        self._clock = clock = None if rate == 1 else trio.testing.MockClock(rate=rate)
        self._thread = threading.Thread(target=partial(trio.run, self._main, clock=clock), daemon=True)

    def start(self) -> None:
        self._thread.start()
        assert self._started.wait(DEADLINE_S)

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as nursery:
            self._scope = nursery.cancel_scope
            await nursery.start(self._front.serve_unix, str(self.path))
            self.port = await nursery.start(self._front.serve_tcp, "127.0.0.1:0", self._certificate)
            self._started.set()

    def set_rate(self, rate: float) -> None:
        """Changes the speed of a fast clock. A client that must meet the deadlines needs a rate of 1."""
        trio.from_thread.run_sync(setattr, self._clock, "rate", rate, trio_token=self._token)

    def stop(self) -> None:
        trio.from_thread.run_sync(self._scope.cancel, trio_token=self._token)
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive(), "it does not end"

    # --- clients ---

    def connect(self, *, local: bool = False) -> socket.socket:
        family, where = (
            (socket.AF_UNIX, str(self.path)) if local else (socket.AF_INET, ("127.0.0.1", self.port))
        )
        connection = socket.socket(family)
        connection.settimeout(DEADLINE_S)
        connection.connect(where)
        return connection

    def raw(self, request: bytes, *, ends: bool = True) -> bytes:
        """All that comes back until the server closes; `ends`: the client sends nothing more."""
        with self.connect() as connection:
            connection.sendall(request)
            if ends:
                with suppress(OSError):  # ENOTCONN if the server has reset the connection already
                    connection.shutdown(socket.SHUT_WR)
            return drain(connection)

    def ask(
        self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, Any]:
        """The status, and the body read as JSON; `body`: bytes as they are, anything else as JSON."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE_S)
        try:
            sent = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
            connection.request(method, path, sent, dict(headers or {}))
            answer = connection.getresponse()
            text = answer.read()
            return answer.status, json.loads(text) if text else None
        finally:
            connection.close()


def drain(connection: socket.socket) -> bytes:
    """All that comes until the other side closes, or resets the connection."""
    parts = []
    try:
        while part := connection.recv(1 << 20):
            parts.append(part)
    except OSError as error:
        if error.errno not in (errno.ECONNRESET, errno.EPIPE):
            raise
    return b"".join(parts)


@contextmanager
def served(
    routes: Callable[[], Sequence[BaseRoute]],
    certificate: ReloadingCertificate | None = None,
    rate: float = 1,
) -> Iterator[Served]:
    with tempfile.TemporaryDirectory(prefix="aspen-http-") as directory:
        server = Served(routes, Path(directory) / "http.sock", certificate, rate)
        server.start()
        try:
            yield server
        finally:
            server.stop()


@contextmanager
def vault(core: Echo, rate: float = 1) -> Iterator[Served]:
    """Vault's API in front of `core`."""

    def routes() -> Sequence[BaseRoute]:
        from aspenfs.features.access.web import vault

        return vault.routes(core)

    with served(routes, rate=rate) as server:
        yield server
