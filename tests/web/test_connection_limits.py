"""An HTTP address at its bounds: a transfer is never cut, and a new client waits.

The server's clock stands still unless a test moves it, so nothing here depends on speed.
"""

import resource
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from trio.testing import MockClock, wait_all_tasks_blocked

from aspenfs.host import descriptors
from aspenfs.limits import HTTP_CONNECTIONS_MAX, HTTP_REST_S, HTTP_SILENT_S
from aspenfs.web.server import HttpServer
from tests.support.waiting import DEADLINE_S


async def sized(request: Request) -> Response:
    await request.body()
    return Response(bytes(int(request.query_params.get("size", 0))))


def head(size: int = 0, body: int = 0) -> bytes:
    return b"POST /?size=%d HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (size, body)


async def answer(stream: trio.SocketStream) -> bytes:
    """The head of the next answer, which must be 200."""
    got = b""
    while not got.endswith(b"\r\n\r\n"):
        got += (byte := await stream.receive_some(1))
        assert byte, "it was closed"
    assert got.startswith(b"HTTP/1.1 200")
    return got


async def body(stream: trio.SocketStream, size: int) -> None:
    while size:
        size -= len(part := await stream.receive_some(size))
        assert part, "it was cut"


class Scene:
    def __init__(self, front: HttpServer, port: int, clock: MockClock, stack: AsyncExitStack) -> None:
        self.front, self._port, self._clock, self._stack = front, port, clock, stack

    async def connect(self, sent: bytes = b"") -> trio.SocketStream:
        near = trio.socket.socket()
        near.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)  # an unread answer stays at the server
        stream = await self._stack.enter_async_context(trio.SocketStream(near))
        await near.connect(("127.0.0.1", self._port))
        await stream.send_all(sent)
        return stream

    async def served(self) -> trio.SocketStream:
        stream = await self.connect(head())
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
        return stream

    async def elapse(self, seconds: float) -> None:
        await wait_all_tasks_blocked(0.02)
        self._clock.jump(seconds)
        await wait_all_tasks_blocked(0.02)

    def figure(self, name: str) -> int:
        return self.front.figures()[f'http_{name}{{address="tcp"}}']


def at_bound(limit: int, test: Callable[[Scene], Awaitable[None]]) -> None:
    async def main() -> None:
        front = HttpServer(routes=lambda: [Route("/", sized, methods=["POST"])], connections_max=limit)
        await front._load()
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            await test(Scene(front, await nursery.start(front.serve_tcp, "127.0.0.1:0"), clock, stack))
            nursery.cancel_scope.cancel()

    trio.run(main, clock=(clock := MockClock()))


@pytest.mark.parametrize("size", [12_000, 300_000], ids=["in the kernel", "in the daemon"])
def test_the_idle_connection_gives_way_and_older_transfers_go_on(size: int) -> None:
    async def test(scene: Scene) -> None:
        upload, download = await scene.connect(head(body=2) + b"a"), await scene.connect(head(size))
        await answer(download)
        await scene.elapse(HTTP_SILENT_S)
        assert scene.figure("requests") == (1 if size == 12_000 else 2)
        older = await scene.served()
        await scene.elapse(HTTP_REST_S)
        newer = await scene.served()
        await scene.elapse(HTTP_REST_S)
        await scene.served()
        assert await older.receive_some() == b""
        await upload.send_all(b"b")
        await answer(upload)
        await body(download, size)
        for kept in newer, download:
            await kept.send_all(head())
            await answer(kept)
        assert (scene.figure("evictions_total"), scene.figure("waits_total")) == (1, 0)
        assert scene.front.warnings() == []

    at_bound(4, test)


def test_a_new_client_waits_for_a_transfer_whose_answer_then_ends_its_connection() -> None:
    async def test(scene: Scene) -> None:
        upload, new = await scene.connect(head(body=2) + b"a"), await scene.connect(head())
        await scene.elapse(2 * HTTP_SILENT_S)
        assert [scene.figure(name) for name in ("connections", "requests", "waits_total")] == [1, 1, 1]
        assert "have had to wait" in scene.front.warnings()[0][0]
        await upload.send_all(b"b")
        assert b"connection: close" in (await answer(upload)).lower()
        await upload.aclose()
        assert b"connection: close" not in (await answer(new)).lower()
        await scene.elapse(3600)
        assert (scene.front.warnings(), scene.figure("requests")) == ([], 0)

    at_bound(1, test)


def test_every_client_of_a_burst_gets_its_answer() -> None:
    async def test(scene: Scene) -> None:
        async def ask() -> None:
            await (await scene.served()).aclose()

        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(ask)
        assert (scene.figure("evictions_total"), bool(scene.figure("waits_total"))) == (0, True)

    at_bound(3, test)


@pytest.mark.parametrize(("is_used", "sent"), [(False, b""), (False, b"POST /"), (True, b"POST /")])
def test_a_connection_without_a_whole_request_gives_way_after_a_while(is_used: bool, sent: bytes) -> None:
    async def test(scene: Scene) -> None:
        silent = await (scene.served() if is_used else scene.connect())
        await scene.elapse(0)
        await silent.send_all(sent)
        new = await scene.connect(head())
        await scene.elapse(HTTP_SILENT_S - 1)
        assert scene.figure("evictions_total") == 0
        await scene.elapse(1)
        await answer(new)
        assert await silent.receive_some() == b""

    at_bound(1, test)


def test_requests_beyond_their_bound_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(scene: Scene) -> None:
        leaving = await scene.connect(head(body=1))
        await scene.elapse(0)
        waiting = await scene.connect(head())
        await scene.elapse(0)
        assert [scene.figure(name) for name in ("connections", "requests", "waits_total")] == [2, 1, 1]
        await leaving.send_all(b"a" + head() * 3)
        for stream in waiting, *[leaving] * 4:
            await answer(stream)
        await scene.elapse(0)
        assert scene.figure("requests") == 0

    monkeypatch.setattr("aspenfs.web.connection_limits.HTTP_REQUESTS_MAX", 1)
    at_bound(5, test)


def test_a_thousand_idle_connections_are_kept_and_no_task_runs_for_them() -> None:
    class Steps(trio.abc.Instrument):
        count = 0

        def before_task_step(self, task: Any) -> None:
            self.count += task is not main

    async def test(scene: Scene) -> None:
        nonlocal main
        main, kept = trio.lowlevel.current_task(), [await scene.served() for _ in range(1000)]
        await scene.elapse(0)
        trio.lowlevel.add_instrument(steps := Steps())
        await scene.elapse(120)
        assert (steps.count, scene.figure("connections")) == (0, 1000)
        await kept[0].send_all(head())
        await answer(kept[0])

    main = None
    descriptors.raise_limit()
    at_bound(HTTP_CONNECTIONS_MAX, test)


@pytest.mark.parametrize(("hard", "expected"), [(1024, "1024 256"), (4096, "4096 1280")])
def test_the_soft_limit_is_raised_and_a_low_hard_one_lowers_the_bound(hard: int, expected: str) -> None:
    script = (
        "from resource import *; from aspenfs.host.descriptors import *\n"
        f"setrlimit({resource.RLIMIT_NOFILE}, (1024, {hard})); raise_limit()\n"
        f"print(getrlimit(RLIMIT_NOFILE)[0], connections_max({HTTP_CONNECTIONS_MAX}))"
    )
    assert (
        subprocess.check_output([sys.executable, "-c", script], text=True, timeout=DEADLINE_S).strip()
        == expected
    )
