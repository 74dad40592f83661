"""The workload of topics: producers and consumers in a simulated cluster, and the checks of their results.

Each call goes to a random node. Consumers acknowledge, reject, delay or abandon their messages. A payload
consists of its key and a number that increases for that key. `topic_nodes.py` runs the topics on a process.

The workloads of `journal.py`, `retention.py` and `queues.py` run together with this one.
"""

from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import check, rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import PARTITIONED, MessageDelivery, TopicMessage
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.scheduler import RandomStreams
from tools.simulator.workloads.journal import JournalWorkload
from tools.simulator.workloads.queues import QueueWorkload
from tools.simulator.workloads.retention import RetentionWorkload
from tools.simulator.workloads.services import SimClientTasks
from tools.simulator.workloads.topic_nodes import Act, SimTopicNodes

TOPIC: Final = "jobs"
_TIMEOUT_MS: Final = 1_500
_GROUPS: Final[dict[str, dict[str, Any]]] = {
    "competing": {"max_deliveries": 0},
    "partitioned": {"max_deliveries": 0, "mode": PARTITIONED},
    "redriven": {"max_deliveries": 1},  # dead letters lose their order
}
_MESSAGES_MAX: Final = 60  # of one producer


class TopicWorkload(SimClientTasks):
    """Runs producers and consumers. Call `start`, later `stop`, `check` once it is no longer `busy`, and
    always `close`.

    After `stop`, producers finish their batch, and consumers acknowledge every message until there is no lag.
    """

    def __init__(self, cluster: SimCluster, streams: RandomStreams) -> None:
        super().__init__(cluster, streams.stream("topics"))
        self._nodes = SimTopicNodes(cluster, self.rng)
        self._producing = 3
        self.journal, self.retention = JournalWorkload(self), RetentionWorkload(self, self._call)
        self.queues = QueueWorkload(self, self._call)
        self.published: dict[bytes, tuple[int, int]] = {}  # acknowledged payloads, and their places
        self._handled = {group: dict[bytes, None]() for group in _GROUPS}  # in the order of the first time
        self._acknowledged: Counter[tuple[str, bytes]] = Counter()

    def start(self) -> None:
        self.spawn(self._set_up())
        self.journal.start()
        self.retention.start()
        self.queues.start()

    async def _call(self, act: Act, *, repeats: bool = True) -> Any:
        return await self.call(lambda process, done: self._nodes.call(process, act, done), repeats=repeats)

    async def _set_up(self) -> None:
        with suppress(errors.AlreadyExists):  # not `Topics.create`: feature levels have their own faults
            await self._call(lambda topics: topics.batching_client.ask("create", TOPIC, 3, {}))
        for producer in (b"a", b"b", b""):
            self.spawn(self._produce(producer))
        for group in _GROUPS:
            for name in ("one", "two"):
                self.spawn(self._consume(group, name))

    async def _produce(self, name: bytes) -> None:
        """Publishes batches. A producer without a name never retries, so only the batching client prevents
        duplicates.
        """
        sequence = 0
        while not self.stopped and sequence < _MESSAGES_MAX:
            keys = [name + b"%d" % self.rng.randrange(3) for _ in range(self.rng.randint(1, 3))]
            batch = [
                TopicMessage(b"%s %04d" % (key, number), key) for number, key in enumerate(keys, sequence)
            ]
            publish = partial(Topics.publish, topic=TOPIC, messages=batch, producer=name, sequence=sequence)
            if places := await self._call(publish, repeats=bool(name)):
                self.published.update(zip((message.payload for message in batch), places, strict=True))
            sequence += len(batch)
            await self.pause(600)
        self._producing -= 1

    async def _consume(self, group: str, name: str) -> None:
        async def call(method: Any, **params: Any) -> Any:
            return await self._call(partial(method, topic=TOPIC, group=group, **params))

        async def is_done(topics: Topics) -> bool:
            # The longer timeout lets the consumers finish on the slowest networks too.
            await topics.configure_group(TOPIC, group, timeout_ms=10 * _TIMEOUT_MS)
            status = topics.describe_group(TOPIC, group)
            return not status["lag"] and not status["dead"]

        with suppress(errors.AlreadyExists):
            await call(Topics.create_group, timeout_ms=_TIMEOUT_MS, **_GROUPS[group])
        member = 0
        while not (self.stopped and not self._producing and await self._call(is_done)):
            try:
                if group == "redriven":
                    await call(Topics.redrive)
                elif member:
                    await call(Topics.heartbeat, member=member)
                elif group == "partitioned":
                    member = await call(Topics.join, name=name)
                limit = 100 if self.stopped else self.rng.randint(1, 4)
                if deliveries := await call(Topics.receive, limit=limit, wait_s=0.5, member=member):
                    await self._handle(group, deliveries)
            except errors.Stale:
                member = 0

    async def _handle(self, group: str, found: list[MessageDelivery]) -> None:
        """Abandons the messages (5%), rejects them (10%), or acknowledges them, perhaps too late (10%)."""
        ids = [delivery.id for delivery in found]
        chance = 1 if self.stopped else self.rng.random()
        if chance < 0.05:
            return
        if chance < 0.15:
            await self._call(lambda topics: topics.nack(TOPIC, group, ids, self.rng.choice((0, 300))))
            return
        await self.pause(2 * _TIMEOUT_MS if chance < 0.25 else 20)
        self._handled[group].update(dict.fromkeys(delivery.message.inline for delivery in found))
        refused = await self._call(lambda topics: topics.ack(TOPIC, group, ids))
        self._acknowledged.update(
            (group, delivery.message.inline) for delivery in found if delivery.id not in refused
        )

    def check(self) -> None:
        state = self.cluster.members()[0].engine
        for where, text in check.faults(state):
            raise Violation("topic-rows", f"{where}: {text}")
        row = state.get(rows.topic_key(TOPIC))
        assert row is not None
        stored = [
            message
            for span in rows.spans(rows.unpack_topic(row.value))
            for message in rows.messages(state, span)
        ]
        places = {message.inline: (message.partition, message.offset) for message in stored}
        if len(places) < len(stored):
            raise Violation("topic-double", "a message was published twice")
        if lost := self.published.items() - places.items():
            raise Violation("topic-lost", f"not at their places: {sorted(lost)}")
        if twice := [delivery for delivery, count in self._acknowledged.items() if count > 1]:
            raise Violation("topic-acknowledged", f"acknowledged twice: {twice}")
        orders = {"the producers": list(self.published)}
        for group, handled in self._handled.items():
            if missed := self.published.keys() - handled.keys():
                raise Violation("topic-missed", f"group {group} never handled {sorted(missed)}")
            if group != "redriven":
                orders[f"group {group}"] = list(handled)
        for who, payloads in orders.items():
            last: dict[bytes, tuple[int, int]] = {}
            for payload in payloads:
                key = payload.split()[0]
                if places[payload] < last.get(key, (0, 0)):
                    raise Violation("topic-order", f"{payload!r} is out of order for {who}")
                last[key] = places[payload]
        self._check_offsets()
        self.journal.check()
        self.queues.check()

    def _check_offsets(self) -> None:
        """Checks that no revision of the log moves a group's committed offset backwards."""
        former: dict[bytes, list[int]] = {}
        for revision, change in sorted(self.cluster.log.items()):
            for key, value in change.events:
                if key.startswith(rows.GROUP) and value is not None:
                    offsets = rows.unpack_group(value).committed()
                    if any(new < old for new, old in zip(offsets, former.get(key, ()), strict=False)):
                        raise Violation("topic-offsets", f"{key!r} goes back at revision {revision}")
                    former[key] = offsets
