"""The workload of retention: topics whose messages expire while they are consumed, one for each kind of
limit.

Each topic has one partition and one producer. A payload is the message's sequence number, so it must equal
the offset despite retries and removals.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import StoredMessage, TopicMessage
from tools.simulator.invariants import Violation
from tools.simulator.workloads.services import SimClientTasks
from tools.simulator.workloads.topic_nodes import Act

_GROUP: Final = "slow"
_PAYLOAD: Final = b"%010d"
# Each topic is named after its setting: the value, and how many messages are left in the end.
_LIMITS: Final = {"max_messages": (4, 4), "max_bytes": (35, 3), "max_age_ms": (1_000, 0)}


class RetentionWorkload:
    """Runs a producer and a consumer for each topic. They raise Violation, and run until the topic is within
    its limit.
    """

    def __init__(self, clients: SimClientTasks, call: Callable[[Act], Awaitable[Any]]) -> None:
        self._clients = clients
        self._call = call
        self.published: dict[str, int] = {}  # the number of messages, once the topic's producer has ended

    def start(self) -> None:
        for topic in _LIMITS:
            self._clients.spawn(self._produce(topic))

    async def _produce(self, topic: str) -> None:
        limit, _ = _LIMITS[topic]
        with suppress(errors.AlreadyExists):
            await self._call(lambda topics: topics.batching_client.ask("create", topic, 1, {topic: limit}))
        self._clients.spawn(self._consume(topic))
        count = 0
        while not self._clients.stopped:
            batch = [
                TopicMessage(_PAYLOAD % (count + place)) for place in range(self._clients.rng.randint(1, 5))
            ]
            await self._call(
                partial(Topics.publish, topic=topic, messages=batch, producer=topic.encode(), sequence=count)
            )
            count += len(batch)
            await self._clients.pause(1_500)
        self.published[topic] = count

    async def _consume(self, topic: str) -> None:
        async def call(method: Any, **params: Any) -> Any:
            return await self._call(partial(method, topic=topic, group=_GROUP, **params))

        async def is_done(topics: Topics) -> bool:
            await topics.configure_group(topic, _GROUP, timeout_ms=15_000)  # for the slowest networks
            retained = _offsets(topic, topics.read(topic, 0, 0, 100))
            _, final_count = _LIMITS[topic]
            return len(retained) <= final_count and not topics.describe_group(topic, _GROUP)["lag"]

        with suppress(errors.AlreadyExists):
            await call(Topics.create_group, timeout_ms=1_500, max_deliveries=0)
        handled = set[int]()
        acknowledged = set[int]()
        while not (topic in self.published and await self._call(is_done)):
            deliveries = await call(Topics.receive, limit=3)
            offsets = _offsets(topic, (delivery.message for delivery in deliveries))
            if again := offsets & acknowledged:
                raise Violation("retention-double", f"{topic}: {sorted(again)} came after their ack")
            handled |= offsets
            await self._clients.pause(2_000)  # retention may remove the messages in flight meanwhile
            if deliveries:
                refused = await call(Topics.ack, ids=[delivery.id for delivery in deliveries])
                acknowledged |= {
                    delivery.message.offset for delivery in deliveries if delivery.id not in refused
                }
        self._check(topic, handled)

    def _check(self, topic: str, handled: set[int]) -> None:
        states = []  # of the topic's partition, after each change
        for _, change in sorted(self._clients.cluster.log.items()):
            for key, value in change.events:
                if key == rows.topic_key(topic) and value:
                    states.append(rows.unpack_topic(value).partitions[0])
        _, final_count = _LIMITS[topic]
        for old, new in pairwise(states):
            if not old.first <= new.first <= max(0, new.end - final_count) or new.end < old.end:
                raise Violation("retention-offsets", f"{topic}: {new} follows {old}")
        if states[-1].end != self.published[topic]:
            raise Violation("retention-offsets", f"{topic}: {states[-1]} of {self.published[topic]} messages")
        if missed := set(range(states[-1].first, states[-1].end)) - handled:
            raise Violation("retention-missed", f"{topic}: {sorted(missed)} are kept and were never handled")


def _offsets(topic: str, messages: Iterable[StoredMessage]) -> set[int]:
    """Returns the offsets of `messages`. Raises Violation if a payload does not match its offset."""
    offsets = set()
    for message in messages:
        if message.inline != _PAYLOAD % message.offset:
            raise Violation("retention-offsets", f"{topic}: {message.inline!r} is at {message.offset}")
        offsets.add(message.offset)
    return offsets
