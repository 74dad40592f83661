"""The HTTP addresses: who is let in, and what slow, huge and hostile clients can do to others."""

import os
import select
import socket
import subprocess
import sys
import threading

import pytest
import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Route

from aspenfs.errors import Busy
from aspenfs.limits import HTTP_HEADER_BYTES_MAX
from aspenfs.web.server import HttpServer
from aspenfs.web.worker import client_of
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.serving import Served, drain, served

GET = b"GET /peer HTTP/1.1\r\nHost: x\r\n\r\n"
LARGE = 50 << 20


async def peer(request: Request) -> Response:
    return JSONResponse(client_of(request.scope).peer[:4])


async def large(request: Request) -> Response:
    return Response(bytes(LARGE))


async def length(request: Request) -> Response:
    return JSONResponse(len(await request.body()))


async def fails(request: Request) -> Response:
    raise KeyError("a bug")


def routes() -> list[BaseRoute]:
    return [
        Route("/peer", peer),
        Route("/large", large),
        Route("/length", length, methods=["POST"]),
        Route("/fails", fails),
    ]


def answers(server: Served) -> bool:
    return server.ask("GET", "/peer") == (200, ["127.0.0.1", None, None, None])


def has_closed(server: Served, connection: socket.socket) -> bool:
    """Whether the server has closed its end. The client would learn it only by reading all that was sent."""
    ends = f"sport = :{server.port} and dport = :{connection.getsockname()[1]}"
    return not subprocess.check_output(["ss", "-Htn", "state", "established", ends])


def test_the_kernel_says_who_is_at_the_unix_socket() -> None:
    with served(routes) as server:
        with server.connect(local=True) as connection:
            connection.sendall(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
            body = drain(connection).partition(b"\r\n\r\n")[2]
        assert body == f'["",{os.getuid()},{os.getgid()},{os.getpid()}]'.encode()
        assert answers(server)


def test_the_unix_socket_is_for_its_owner_alone() -> None:
    with served(routes) as server:
        assert server.path.stat().st_mode & 0o777 == 0o600
        assert server.path.stat().st_uid == os.geteuid()
    assert not server.path.exists()


@pytest.mark.needs("root")
def test_another_user_who_gets_at_the_unix_socket_is_not_answered() -> None:
    assert os.geteuid() == 0, "run the tests as root"
    ask = (
        "import os, socket, sys; os.setgid(65534); os.setuid(65534)\n"
        "s = socket.socket(socket.AF_UNIX); s.settimeout(20); s.connect(sys.argv[1])\n"
        "s.sendall(b'GET /peer HTTP/1.1\\r\\nHost: x\\r\\n\\r\\n'); print(s.recv(99))"
    )
    with served(routes) as server:
        server.path.parent.chmod(0o755)
        server.path.chmod(0o666)
        done = subprocess.run(
            [sys.executable, "-c", ask, str(server.path)], capture_output=True, timeout=30, check=False
        )
        assert b"200" not in done.stdout
        assert done.stdout == b"b''\n" or b"reset" in done.stderr.lower() or b"Broken pipe" in done.stderr


def test_one_connection_is_good_for_many_requests_also_sent_at_once() -> None:
    with served(routes) as server, server.connect() as connection:
        connection.sendall(GET * 5)
        connection.shutdown(socket.SHUT_WR)
        assert drain(connection).count(b"HTTP/1.1 200") == 5


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"\x16\x03\x01 hello\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\n\r\n", b"400"),  # no host
        (b"GET /nothing HTTP/1.1\r\nHost: x\r\n\r\n", b"404"),
        (b"DELETE /peer HTTP/1.1\r\nHost: x\r\n\r\n", b"405"),
        (b"GET /peer HTTP/1.1\r\nHost: x\r\nX: " + b"a" * 8 * HTTP_HEADER_BYTES_MAX + b"\r\n\r\n", b"431"),
        (b"GET /peer HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n", b"400"),
        (b"POST /length HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", b"400"),
    ],
)
def test_what_is_no_good_request_gets_a_status_that_says_so(request_: bytes, status: bytes) -> None:
    with served(routes) as server:
        assert server.raw(request_).startswith(b"HTTP/1.1 " + status)
        assert answers(server)


