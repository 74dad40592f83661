"""An HTTP proxy in front of a real object store, which makes it slow, full, refusing or untruthful."""

import http.client
import io
import re
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple, Self

from tests.support.object_store.servers import ACCESS_KEY, Server
from tests.support.waiting import DEADLINE_S

_PIECE_BYTES = 16 * 1024


class Answer(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    def with_body(self, body: bytes) -> Answer:
        return Answer(self.status, {**self.headers, "Content-Length": str(len(body))}, body)


class Request(NamedTuple):
    method: str
    path: str
    headers: Mapping[str, str]
    arrived: float
    forward: Callable[[], Answer]
    released: threading.Event  # set when the proxy closes


Fault = Callable[[Request], Answer | None]  # None closes the connection without an answer


def healthy(request: Request) -> Answer:
    return request.forward()


def error(status: int, code: str, retry_after: str = "") -> Fault:
    """As real stores do, the text repeats the access key."""
    body = f"<Error><Code>{code}</Code><Message>not for {ACCESS_KEY}</Message></Error>".encode()
    return lambda _: Answer(status, {"Retry-After": retry_after} if retry_after else {}, b"").with_body(body)


def page(status: int, body: bytes = b"", **headers: str) -> Fault:
    """The answer of a server that is not the store."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return lambda _: Answer(status, named, b"").with_body(body)


def full(request: Request) -> Answer | None:
    return (error(403, "QuotaExceeded") if request.method == "PUT" else healthy)(request)


def silent(request: Request) -> None:
    request.released.wait()


def lost_answer(request: Request) -> None:
    request.forward()


def half_body(request: Request) -> Answer:
    answer = request.forward()
    return answer._replace(body=answer.body[: len(answer.body) // 2])


def late_listing(request: Request) -> Answer:
    answer = request.forward()
    is_listing = "list-type" in request.path
    return (
        answer.with_body(re.sub(rb"(?s)<Contents>.*</Contents>", b"", answer.body)) if is_listing else answer
    )


class Proxy(ThreadingHTTPServer):
    """Serves inside a `with` block. Each request takes the next fault of `once`, or else `always`."""

    request_queue_size = 128

    def __init__(self, store: Server, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.store = store
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.environment = {**store.environment, "AWS_ENDPOINT_URL": self.endpoint}
        self.once: deque[Fault] = deque()
        self.always: Fault = healthy
        self.requests: list[Request] = []
        self.released = threading.Event()
        self.pause_s = 0.0

    def slow_down(self, pause_s: float) -> None:
        """Bodies then pass in pieces of 16 KiB, with a pause after each."""
        self.pause_s = pause_s
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _PIECE_BYTES)

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.released.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: Proxy
    protocol_version = "HTTP/1.1"  # for Expect: 100-continue
    disable_nagle_algorithm = True

    def _serve(self) -> None:
        proxy, self.close_connection = self.server, True
        body = b"".join(map(self.rfile.read, self._paced(int(self.headers.get("Content-Length", 0)))))

        def forward() -> Answer:
            with closing(
                http.client.HTTPConnection("127.0.0.1", proxy.store.port, timeout=DEADLINE_S)
            ) as connection:
                connection.request(self.command, self.path, body or None, dict(self.headers))
                found = connection.getresponse()
                headers = {name: value for name, value in found.getheaders() if name != "Transfer-Encoding"}
                return Answer(found.status, headers, b"").with_body(found.read())

        request = Request(
            self.command, self.path, dict(self.headers), time.monotonic(), forward, proxy.released
        )
        proxy.requests.append(request)
        try:
            fault = proxy.once.popleft()
        except IndexError:
            fault = proxy.always
        with suppress(OSError):  # the client may have given up
            if (answer := fault(request)) is not None:
                self.send_response_only(answer.status)
                for name, value in {**answer.headers, "Connection": "close"}.items():
                    self.send_header(name, value)
                self.end_headers()
                read = io.BytesIO(answer.body).read
                for count in self._paced(len(answer.body)):
                    self.wfile.write(read(count))

    def _paced(self, size: int) -> Iterator[int]:
        while size:
            count = min(size, _PIECE_BYTES) if self.server.pause_s else size
            yield count
            size -= count
            self.server.released.wait(self.server.pause_s)

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _serve

    def log_message(self, format: str, *args: Any) -> None:
        pass
