"""The workload of waiting jobs: an ordinary topic that is upgraded while its jobs wait, and then a queue.

Each has two groups with two workers. A job's payload is its key and its number among the jobs of that key.
Jobs of the key `stuck` fail until the workload stops, and all jobs fail before the upgrade. Others fail at
random, time out, or are acknowledged late. The queue is trimmed whenever a node is short of space.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import check, rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.job_list import job_page
from aspenfs.features.topics.core.model import MessageDelivery, TopicMessage
from aspenfs.state_machine.types import put
from tools.simulator.invariants import Violation
from tools.simulator.workloads.services import SimClientTasks
from tools.simulator.workloads.topic_nodes import UPGRADED, Act

_UPGRADED_TOPIC: Final = "backlog"
_QUEUE: Final = "queue"
_GROUPS: Final = ("first", "second")
_STUCK: Final = b"stuck"
_BACKLOG: Final = 24  # jobs in a topic's first batch: more than a group keeps waiting in its own row
_JOBS_MAX: Final = 50  # of one topic


class QueueWorkload:
    """Runs the producers and workers. They raise Violation, and run until every job is finished."""

    def __init__(self, clients: SimClientTasks, call: Callable[[Act], Awaitable[Any]]) -> None:
        self._clients = clients
        self._call = call
        self._is_upgraded = False
        self.published: dict[str, set[bytes]] = {}  # the payloads, once the topic's producer has ended
        # By topic and group, the payloads of the jobs that a worker has done.
        self.done = {(topic, group): set[bytes]() for topic in (_UPGRADED_TOPIC, _QUEUE) for group in _GROUPS}
        self._acknowledged: set[tuple[str, str, bytes]] = set()

    def start(self) -> None:
        self._clients.spawn(self._run())

    async def _run(self) -> None:
        await self._begin(_UPGRADED_TOPIC, is_queue=False)
        for _ in range(20):
            if self._clients.stopped or await self._call(_has_waiting_jobs):
                break
            await self._clients.pause(500)
        await self._call(lambda topics: topics.store.txn([], [put(UPGRADED, b"")]))
        self._is_upgraded = True
        await self._begin(_QUEUE, is_queue=True)

    async def _begin(self, topic: str, *, is_queue: bool) -> None:
        with suppress(errors.AlreadyExists):
            await self._call(lambda topics: topics.batching_client.ask("create", topic, 2, {}, is_queue))
        for group in _GROUPS:  # before the first job, which a queue removes once its groups have finished it
            settings: dict[str, Any] = {"timeout_ms": 1_500, "max_deliveries": 0}
            with suppress(errors.AlreadyExists):
                await self._call(partial(Topics.create_group, topic=topic, group=group, **settings))
            self._clients.spawn(self._work(topic, group))
            self._clients.spawn(self._work(topic, group))
        self._clients.spawn(self._produce(topic))

    async def _produce(self, topic: str) -> None:
        rng = self._clients.rng
        counts: Counter[bytes] = Counter()
        payloads: set[bytes] = set()
        keys = [_STUCK, _STUCK, *rng.choices((b"a", b"b", b"c"), k=_BACKLOG - 2)]
        while keys:
            batch = []
            for key in keys:
                batch.append(TopicMessage(b"%s %d" % (key, counts[key]), key))
                counts[key] += 1
            numbering: dict[str, Any] = {"producer": topic.encode(), "sequence": len(payloads)}
            delay_ms = rng.choice((0, 0, 700)) if topic == _QUEUE else 0
            await self._call(
                partial(Topics.publish_batch, topic=topic, messages=batch, delay_ms=delay_ms, **numbering)
            )
            payloads.update(message.payload for message in batch)
            await self._clients.pause(1_500)
            has_ended = self._clients.stopped or len(payloads) >= _JOBS_MAX
            keys = [] if has_ended else rng.choices((b"a", b"b", b"c", b"d", b"e"), k=rng.randint(1, 5))
        self.published[topic] = payloads

    async def _work(self, topic: str, group: str) -> None:
        async def is_done(topics: Topics) -> bool:
            await topics.configure_group(topic, group, timeout_ms=15_000)  # for the slowest networks
            for job in job_page(topics, topic, group, (0, 0), topics.now_ms()).jobs:
                if job["state"] == "delayed":  # the backoff may have grown beyond the end of the run
                    with suppress(errors.Busy, errors.NotFound):  # the other worker has taken it
                        await topics.retry(topic, group, job["job"])
            return not topics.describe_group(topic, group)["lag"]

        receive = partial(Topics.receive, topic=topic, group=group, limit=10, wait_s=1)
        while not (self._clients.stopped and topic in self.published and await self._call(is_done)):
            if deliveries := await self._call(receive):
                await self._handle(topic, group, deliveries)
                await self._call(_check_rows)

    async def _handle(self, topic: str, group: str, deliveries: list[MessageDelivery]) -> None:
        clients = self._clients
        done = self.done[topic, group]
        failed = []
        succeeded = []
        for delivery in deliveries:
            key, number = delivery.message.inline.split()
            if int(number) and b"%s %d" % (key, int(number) - 1) not in done:
                raise Violation("queue-order", f"{topic}/{group}: {delivery.message.inline!r} came too early")
            is_down = key == _STUCK or not self._is_upgraded or clients.rng.random() < 0.15
            if is_down and not clients.stopped:
                failed.append(delivery.id)
            else:
                succeeded.append(delivery)
        is_late = not clients.stopped and clients.rng.random() < 0.1
        await clients.pause(4_000 if is_late else 20)
        if failed:
            delay_ms = 0 if topic == _QUEUE else 2_000
            await self._call(lambda topics: topics.nack(topic, group, failed, delay_ms, "it is down"))
        if succeeded:
            done.update(delivery.message.inline for delivery in succeeded)
            ids = [delivery.id for delivery in succeeded]
            refused = await self._call(lambda topics: topics.ack(topic, group, ids))
            jobs = {(topic, group, one.message.inline) for one in succeeded if one.id not in refused}
            if twice := jobs & self._acknowledged:
                raise Violation("queue-double", f"acknowledged twice: {sorted(twice)}")
            self._acknowledged |= jobs

    def check(self) -> None:
        for (topic, group), done in self.done.items():
            if missed := self.published[topic] - done:
                raise Violation("queue-lost", f"{topic}/{group} has no lag, but never did {sorted(missed)}")
        for revision, change in sorted(self._clients.cluster.log.items()):
            for key, value in change.events:
                if key == UPGRADED:
                    return
                is_new_group_row = key.startswith(rows.GROUP) and value and rows.unpack_group(value).id
                if is_new_group_row or key.startswith(rows.SMALL_JOB_ROWS):
                    raise Violation(
                        "queue-level", f"older releases cannot read {key!r} at revision {revision}"
                    )


async def _has_waiting_jobs(topics: Topics) -> bool:
    await topics.store.barrier()
    return all(topics.describe_group(_UPGRADED_TOPIC, group)["waiting"] > _BACKLOG - 6 for group in _GROUPS)


async def _check_rows(topics: Topics) -> None:
    """Checks, among other things, that a node still has the message of each unfinished job."""
    for where, text in check.faults(topics.store):
        raise Violation("topic-rows", f"{where}: {text}")
