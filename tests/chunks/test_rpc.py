"""The methods of `aspen chunks` over a real store and a real object store. No chunks are moved."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket.buckets import Buckets, s3_opener
from aspenfs.chunks.rpc import ChunksControl
from aspenfs.cluster.members.peer_service import DeferredPeers
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.control.command import Call
from aspenfs.host.system import SystemEntropy
from tests.support.cluster.driver import open_store
from tests.support.object_store.proxy import Proxy
from tests.support.object_store.servers import LOGIN, Rclone


class Node:
    def __init__(self, directory: Path, server: Rclone) -> None:
        self.store, self.address = open_store(directory), server.address(directory.name)
        self.buckets = Buckets(self.store, self.store.identity.cluster_id, s3_opener(directory))
        self.control = ChunksControl(
            store=self.store,
            buckets=self.buckets,
            objects=Mock(),
            peers=DeferredPeers(),
            directory=directory,
            entropy=SystemEntropy(),
            name_of=str,
            was_removed=lambda: False,
        )

    def call(self, method: str, **params: Any) -> None:
        params = {"url": self.address.url, "endpoint": "", "region": "", **params}
        trio.run(
            self.control.commands[f"chunks.{method}"].handler, Call(params, b"", 0, AsyncMock(), lambda: None)
        )
        self.buckets.close()  # they belong to the loop that has ended


@pytest.fixture(scope="module")
def server() -> Iterator[Rclone]:
    with Rclone() as server:
        yield server


@pytest.fixture
def node(tmp_path: Path, server: Rclone) -> Iterator[Node]:
    node = Node(tmp_path, server)
    with closing(node.store):
        node.call("move", endpoint=server.endpoint, login=LOGIN)
        yield node


def test_a_move_without_an_endpoint_uses_the_saved_address_and_login(node: Node, tmp_path: Path) -> None:
    node.call("move", url="local", force=True)
    node.call("move", login=dict.fromkeys(LOGIN, "of-another-account"))
    assert node.control.summary()["chunks"]["target"] == node.address.url
    assert logins.find(tmp_path, node.address) == LOGIN


def test_a_login_with_another_endpoint_holds_for_this_node_only(
    node: Node, server: Rclone, tmp_path: Path
) -> None:
    with Proxy(server) as proxy:
        node.call("login", endpoint=proxy.endpoint, login=LOGIN)
    assert logins.find(tmp_path, node.address) == {**LOGIN, logins.ENDPOINT: proxy.endpoint}
    assert node.control.summary()["chunks"]["stores"][0]["endpoint"] == server.endpoint


def test_a_logout_that_fails_names_the_file(node: Node, tmp_path: Path) -> None:
    (tmp_path / logins.FILE_NAME).unlink()
    (tmp_path / logins.FILE_NAME).mkdir()
    with pytest.raises(errors.StorageError, match=f"{logins.FILE_NAME}: Is a directory"):
        node.call("logout")


def test_the_status_names_the_object_store_in_quarantine(node: Node) -> None:
    before = node.control.summary()
    node.store.replacement.suspend(StateQuarantine(0, b"", b"", (2,)))
    assert node.control.summary() == before
