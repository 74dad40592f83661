"""Frames that bypass the writing task stay in order when the socket is full."""

import socket
from pathlib import Path

import trio
import trio.testing

from aspenfs.cluster.peers.channel import PeerChannel
from tests.cluster.peers.tls_pair import frame, pair
from tests.support.cluster.nodes import make_authority, make_credentials


def test_no_frame_overtakes_one_that_filled_the_socket_before_the_writer_started(tmp_path: Path) -> None:
    sent = [bytes([number]) * 16_000 for number in range(4)]

    class Early(PeerChannel):
        async def _read(self) -> None:
            for data in sent[:-1]:
                self.push_now(frame(data))
            await trio.testing.wait_all_tasks_blocked()
            assert self.stream.flushing
            self.stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
            self.push_now(frame(sent[-1]))
            pushed.set()
            await trio.sleep_forever()

    async def main() -> None:
        shown, received = make_credentials(tmp_path, make_authority(), 1), list[bytes]()
        async with pair(shown) as (client, server), trio.open_nursery() as nursery:
            client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
            nursery.start_soon(Early(client).run)
            await pushed.wait()
            while len(received) < len(sent):
                received += map(bytes, await server.receive(1 << 20))
            nursery.cancel_scope.cancel()
        assert received == sent

    pushed = trio.Event()
    trio.run(main, clock=trio.testing.MockClock())
