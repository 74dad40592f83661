"""Implements `TopicHost` (`features/topics/core/ports.py`) in the daemon, with trio and requests between
nodes.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import trio

from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.resources import Resources
from aspenfs.features.topics.core.ports import Done
from aspenfs.state_machine.types import Compare, Operation
from aspenfs.state_machine.watch import Signal

ENVELOPE: Final = "topics.envelope"
WAITERS: Final = "topics.waiters"
_ANSWER_S: Final = 2.0  # then the batch is sent again, to the node that leads by then
_FIRST_ANSWER_S: Final = 1.0  # of `start_send`, whose timeout may be a second late


class DaemonTopicHost:
    def __init__(self, resources: Resources) -> None:
        self._store = resources.store
        self._tasks = resources.tasks
        self._peers = resources.peers
        self._chunks = resources.chunks

    def is_disk_full(self) -> bool:
        return isinstance(self._store, NodeStore) and self._store.space.is_full

    def is_short_of_space(self) -> bool:
        """Whether publishing is refused, or will be after as many further bytes as the headroom has."""
        headroom = self._chunks.headroom
        return self.is_disk_full() or headroom.room_bytes() < headroom.size_bytes

    def event(self) -> Signal:
        return trio.Event()

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        assert self._tasks is not None
        self._tasks.spawn(work)

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            await signal.wait()

    def leader(self) -> int:
        store = self._store
        return store.consensus.leader if isinstance(store, NodeStore) and not store.alone else store.node_id

    async def send(self, node: int, envelope: Any) -> Any:
        assert self._peers is not None
        return await self._peers.request(node, ENVELOPE, envelope, timeout_s=_ANSWER_S)

    def start_send(self, node: int, envelope: Any, done: Done) -> bool:
        assert self._peers is not None
        return self._peers.start_request(node, ENVELOPE, envelope, done, timeout_s=_FIRST_ANSWER_S)

    def start_txn(self, compares: Sequence[Compare], then: Sequence[Operation], done: Done) -> bool:
        return isinstance(self._store, NodeStore) and self._store.start_txn(compares, then, (), None, done)

    async def announce(self, node: int, waiters: Sequence[Any]) -> None:
        assert self._peers is not None
        await self._peers.request(node, WAITERS, waiters, timeout_s=_ANSWER_S)
