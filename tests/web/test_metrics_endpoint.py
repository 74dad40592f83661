"""The metrics address: what a scraper gets, and what others get."""

import errno
import http.client
import select
import socket
from collections.abc import Callable
from functools import partial

import pytest
import trio

from aspenfs.errors import Busy
from aspenfs.limits import METRICS_CONNECTIONS_MAX
from aspenfs.web import metrics_endpoint

TEXT = "# TYPE aspen_revision counter\naspen_revision 42\n"


def with_server(ask: Callable[[int], None], figures=dict) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            port = await nursery.start(
                partial(metrics_endpoint.serve, "127.0.0.1:0", lambda: TEXT, None, figures)
            )
            with trio.fail_after(60):
                await trio.to_thread.run_sync(ask, port)
            nursery.cancel_scope.cancel()

    trio.run(main)


def raw(port: int, request: bytes) -> bytes:
    with socket.create_connection(("127.0.0.1", port), timeout=20) as connection:
        answer = b""
        try:
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
            while part := connection.recv(4096):
                answer += part
        except OSError as error:  # it closed with some of the request unread, maybe while that was being sent
            if error.errno not in (errno.ECONNRESET, errno.EPIPE, errno.ENOTCONN):
                raise
        return answer


def test_a_scraper_gets_the_text_again_and_again_on_one_connection() -> None:
    def ask(port: int) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        for _ in range(3):
            connection.request("GET", "/metrics")
            answer = connection.getresponse()
            assert answer.status == 200
            assert answer.headers["content-type"] == metrics_endpoint.CONTENT_TYPE.decode()
            assert answer.read().decode() == TEXT
            connection.close()
        connection.request("HEAD", "/metrics")
        assert connection.getresponse().read() == b""
        connection.close()

    with_server(ask)


def test_other_paths_methods_and_noise_are_refused_and_the_server_goes_on() -> None:
    def ask(port: int) -> None:
        assert raw(port, b"GET /etc/passwd HTTP/1.1\r\nHost: x\r\n\r\n").startswith(b"HTTP/1.1 404")
        assert raw(port, b"POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n").startswith(
            b"HTTP/1.1 405"
        )
        assert raw(port, b"\x16\x03\x01 hello\r\n\r\n").startswith(b"HTTP/1.1 400")
        assert TEXT.encode() not in raw(port, b"GET /metrics HTTP/1.1\r\nX: " + b"a" * 100_000 + b"\r\n\r\n")
        assert raw(port, b"") == b""
        assert TEXT.encode() in raw(port, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")

    with_server(ask)


def test_silent_connections_do_not_pile_up_beyond_their_bound(monkeypatch) -> None:
    monkeypatch.setattr("aspenfs.web.connection.HTTP_SILENT_S", 0.2)

    def ask(port: int) -> None:
        silent = [socket.create_connection(("127.0.0.1", port)) for _ in range(2 * METRICS_CONNECTIONS_MAX)]
        assert TEXT.encode() in raw(port, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        closed, _, _ = select.select(silent, [], [], 0)
        assert len(closed) > METRICS_CONNECTIONS_MAX
        for connection in silent:
            connection.close()

    with_server(ask)


@pytest.mark.parametrize("where", ["127.0.0.1:9420", "[::1]:9420", "*:9420", "192.0.2.1:9420"])
def test_the_operator_chooses_the_address(where: str) -> None:
    assert metrics_endpoint.check(where) == where


def test_each_probe_fails_only_for_its_own_causes() -> None:
    figures: dict[str, int] = {}

    def ask(port: int) -> None:
        for changes, expected in (
            ({}, [200, 200, 200, 200]),
            ({"problems": 1}, [200, 200, 200, 503]),
            ({"secrets_sealed": 1}, [200, 503, 200, 200]),
            ({"has_leader": 0}, [200, 503, 503, 200]),
            ({"quarantine": 1}, [200, 503, 503, 200]),
        ):
            figures.clear()
            figures.update({"has_leader": 1} | changes)
            paths = b"livez", b"readyz", b"readyz?exclude=unsealed", b"health"
            answers = [raw(port, b"GET /%s HTTP/1.1\r\nHost: x\r\n\r\n" % path) for path in paths]
            assert [int(answer.split()[1]) for answer in answers] == expected

    with_server(ask, lambda: figures)


def test_a_port_in_use_is_named() -> None:
    async def main(port: int) -> None:
        with pytest.raises(Busy, match=f"127.0.0.1:{port}"):
            await metrics_endpoint.serve(f"127.0.0.1:{port}", lambda: TEXT)

    with socket.create_server(("127.0.0.1", 0)) as taken:
        trio.run(main, taken.getsockname()[1])
