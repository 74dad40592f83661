"""TlsStream between two ends in one loop: frames of any size, in any pieces, up to the last one."""

import random
import socket
from pathlib import Path

import pytest
import trio
import trio.testing

from aspenfs.cluster.peers.credentials import NodeCredentials
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.errors import ProtocolError
from aspenfs.limits import PEER_FRAME_BYTES_MAX
from tests.cluster.peers.tls_pair import frame, pair
from tests.support.cluster.nodes import in_trio_without_leaks, make_authority, make_credentials


@pytest.fixture
def shown(tmp_path: Path) -> NodeCredentials:
    return make_credentials(tmp_path, make_authority(), 1)


SIZES = [1, 2, 3, 100, 65_530, 65_531, 65_532, 65_533, 70_000, 5, 16_384, 1 << 20, 7, PEER_FRAME_BYTES_MAX, 1]


@in_trio_without_leaks
async def test_frames_of_all_sizes_arrive_whole_and_in_order(shown: NodeCredentials) -> None:
    sent = [random.Random(size).randbytes(size) for size in SIZES * 2]
    received: list[bytes] = []

    async def receive(server: TlsStream) -> None:
        while len(received) < len(sent):
            received.extend(bytes(each) for each in await server.receive(PEER_FRAME_BYTES_MAX))

    async with pair(shown) as (client, server), trio.open_nursery() as nursery:
        nursery.start_soon(receive, server)
        await client.send([frame(data) for data in sent])
    assert received == sent


@in_trio_without_leaks
async def test_pieces_of_any_size_make_the_same_frames(shown: NodeCredentials) -> None:
    chance = random.Random(7)
    sent = [chance.randbytes(chance.choice([1, 30, 5000, 65_000, 90_000])) for _ in range(40)]
    data = b"".join(map(frame, sent))
    received: list[bytes] = []

    async def receive(server: TlsStream) -> None:
        while len(received) < len(sent):
            received.extend(bytes(each) for each in await server.receive(PEER_FRAME_BYTES_MAX))

    async with pair(shown) as (client, server), trio.open_nursery() as nursery:
        nursery.start_soon(receive, server)
        offset = 0
        while offset < len(data):
            size = chance.choice([1, 2, 3, 7, 500, 20_000, 80_000])
            await client.send([data[offset : offset + size]])
            offset += size
            if chance.random() < 0.3:
                await trio.testing.wait_all_tasks_blocked()
    assert received == sent


@in_trio_without_leaks
async def test_what_a_full_socket_does_not_take_at_once_goes_with_the_next(shown: NodeCredentials) -> None:
    async with pair(shown) as (client, server):
        sent = [b"%06d" % number * 2_000 for number in range(1_000)]
        all_at_once = [client.send_now(frame(data)) for data in sent[:-1]]
        assert all_at_once[0]
        assert not all_at_once[-1]
        received: list[bytes] = []

        async def receive() -> None:
            while len(received) < len(sent):
                received.extend(bytes(each) for each in await server.receive(PEER_FRAME_BYTES_MAX))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await client.send([])
            assert not client.flushing
            assert client.send_now(frame(sent[-1]))
        assert received == sent


@in_trio_without_leaks
async def test_what_was_sent_before_the_end_is_received_before_the_end(shown: NodeCredentials) -> None:
    async with pair(shown) as (client, server):
        await client.send([frame(b"last words")])
        client.close()
        assert [bytes(each) for each in await server.receive(100)] == [b"last words"]
        with pytest.raises(Broken, match="closed the connection"):
            await server.receive(100)


@in_trio_without_leaks
async def test_an_end_in_the_middle_of_a_frame_is_no_frame(shown: NodeCredentials) -> None:
    for size in (2, 10, 100_000):
        async with pair(shown) as (client, server):
            await client.send([frame(bytes(200_000))[:size]])
            client.close()
            with pytest.raises(Broken):
                await server.receive(PEER_FRAME_BYTES_MAX)


@in_trio_without_leaks
async def test_a_connection_that_is_cut_without_a_word_is_broken(shown: NodeCredentials) -> None:
    async with pair(shown) as (client, server):
        client.socket.shutdown(socket.SHUT_RDWR)
        with pytest.raises(Broken):
            await server.receive(100)
        with pytest.raises(Broken):
            await client.receive(100)
        with pytest.raises(Broken):
            await client.send([b"x"])


@in_trio_without_leaks
async def test_frames_before_a_bad_length_are_received_first(shown: NodeCredentials) -> None:
    async with pair(shown) as (client, server):
        await client.send([frame(b"good") + frame(bytes(101))])
        assert [bytes(each) for each in await server.receive(100)] == [b"good"]
        with pytest.raises(ProtocolError, match="invalid frame size: 101 bytes"):
            await server.receive(100)


@in_trio_without_leaks
async def test_closing_wakes_who_waits(shown: NodeCredentials) -> None:
    async with pair(shown) as (client, _), trio.open_nursery() as nursery:

        async def receive() -> None:
            with pytest.raises(Broken, match="closed"):
                await client.receive(100)

        nursery.start_soon(receive)
        await trio.testing.wait_all_tasks_blocked()
        client.close()


@in_trio_without_leaks
async def test_both_directions_carry_much_at_once(shown: NodeCredentials) -> None:
    data = frame(bytes(1 << 20))

    async def exchange(stream: TlsStream) -> None:
        async def receive() -> None:
            for _ in range(20):
                assert len((await stream.receive(PEER_FRAME_BYTES_MAX))[0]) == 1 << 20

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            for _ in range(20):
                await stream.send([data])

    async with pair(shown) as (client, server), trio.open_nursery() as nursery:
        nursery.start_soon(exchange, client)
        nursery.start_soon(exchange, server)


@in_trio_without_leaks
async def test_a_closed_stream_neither_sends_nor_receives(shown: NodeCredentials) -> None:
    async with pair(shown) as (client, _):
        client.close()
        with pytest.raises(Broken):
            await client.send([frame(b"late")])
        with pytest.raises(Broken, match="closed"):
            await client.receive(100)


@in_trio_without_leaks
async def test_a_wakeup_without_data_is_no_end(
    shown: NodeCredentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with pair(shown) as (client, server):
        arrivals = [b"", frame(b"data")]
        monkeypatch.setattr(trio.lowlevel, "wait_readable", lambda _: client.send([arrivals.pop(0)]))
        assert list(map(bytes, await server.receive(100))) == [b"data"]
