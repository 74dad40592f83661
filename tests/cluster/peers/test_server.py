"""Which ports a node opens, and which certificates it lets in."""

import socket
import struct
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.peers import frames, links
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.cluster.peers.frames import LinkKind, PeerFrameType
from aspenfs.cluster.peers.server import open_listeners
from tests.support.cluster.nodes import (
    Node,
    Row,
    in_trio_without_leaks,
    make_authority,
    make_credentials,
    make_nodes,
    running,
)
from tests.support.waiting import until


@in_trio_without_leaks
async def test_no_port_stays_open_when_one_is_taken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(errors.Busy, match="another port"):
        await open_listeners([PeerAddress("127.0.0.1", 0), PeerAddress(*taken.getsockname())], Path())


@in_trio_without_leaks
async def test_a_certificate_without_a_node_or_with_this_node_is_refused(tmp_path: Path) -> None:
    [node] = make_nodes(tmp_path, 1)
    for name, cause in ((None, "not a node certificate"), (node.credentials.name, "has connected to itself")):
        with pytest.raises(errors.PeerRefused, match=cause):
            node.network.check_server(node.id, name)


async def connect(client: Node, server: Node) -> links.OutgoingChannel:
    """One attempt of a client that does not run, to a server that never connects back."""
    table = {server.id: server.row, client.id: Row(())}
    client.network.set_members(table)
    server.network.set_members(table)
    channel = await links.PeerLink(client.network, server.id, LinkKind.MESSAGES, int)._connect()
    channel.dial_back = lambda: None  # the server asks for it after a second
    return channel


@in_trio_without_leaks
async def test_a_greeting_that_goes_wrong_costs_one_attempt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expected_errors: list[str]
) -> None:
    expected_errors.append("a greeting failed")
    client, server = make_nodes(tmp_path, 2)
    welcomes = [KeyError("a bug"), frames.encode(PeerFrameType.PONG, (0,))]
    monkeypatch.setattr(frames, "encode_welcome", Mock(side_effect=welcomes))
    async with running(server):
        for cause in ("its log has the cause", "answered the greeting with an unexpected frame of type"):
            with pytest.raises(errors.AspenError, match=cause):
                await connect(client, server)
        monkeypatch.undo()
        (await connect(client, server)).stream.close()


@in_trio_without_leaks
async def test_a_listener_that_never_greets_is_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "PEER_HANDSHAKE_S", 0)
    link = links.PeerLink(make_nodes(tmp_path, 1)[0].network, 2, LinkKind.MESSAGES, int)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(errors.PeerUnreachable, match="no greeting"),
    ):
        await link._connect_to(PeerAddress(*silent.getsockname()))


@in_trio_without_leaks
async def test_a_connection_that_is_reset_before_it_is_accepted_is_only_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    [server] = make_nodes(tmp_path, 1)
    [listener] = await open_listeners([PeerAddress("127.0.0.1", 0)], Path())
    async with listener:
        with socket.create_connection(listener.socket.getsockname()) as client:
            accepted = await listener.accept()
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await trio.lowlevel.wait_readable(accepted.socket)
        await server.network._server._accepted(accepted)
    assert "address=? refused" in caplog.text


@in_trio_without_leaks
async def test_the_fifth_connection_of_a_peer_ends_its_oldest(tmp_path: Path) -> None:
    client, server = make_nodes(tmp_path, 2)
    async with running(server) as nursery:
        channels = []
        for _ in range(5):
            channels.append(await connect(client, server))
            nursery.start_soon(channels[-1].run)
        await until(channels[0].over.is_set)
        assert not any(channel.cause for channel in channels[1:])


@in_trio_without_leaks
async def test_a_connection_ends_when_the_ca_of_its_peer_is_dropped(tmp_path: Path) -> None:
    client, server = make_nodes(tmp_path, 2)
    rotated = make_credentials(tmp_path / "rotated", make_authority(), server.id)
    async with running(server) as nursery:
        channel = await connect(client, server)
        nursery.start_soon(channel.run)
        server.network.set_credentials(rotated)
        await until(channel.over.is_set)
        assert "not trusted any more" in channel.cause
