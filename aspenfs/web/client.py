"""Reads the response to an HTTP request that the daemon has sent, for webhooks and for auth methods."""

from typing import Final

import h11
import trio

_INTERIM_MAX: Final = 8  # responses with a status 1xx


async def next_event(stream: trio.abc.ReceiveStream, peer: h11.Connection) -> object:
    while (event := peer.next_event()) is h11.NEED_DATA:
        peer.receive_data(bytes(await stream.receive_some()))
    return event


async def final_response(stream: trio.abc.ReceiveStream, peer: h11.Connection) -> h11.Response:
    """Returns the status and headers. Raises h11.RemoteProtocolError or trio.BrokenResourceError."""
    for _ in range(_INTERIM_MAX):
        if isinstance(response := await next_event(stream, peer), h11.Response):
            return response
    raise h11.RemoteProtocolError("no final answer")
