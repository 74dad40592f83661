"""TLS: a certificate from files, and the next one without a restart."""

import os
import socket
import ssl
from pathlib import Path

import pytest
import trio
from starlette.responses import PlainTextResponse
from starlette.routing import BaseRoute, Route

from aspenfs.errors import InvalidArgument
from aspenfs.web.certificate import ReloadingCertificate
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.self_signed import make
from tests.support.web.serving import Served, served


def routes() -> list[BaseRoute]:
    return [Route("/", lambda request: PlainTextResponse(request.url.scheme))]


def ask(server: Served, name: str, certificate: Path) -> bytes:
    """What a client gets that trusts `certificate` alone."""
    context = ssl.create_default_context(cafile=str(certificate))
    with (
        socket.create_connection(("127.0.0.1", server.port), timeout=DEADLINE_S) as plain,
        context.wrap_socket(plain, server_hostname=name) as secured,
    ):
        secured.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        answer = b""
        while part := secured.recv(4096):
            answer += part
        return answer


def test_https_is_spoken_with_the_certificate_of_the_files(tmp_path: Path) -> None:
    make(tmp_path / "a", "a.example")
    certificate = ReloadingCertificate(str(tmp_path / "a.crt"), str(tmp_path / "a.key"))
    with served(routes, certificate) as server:
        assert ask(server, "a.example", tmp_path / "a.crt").endswith(b"https")
        assert b"200" not in server.raw(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")  # in clear
        assert ask(server, "a.example", tmp_path / "a.crt").endswith(b"https")


def test_a_renewed_certificate_is_taken_up_and_a_broken_one_is_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    make(tmp_path / "a", "a.example")
    make(tmp_path / "b", "b.example")
    certificate = ReloadingCertificate(str(tmp_path / "a.crt"), str(tmp_path / "a.key"))
    old = tmp_path / "old.crt"
    old.write_bytes((tmp_path / "a.crt").read_bytes())
    with served(routes, certificate, rate=50) as server:
        (tmp_path / "a.crt").write_text("no certificate")
        assert wait_for(lambda: caplog.records)
        assert "keeping the previous certificate" in caplog.text
        server.set_rate(1)
        assert ask(server, "a.example", old).endswith(b"https")
        os.replace(tmp_path / "b.crt", tmp_path / "a.crt")
        os.replace(tmp_path / "b.key", tmp_path / "a.key")

        def renewed() -> bool:
            try:
                assert ask(server, "b.example", tmp_path / "a.crt").endswith(b"https")
            except ssl.SSLError:
                return False
            return True

        assert wait_for(renewed)


def test_files_that_are_no_good_are_named_with_the_cause(tmp_path: Path) -> None:
    make(tmp_path / "a", "a.example")
    make(tmp_path / "b", "b.example")
    make(tmp_path / "secret", "c.example", b"password")
    a, b = str(tmp_path / "a.crt"), str(tmp_path / "b.key")
    with pytest.raises(InvalidArgument, match=r"a\.crt.*b\.key.*does not belong to this key"):
        ReloadingCertificate(a, b)
    with pytest.raises(InvalidArgument, match=r"missing\.key: No such file"):
        ReloadingCertificate(a, str(tmp_path / "missing.key"))
    with pytest.raises(InvalidArgument, match=r"cannot be read.*not have a password"):
        ReloadingCertificate(str(tmp_path / "secret.crt"), str(tmp_path / "secret.key"))


def test_a_client_that_never_greets_is_closed_in_time(tmp_path: Path) -> None:
    make(tmp_path / "a", "a.example")
    certificate = ReloadingCertificate(str(tmp_path / "a.crt"), str(tmp_path / "a.key"))
    with served(routes, certificate, rate=50) as server, server.connect() as silent:
        assert silent.recv(1) == b""


def test_a_missing_file_is_logged_and_the_former_certificate_stays(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    make(tmp_path / "a", "a.example")
    certificate = ReloadingCertificate(str(tmp_path / "a.crt"), str(tmp_path / "a.key"))
    former = certificate.context
    (tmp_path / "a.key").unlink()

    async def main() -> None:
        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(certificate.follow, 0)
                while "a.key: No such file" not in caplog.text:
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()

    trio.run(main)
    assert certificate.context is former
