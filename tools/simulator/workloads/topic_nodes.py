"""Runs the real `Topics` on each simulated process, and routes the calls of clients and other nodes to it.

Request batches and replies respect the network's partitions, and are also randomly lost, duplicated and
delayed.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from aspenfs import errors
from aspenfs.chunks.core.backends import NoHeadroom
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.maintenance import TopicMaintenance
from aspenfs.state_machine import levels
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, Operation
from tools.simulator.cluster import SimCluster
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import MS, SECOND
from tools.simulator.workloads.services import Done, ProcessStore, first_outcome

Act = Callable[[Topics], Awaitable[Any]]

# Topics see feature level 11 once this row exists, and level 10 before. So every run has an upgrade at a time
# when jobs wait, whatever happens to the cluster's real level.
UPGRADED: Final = b"q/z"
_ANSWER_NS: Final = SECOND // 2
_FAULT_PROBABILITY: Final = 0.02  # that a request or reply is lost, and also that it arrives again, late


class SimTopicNodes:
    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self.cluster = cluster
        self.rng = rng
        self._made: dict[SimProcess, SimTopicNode] = {}

    def call(self, process: SimProcess, act: Act, done: Done) -> None:
        """Runs `act` on the topics of `process`. `done` gets its result or AspenError, unless the process
        ends first.
        """
        for living in self.cluster.processes():  # the leader's maintenance runs even if nobody calls it
            if living not in self._made:
                self._made[living] = SimTopicNode(self, living)
        node = self._made[process]
        node.serve(lambda: act(node.topics), done)

    def carry(self, sender: int, to: int, arrive: Callable[[], object]) -> None:
        """Calls `arrive` after the network's delay. A few messages are lost, and a few arrive twice."""
        if self.cluster.network.reachable(sender, to) and self.rng.random() > _FAULT_PROBABILITY:
            self.cluster.scheduler.after(self.rng.randrange(3 * MS), arrive, "topics")
            if self.rng.random() < _FAULT_PROBABILITY:
                self.cluster.scheduler.after(self.rng.randrange(3 * SECOND), arrive, "topics")


class SimTopicNode(ProcessStore):
    """One process's `Topics`. It implements `TopicHost`, `Entropy`, and as much of the store as small
    payloads need.
    """

    alone = False
    is_only_member = False
    headroom = NoHeadroom()

    def __init__(self, nodes: SimTopicNodes, process: SimProcess) -> None:
        super().__init__(process)
        self._nodes = nodes
        store = cast("Store", self)
        chunks = cast("RefcountedChunks", self)
        self.topics = Topics(store, chunks, process.machine.clock, self, self, self._is_disk_full)
        self.spawn(TopicMaintenance(self.topics, lambda error: None, self._is_short_of_space).run)

    @property
    def level(self) -> int:
        return levels.KNOWN if self.get(UPGRADED) else levels.QUEUES - 1

    def _is_disk_full(self) -> bool:
        """Stops parking for one second in eight."""
        return self.process.machine.clock.monotonic_ns() // SECOND % 8 == 0

    def _is_short_of_space(self) -> bool:
        """Has queues remove their finished jobs, since no run lasts for a day."""
        return self._nodes.rng.random() < 0.5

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
