"""Writes to a client whose socket is full or closed."""

import os

import pytest
import trio
import trio.testing

from aspenfs.web.connection import HttpConnection, HttpPeer
from tests.support.secrets.engines import run


def test_writes_to_a_full_socket_wait_and_keep_their_order() -> None:
    async def main() -> None:
        ours, theirs = trio.socket.socketpair()
        with ours, theirs:
            client, received = HttpConnection(trio.SocketStream(ours), HttpPeer()), b""
            assert os.write(ours.fileno(), bytes(1 << 24)) < 1 << 24
            async with trio.open_nursery() as nursery:
                for data in (b"first", b"second"):
                    nursery.start_soon(client.write, data)
                    await trio.testing.wait_all_tasks_blocked()
                while len(received) < len(b"firstsecond"):
                    received += (await theirs.recv(1 << 20)).lstrip(b"\0")
            assert received == b"firstsecond"

    run(main)


def test_a_write_to_a_client_that_was_dropped_is_a_broken_connection() -> None:
    async def main() -> None:
        ours, theirs = trio.socket.socketpair()
        with ours, theirs:
            client = HttpConnection(trio.SocketStream(ours), HttpPeer())
            client.abort()
            with pytest.raises(trio.BrokenResourceError):
                await client.write(b"x")

    run(main)
