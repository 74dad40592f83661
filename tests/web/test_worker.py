"""hypercorn's protocol on our connections."""

import threading

import trio
from starlette.background import BackgroundTask
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from tests.web.serving import DEADLINE_S, served


def test_a_route_that_refuses_a_long_body_unread_comes_to_its_end() -> None:
    ended = threading.Event()

    async def end() -> None:
        ended.set()

    async def refuse(request: Request) -> Response:
        for _ in range(200):  # turns of the loop, in which the body fills its queue
            await trio.lowlevel.checkpoint()
        return Response(status_code=403, background=BackgroundTask(end))

    with served(lambda: [Route("/", refuse, methods=["POST"])]) as server, server.connect() as client:
        client.sendall(
            b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 50
        )
        assert ended.wait(DEADLINE_S)
