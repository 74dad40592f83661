"""The real `Topics` on each simulated process: its host, and calls from outside the process.

Envelopes and replies obey the partitions of the network. Besides, they are lost, repeated and held back.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from aspenfs import errors
from aspenfs.events.topics.ports import Chunks
from aspenfs.events.topics.service import Topics
from aspenfs.events.topics.upkeep import Upkeep
from aspenfs.kv.store import Store
from aspenfs.kv.types import Compare, Operation
from aspenfs.sim.cluster import Cluster
from aspenfs.sim.process import Process
from aspenfs.sim.scheduler import MS, SECOND
from aspenfs.sim.services import Done, ProcessStore, first_outcome

Act = Callable[[Topics], Awaitable[Any]]

_ANSWER_NS: Final = SECOND // 2
_MISHAP: Final = 0.02  # of envelopes and replies are lost; as many come a second time, late


class Nodes:
    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.cluster, self.rng = cluster, rng
        self._made: dict[Process, Node] = {}

    def call(self, process: Process, act: Act, done: Done) -> None:
        """`done` gets the result or the AspenError; nothing if the process ends first."""
        for living in self.cluster.processes():  # the leader's upkeep runs even if nobody calls it
            if living not in self._made:
                self._made[living] = Node(self, living)
        node = self._made[process]
        node.serve(lambda: act(node.topics), done)

    def carry(self, sender: int, to: int, arrive: Callable[[], object]) -> None:
        if self.cluster.network.reachable(sender, to) and self.rng.random() > _MISHAP:
            self.cluster.scheduler.after(self.rng.randrange(3 * MS), arrive, "topics")
            if self.rng.random() < _MISHAP:
                self.cluster.scheduler.after(self.rng.randrange(3 * SECOND), arrive, "topics")


class Node(ProcessStore):
    """`Host`, `Entropy`, and as much of `Store` and `Chunks` as topics with small payloads use."""

    alone = False

    def __init__(self, nodes: Nodes, process: Process) -> None:
        super().__init__(process)
        self._nodes = nodes
        self.topics = Topics(cast("Store", self), cast("Chunks", self), process.machine.clock, self, self)
        self.spawn(Upkeep(self.topics, lambda error: None).run)

    def random_bytes(self, size: int) -> bytes:
        return self._nodes.rng.randbytes(size)

    def leader(self) -> int:
        return self.process.raft.leader

    async def send(self, node: int, envelope: Any) -> Any:
        return await self._request(node, lambda topics: topics.sequencer.submit(envelope))

    def start_send(self, node: int, envelope: Any, done: Done) -> bool:
        self.serve(lambda: self.send(node, envelope), done)
        return True

    def start_txn(self, compares: Sequence[Compare], then: Sequence[Operation], done: Done) -> bool:
        self.serve(lambda: self.txn(compares, then), done)
        return True

    async def announce(self, node: int, waiters: Sequence[Any]) -> None:
        await self._request(node, lambda topics: topics.sequencer.waitlist.replace(self.node_id, waiters))

    async def _request(self, node: int, act: Act) -> Any:
        nodes = self._nodes

        def begin(done: Done) -> None:
            def reply(outcome: object) -> None:
                nodes.carry(node, self.node_id, lambda: done(outcome))

            def arrive() -> None:
                if (process := nodes.cluster.running.get(node)) is not None:
                    nodes.call(process, act, reply)

            nodes.carry(self.node_id, node, arrive)
            self.soon(done, errors.PeerUnreachable("no reply"), after_ns=_ANSWER_NS)

        return await first_outcome(begin)
