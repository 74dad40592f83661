"""The sending half of a control connection."""

import os
from contextlib import suppress

import trio

from aspenfs.control.outbox import ControlOutbox


def test_a_frame_for_a_full_socket_arrives_whole() -> None:
    async def main() -> None:
        ours, theirs = trio.socket.socketpair()
        filled, received = 0, b""
        with ours, theirs:
            with suppress(BlockingIOError):
                while True:
                    filled += os.write(ours.fileno(), b"\0")
            outbox = ControlOutbox(trio.SocketStream(ours))
            outbox.write(b"frame")
            assert outbox.is_busy
            async with trio.open_nursery() as nursery:
                nursery.start_soon(outbox.run)
                while not received.endswith(b"e"):
                    received += await theirs.recv(4096)
                nursery.cancel_scope.cancel()
        assert received == bytes(filled) + b"frame"

    trio.run(main)
