"""An HTTP proxy on loopback, for which every name means this host."""

import base64
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any


class Proxy(BaseHTTPRequestHandler):
    """Makes tunnels to this host for ann, and answers other requests itself."""

    server: Any

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.paths.append(self.path)
        login = base64.b64encode(b"ann:p@ss").decode()
        self.is_known = self.headers["proxy-authorization"] == f"Basic {login}"
        self.send_response(200 if self.is_known else 407)
        self.end_headers()

    def do_CONNECT(self) -> None:
        self.do_POST()
        if self.is_known:
            with socket.create_connection(("127.0.0.1", int(self.path.rpartition(":")[2]))) as far:
                other = {far: self.connection, self.connection: far}
                with suppress(OSError):
                    while data := (one := select.select(list(other), [], [])[0][0]).recv(65536):
                        other[one].sendall(data)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def proxying() -> Iterator[Any]:
    server: Any = HTTPServer(("127.0.0.1", 0), Proxy)
    server.paths, thread = [], threading.Thread(target=server.serve_forever, args=(0.02,))
    with server:
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
