"""Which ports a node opens, and which certificates it lets in."""

import socket
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.runtime.peers.addresses import Address
from aspenfs.runtime.peers.server import open_listeners
from tests.runtime.peers.nodes import in_trio, make_nodes


@in_trio
async def test_no_port_stays_open_when_one_is_taken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(errors.Busy, match="another port"):
        await open_listeners([Address("127.0.0.1", 0), Address(*taken.getsockname())])


@in_trio
async def test_a_certificate_without_a_node_or_with_this_node_is_refused(tmp_path: Path) -> None:
    [node] = make_nodes(tmp_path, 1)
    for name, cause in ((None, "not a node's"), (node.credentials.name, "calls itself")):
        with pytest.raises(errors.PeerRefused, match=cause):
            node.network.check_server(node.id, name)
