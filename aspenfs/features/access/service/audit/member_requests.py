"""Sends the requests about audit trails to any member, including this one."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import trio

from aspenfs import errors
from aspenfs.seams import PeerRequests


class MemberRequests:
    """Registers `handlers` by their kinds, and calls them directly for requests to its own `node`."""

    def __init__(
        self,
        node: int,
        peers: PeerRequests | None,
        handlers: Mapping[str, Callable[[Any, Any], Awaitable[Any]]],
    ) -> None:
        self._node = node
        self._peers = peers
        self._handlers = handlers
        if peers is not None:
            for kind, handler in handlers.items():
                peers.handle(kind, handler)

    def connected(self) -> set[int]:
        """Returns this node, and those to which it has a connection."""
        return {self._node, *(self._peers.connected() if self._peers else ())}

    async def ask(self, node: int, kind: str, body: Any, timeout_s: float) -> Any:
        if node == self._node:
            return await self._handlers[kind](node, body)
        if self._peers is None:
            raise errors.Unavailable(f"cannot reach member {node}: this node has no peer network")
        return await self._peers.request(node, kind, body, timeout_s=timeout_s)

    async def ask_each(self, nodes: Iterable[int], kind: str, body: Any, timeout_s: float) -> dict[int, Any]:
        """Asks all at once. Returns the answers by node id, without those that fail or are late."""
        answers = {}

        async def ask(node: int) -> None:
            with trio.move_on_after(timeout_s), suppress(errors.AspenError):
                answers[node] = await self.ask(node, kind, body, timeout_s)

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ask, node)
        return answers
