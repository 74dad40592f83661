"""The real `Topics` on each simulated process: its store, its host, and calls from outside the process.

Envelopes and replies obey the partitions of the network. Besides, they are lost, repeated and held back.
"""

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, cast

from aspenfs import errors
from aspenfs.events.topics.ports import Chunks
from aspenfs.events.topics.service import Topics
from aspenfs.events.topics.upkeep import Upkeep
from aspenfs.kv import watch
from aspenfs.kv.store import Store
from aspenfs.kv.types import Compare, Operation
from aspenfs.sim import serving
from aspenfs.sim.cluster import Cluster
from aspenfs.sim.process import Process
from aspenfs.sim.scheduler import MS, SECOND
from aspenfs.sim.threads import Signal, Task

Done = Callable[[object], object]
Act = Callable[[Topics], Awaitable[Any]]

_ANSWER_NS: Final = SECOND // 2
_MISHAP: Final = 0.02  # of envelopes and replies are lost; as many come a second time, late


async def first_outcome(begin: Callable[[Done], object]) -> Any:
    """What the callback that `begin` gets is first called with; raised if it is an error."""
    signal, outcomes = Signal(), list[object]()

    def done(outcome: object) -> None:
        outcomes.append(outcome)
        signal.set()

    begin(done)
    await signal.wait()
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


def reraise(error: Exception | None) -> None:
    if error is not None:
        raise error


class Nodes:
    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.cluster, self.rng = cluster, rng
        self._made: dict[Process, Node] = {}

    def call(self, process: Process, act: Act, done: Done) -> None:
        """`done` gets the result or the AspenError; nothing if the process ends first."""
        for living in self.cluster.processes():  # the leader's upkeep runs even if nobody calls it
            if living not in self._made:
                self._made[living] = Node(self, living)

        async def run() -> None:
            try:
                done(await act(self._made[process].topics))
            except errors.AspenError as error:
                done(error)

        self._made[process].spawn(run)

    def carry(self, sender: int, to: int, arrive: Callable[[], object]) -> None:
        if self.cluster.network.reachable(sender, to) and self.rng.random() > _MISHAP:
            self.cluster.scheduler.after(self.rng.randrange(3 * MS), arrive, "topics")
            if self.rng.random() < _MISHAP:
                self.cluster.scheduler.after(self.rng.randrange(3 * SECOND), arrive, "topics")


class Node:
    """`Host`, `Entropy`, and as much of `Store` and `Chunks` as topics with small payloads use."""

    def __init__(self, nodes: Nodes, process: Process) -> None:
        self._nodes, self._process, self.node_id = nodes, process, process.node
        self.get, self.scan, self.observe = process.engine.get, process.engine.scan, process.engine.observe
        self.topics = Topics(cast("Store", self), cast("Chunks", self), process.machine.clock, self, self)
        self.spawn(Upkeep(self.topics, lambda error: None).run)

    def _soon(self, action: Callable[..., object], *arguments: Any, after_ns: int = 0) -> None:
        self._process.scheduler.after(after_ns, lambda: self._process.do(action, *arguments), "topics")

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], named: Mapping[bytes, int]
    ) -> Any:
        command, _ = self._process.engine.txn_command(compares, then)
        return await first_outcome(lambda done: self._soon(serving.submit, self._process, command, done))

    async def committed(self, revision: int | None = None) -> int:
        return await self._process.engine.committed(revision)

    async def barrier(self) -> None:
        def read(done: Done) -> None:
            serving.read(
                self._process, lambda _: None, lambda *_: done(None), lambda: done(errors.NoQuorum())
            )

        await first_outcome(lambda done: self._soon(read, done))

    def random_bytes(self, size: int) -> bytes:
        return self._nodes.rng.randbytes(size)

    def event(self) -> Signal:
        return Signal()

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            await work()

        self._process.tasks.append(Task(run(), self._soon, reraise))

    async def wait(self, signal: watch.Signal, timeout_s: float) -> None:
        self._soon(signal.set, after_ns=int(timeout_s * SECOND) + MS)
        await signal.wait()

    def leader(self) -> int:
        return self._process.raft.leader

    async def send(self, node: int, envelope: Any) -> Any:
        return await self._request(node, lambda topics: topics.sequencer.submit(envelope))

    async def announce(self, node: int, waiters: Sequence[Any]) -> None:
        await self._request(node, lambda topics: topics.sequencer.waitlist.replace(self.node_id, waiters))

    async def _request(self, node: int, act: Act) -> Any:
        nodes = self._nodes

        def begin(done: Done) -> None:
            def reply(outcome: object) -> None:
                nodes.carry(node, self.node_id, lambda: done(outcome))

            def arrive() -> None:
                if (process := nodes.cluster.machines[node].process) is not None:
                    nodes.call(process, act, reply)

            nodes.carry(self.node_id, node, arrive)
            self._soon(done, errors.PeerUnreachable("no reply"), after_ns=_ANSWER_NS)

        return await first_outcome(begin)