def test_http_2_is_not_spoken_and_who_offers_it_is_answered() -> None:
    upgrade = b"\r\nConnection: upgrade, http2-settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n\r\n"
    with served(routes) as server:
        assert server.raw(GET.replace(b"\r\n\r\n", upgrade)).startswith(b"HTTP/1.1 200")
        assert server.raw(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(9)).startswith(b"HTTP/1.1 4")


def test_a_port_in_use_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(Busy, match=f"127.0.0.1:{port}"):
            trio.run(HttpServer(routes=routes).serve_tcp, f"127.0.0.1:{port}")


def test_a_web_socket_is_refused() -> None:
    upgrade = (
        b"GET /peer HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    with served(routes) as server:
        assert server.raw(upgrade).startswith(b"HTTP/1.1 403")


def test_a_bug_in_a_route_is_logged_and_costs_one_answer(caplog: pytest.LogCaptureFixture) -> None:
    with served(routes) as server:
        assert server.raw(GET.replace(b"peer", b"fails")).startswith(b"HTTP/1.1 500")
        assert answers(server)
    assert [record.name for record in caplog.records] == ["aspenfs.web.worker"]


def test_a_client_that_says_nothing_is_closed_in_time() -> None:
    with served(routes, rate=100) as server:
        assert server.raw(b"GET /peer HTTP/1.1\r\nHost:", ends=False) == b""


def test_a_body_that_stops_on_its_way_is_given_up() -> None:
    with served(routes, rate=100) as server:
        head = b"POST /length HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n1234"
        assert b"200" not in server.raw(head, ends=False)
        server.set_rate(1)
        assert server.ask("POST", "/length", b"1234567890") == (200, 10)


def test_who_does_not_read_keeps_neither_others_waiting_nor_the_server_from_ending() -> None:
    with served(routes, rate=0) as server:  # no timeout can help
        connections = [server.connect() for _ in range(3)]
        for connection in connections:
            connection.sendall(GET.replace(b"peer", b"large"))
            assert connection.recv(12) == b"HTTP/1.1 200"
        assert answers(server)
        server.stop()
        for connection in connections:
            connection.close()
        server.stop = lambda: None  # type: ignore[method-assign]


def test_who_does_not_read_is_given_up_in_time() -> None:
    with served(routes, rate=100) as server, server.connect() as connection:
        connection.sendall(GET.replace(b"peer", b"large"))
        select.select([connection], [], [], DEADLINE_S)  # the deadline runs once the answer has begun
        assert wait_for(lambda: has_closed(server, connection))
        assert len(drain(connection)) < LARGE
        server.set_rate(1)
        assert answers(server)


def test_a_slow_reader_gets_everything() -> None:
    with served(routes) as server, server.connect() as connection:
        connection.sendall(GET.replace(b"peer", b"large"))
        connection.shutdown(socket.SHUT_WR)
        assert len(drain(connection).partition(b"\r\n\r\n")[2]) == LARGE


def test_the_server_takes_neither_signals_nor_the_log_nor_loads_before_it_is_needed() -> None:
    script = """
import logging, signal, sys, trio
from aspenfs.web.server import HttpServer
logging.basicConfig(level="WARNING")
def state():
    loggers = [logging.getLogger(name) for name in ("", "aspenfs.web.worker")]
    return (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT),
            [(logger.handlers, logger.level) for logger in loggers])
async def main():
    async with trio.open_nursery() as nursery:
        port = await nursery.start(HttpServer(routes=list).serve_tcp, "127.0.0.1:0")
        before = state()
        assert not [name for name in sys.modules if name.startswith(("h11", "starlette"))]
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            await stream.send_all(b"GET / HTTP/1.1\\r\\nHost: x\\r\\n\\r\\n")
            assert (await stream.receive_some(99)).startswith(b"HTTP/1.1 404")
        assert "h11" in sys.modules
        assert state() == before
        nursery.cancel_scope.cancel()
trio.run(main)
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


def test_clients_that_come_and_go_leave_nothing_behind() -> None:
    with served(routes) as server:
        assert answers(server)
        before = len(os.listdir("/proc/self/fd"))

        def noise() -> None:
            for _ in range(30):
                with server.connect() as connection:
                    connection.sendall(GET[:20])

        threads = [threading.Thread(target=noise) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert wait_for(lambda: len(os.listdir("/proc/self/fd")) <= before)
