"""A share that one node gets opens the others."""

import base64
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.seal.cluster_unseal import KIND, ClusterUnseal
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

Handler = Callable[[Any, Any], Awaitable[Any]]


class Wire:
    """`PeerRequests` of one node; all nodes share `handlers`."""

    def __init__(self, number: int, handlers: dict[int, Handler]) -> None:
        self.number, self._handlers = number, handlers

    def handle(self, kind: str, handler: Handler) -> None:
        if kind == KIND:
            self._handlers[self.number] = handler

    def connected(self) -> set[int]:
        return self._handlers.keys() - {self.number}

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        if to not in self._handlers:
            raise errors.PeerUnreachable("no route to host")
        return await self._handlers[to](self.number, body)


async def three() -> tuple[list[Secrets], dict[int, Handler]]:
    """Nodes 1 to 3 of one store, and node 4, which does not answer. The first one has made the keys."""
    first, handlers = Secrets(), dict[int, Handler]()
    nodes = [first, Secrets(first.store), Secrets(first.store)]
    for number, node in enumerate(nodes, 1):
        others = {other: f"n{other}" for other in range(1, 5) if other != number}
        node.core.members = ClusterUnseal(node.core.seal, Wire(number, handlers), partial(dict, others))
    await first.init(3, 2)
    return nodes, handlers


def test_shares_typed_on_one_node_open_all_that_answer() -> None:
    async def main() -> None:
        nodes, _ = await three()
        waiting = await nodes[1]("update", "sys/unseal", {"key": nodes[0].shares[0], "cluster": True})
        assert waiting.data is not None
        assert waiting.data["members"]["n3"] == {"sealed": True, "progress": 1, "cause": ""}
        done = await nodes[1]("update", "sys/unseal", {"key": nodes[0].shares[1], "cluster": True})
        assert done.data is not None
        assert {name: member["sealed"] for name, member in done.data["members"].items()} == {
            "n1": False,
            "n3": False,
            "n4": True,
        }
        assert "no route" in done.data["members"]["n4"]["cause"]
        assert all(node.core.seal.is_open for node in nodes)

    run(main)


def test_without_being_asked_to_a_node_sends_no_share_on() -> None:
    async def main() -> None:
        nodes, _ = await three()
        for share in nodes[0].shares[:2]:
            await nodes[1]("update", "sys/unseal", {"key": share})
        assert [node.core.seal.is_open for node in nodes] == [True, True, False]
        assert nodes[2].core.seal.keys.progress == 0

    run(main)


@pytest.mark.parametrize("body", [None, [], {}, {"key": "text"}, {"key": None}, b"x"])
def test_what_is_no_share_is_refused(body: Any) -> None:
    async def main() -> None:
        nodes, handlers = await three()
        with pytest.raises(errors.InvalidArgument):
            await handlers[2](1, body)
        assert nodes[1].core.seal.keys.progress == 0

    run(main)


def test_wrong_shares_are_reported_by_the_node_that_they_do_not_open() -> None:
    async def main() -> None:
        nodes, _ = await three()
        wrong = base64.b64encode(b"x" * 33).decode()
        members = nodes[0].core.members
        assert members is not None
        await members.unseal(base64.b64decode(wrong))
        found = await members.unseal(base64.b64decode(nodes[0].shares[0]))
        assert "do not unseal" in found["n2"]["cause"]
        assert [name for name in found if found[name].get("refused")] == ["n2", "n3"]
        assert not nodes[1].core.seal.is_open

    run(main)
