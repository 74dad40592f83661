"""Requests on one connection: bodies that routes leave, responses that they cut, and departures."""

import socket
import threading
from unittest.mock import AsyncMock

import pytest
import trio
from starlette.background import BackgroundTask
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from aspenfs.web.connection import HttpConnection, HttpPeer
from aspenfs.web.connection_limits import ConnectionLimiter
from aspenfs.web.worker import Worker
from tests.support.trio_loop import in_trio
from tests.support.waiting import DEADLINE_S, until
from tests.support.web.serving import drain, served


def test_a_route_that_refuses_a_long_body_unread_comes_to_its_end() -> None:
    ended = threading.Event()

    async def end() -> None:
        ended.set()

    async def refuse(request: Request) -> Response:
        for _ in range(200):  # turns of the loop, in which the body arrives
            await trio.lowlevel.checkpoint()
        return Response(status_code=403, background=BackgroundTask(end))

    with served(lambda: [Route("/", refuse, methods=["POST"])]) as server, server.connect() as client:
        client.sendall(
            b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 50
        )
        assert ended.wait(DEADLINE_S)


def post(path, length):
    return b"POST /%b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % (path, length)


async def ignore(request):
    return Response(b"ignored")


async def echo(request):
    return Response(await request.body())


async def cut(request):
    async def answer(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"9")]})

    return answer


def routes():
    return [Route(f"/{route.__name__}", route, methods=["POST"]) for route in (ignore, echo, cut)]


def test_an_unread_body_is_never_taken_for_a_request():
    inner = post(b"echo", 5) + b"inner"
    with served(routes) as server, server.connect() as client:
        client.sendall(post(b"ignore", len(inner)))
        assert client.recv(999).endswith(b"ignored")
        client.sendall(inner + post(b"echo", 4) + b"next")
        assert client.recv(999).endswith(b"next")
        long = inner * 50_000
        client.sendall(post(b"ignore", len(long)) + long)
        assert drain(client).count(b"HTTP/1.1") == 1


@pytest.mark.parametrize(
    "framing",
    [
        b"Content-Length: 2, 2\r\n\r\nab",
        b"Content-Length: 0\r\nTransfer-Encoding: Chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n",
        b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n",
    ],
)
def test_a_body_ends_where_the_parser_ends_it(framing):
    with served(routes) as server:
        answer = server.raw(b"POST /echo HTTP/1.1\r\nHost: a\r\n" + framing + post(b"echo", 4) + b"next")
    assert [part.partition(b"\r\n\r\n")[2] for part in answer.split(b"HTTP/1.1")[1:]] == [b"ab", b"next"]


def test_a_client_that_waits_for_leave_to_send_gets_it():
    with served(routes) as server, server.connect() as client:
        client.sendall(post(b"echo", 2).replace(b"Host", b"Expect: 100-continue\r\nHost"))
        assert client.recv(999).startswith(b"HTTP/1.1 100 ")
        client.sendall(b"ab")
        assert client.recv(999).endswith(b"\r\n\r\nab")


def test_a_response_without_its_end_closes_the_connection():
    with served(routes) as server:
        answer = server.raw(post(b"cut", 0) + post(b"echo", 0), ends=False)
    assert (answer.count(b"HTTP/1.1 200"), answer.count(b"content-length: 9")) == (1, 1)


@pytest.mark.parametrize(
    "sent",
    [
        post(b"echo", 0) * 500,
        b"POST /echo HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
        + b"1\r\nx\r\n" * 8000
        + b"0\r\n\r\n",
    ],
    ids=["requests", "chunks"],
)
@in_trio
async def test_other_tasks_run_while_one_read_is_worked_off(sent):
    near, far = trio.socket.socketpair()
    connections, turns = ConnectionLimiter("unix", 1), 0
    async with trio.SocketStream(near) as client, trio.open_nursery() as nursery:
        await client.send_all(sent)
        await client.send_eof()
        accepted = HttpConnection(trio.SocketStream(far), HttpPeer())
        accepted.write = AsyncMock()
        nursery.start_soon(Worker(routes()).serve, accepted, connections)
        while far.fileno() >= 0:
            turns += 1
            await trio.lowlevel.checkpoint()
    assert turns > 400


def test_a_route_that_waits_for_the_departure_is_not_woken_by_the_next_request():
    waits, found = threading.Semaphore(0), []

    async def wait(request):
        await request.body()
        waits.release()
        with trio.move_on_after(float(request.query_params["s"])):
            found.append((await request.receive())["type"])
        return Response(b"waited")

    with served(lambda: [Route("/", wait, methods=["POST"])]) as server, server.connect() as client:
        client.sendall(post(b"?s=0.2", 0))
        assert waits.acquire(timeout=DEADLINE_S)
        client.sendall(post(b"?s=inf", 0))
        assert waits.acquire(timeout=DEADLINE_S)
        assert found == []
        client.shutdown(socket.SHUT_WR)
        assert (drain(client).count(b"waited"), found) == (2, ["http.disconnect"])


def test_a_response_whose_write_was_cancelled_closes_the_connection():
    has_begun, has_given_up = threading.Event(), threading.Event()

    async def give_up(request):
        async def answer(scope, receive, send):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(Response(bytes(20 << 20)), scope, receive, send)
                await until(has_begun.is_set)
                nursery.cancel_scope.cancel()
            has_given_up.set()

        return answer

    with (
        served(lambda: [Route("/", give_up, methods=["POST"]), *routes()]) as server,
        server.connect() as client,
    ):
        client.sendall(post(b"", 0) + post(b"echo", 0))
        assert client.recv(1, socket.MSG_PEEK)
        has_begun.set()
        assert has_given_up.wait(DEADLINE_S)
        assert drain(client).count(b"HTTP/1.1") == 1
