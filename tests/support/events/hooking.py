"""What tests of hooks share: a free port, and a receiver of webhooks on loopback."""

import datetime
import queue
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from aspenfs.cluster.peers import ca


class Received(NamedTuple):
    path: str
    headers: dict[str, str]
    body: bytes
    time_s: float


class Receiver(HTTPServer):
    """Gives `answers` one after the other, then 204, each with `body`."""

    def __init__(self, directory: Path, has_tls: bool) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.answers: list[tuple[int, dict[str, str]]] = []
        self.body = b""
        self.received: queue.Queue[Received] = queue.Queue()
        self.certificate = directory / "receiver.pem"
        pem, now, day = ca.new_key(), datetime.datetime.now(datetime.UTC), datetime.timedelta(1)
        key, name = ca.load_key(pem), x509.Name.from_rfc4514_string("CN=receiver")
        builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        builder = builder.add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(IPv4Address("127.0.0.1"))]), False
        )
        self.certificate.touch(0o600)
        self.certificate.write_bytes(ca.bundle_pem([builder.sign(key, hashes.SHA256())]) + pem)
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(self.certificate)
        if has_tls:
            self.socket = self.context.wrap_socket(self.socket, server_side=True)


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        status, headers = self.server.answers.pop(0) if self.server.answers else (204, {})
        self.server.received.put(Received(self.path, dict(self.headers), body, time.monotonic()))
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.server.body:
            self.wfile.write(self.server.body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def receiving(directory: Path, *, has_tls: bool = True) -> Iterator[Receiver]:
    with Receiver(directory, has_tls) as receiver:
        thread = threading.Thread(target=receiver.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield receiver
        finally:
            receiver.shutdown()
            thread.join()
