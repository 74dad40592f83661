"""Which jobs `consume --burst` waits for."""

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlResponse
from aspenfs.console.output import Failure
from aspenfs.features.topics.cli.burst import Burst
from aspenfs.features.topics.core.model import TopicMessage
from aspenfs.features.topics.core.next_jobs import next_jobs
from tests.support.topics.lone_node import alone

HOUR_MS = 3_600_000


class Watcher:
    """A burst on a host that never gets a job."""

    topic = "t"

    def __init__(self, topics):
        self._topics = topics
        self.burst = Burst(self, "g")

    def call(self, method, group):
        return ControlResponse(next_jobs(self._topics, "t", group, self._topics.now_ms()), [])

    def waits(self):
        return self.burst.has_work(self)


async def queue(topics, count, key=b"", delay_ms=0):
    await topics.create("t", queue=True)
    await topics.create_group("t", "g")
    await publish(topics, count, key, delay_ms)


async def publish(topics, count, key=b"", delay_ms=0):
    await topics.publish_batch("t", [TopicMessage(b"job", key)] * count, b"", 0, delay_ms=delay_ms)


async def take(topics, limit=1):
    return [delivery.id for delivery in await topics.receive("t", "g", limit)]


@alone
async def test_it_waits_for_each_job_of_a_key_but_for_none_that_is_published_later(node, topics):
    await queue(topics, 40, b"key")
    watcher = Watcher(topics)
    await publish(topics, 1, b"key")
    for _ in range(40):
        assert watcher.waits()
        ids = await take(topics)
        assert watcher.waits()
        await topics.ack("t", "g", ids)
    assert not watcher.waits()
    assert await take(topics)
    assert not watcher.waits()
    watcher.burst.check_none_fails(watcher)


@alone
async def test_it_waits_neither_for_a_delayed_job_nor_for_those_behind_it(node, topics):
    await queue(topics, 1, b"key", HOUR_MS)
    await publish(topics, 2, b"key")
    watcher = Watcher(topics)
    assert watcher.waits(), "nobody has read the jobs yet"
    assert not await take(topics)
    assert not watcher.waits()
    await node.after(HOUR_MS)
    assert not watcher.waits()
    assert Watcher(topics).waits()


@alone
async def test_it_outlasts_lost_workers_until_a_verdict(node, topics):
    await queue(topics, 30, b"key")  # so many that the first is parked when it waits
    await take(topics, 30)
    watcher = Watcher(topics)
    for _ in range(3):
        assert watcher.waits()
        await node.after(30_000)
        assert not await take(topics)
        assert watcher.waits(), "its retry is delayed"
        await node.after(60_000)
        assert watcher.waits()
        ids = await take(topics)
    await topics.nack("t", "g", ids, reason="timeout")
    assert not watcher.waits()


@alone
async def test_it_ends_although_failing_jobs_are_due_again_at_once(node, topics):
    await queue(topics, 30)
    await topics.nack("t", "g", await take(topics, 30), delay_ms=1)
    await node.after(1)
    watcher = Watcher(topics)
    for count in (29, 30):
        assert watcher.waits()
        await topics.nack("t", "g", await take(topics, count), delay_ms=1)
        await node.after(1)
    assert not watcher.waits()
    with pytest.raises(Failure, match=r"failing jobs \(30\)"):
        watcher.burst.check_none_fails(watcher)


@alone
async def test_it_fails_for_a_new_dead_letter_but_not_for_an_earlier_one(node, topics):
    await topics.create("t", queue=True)
    await topics.create_group("t", "g", max_deliveries=1)
    for _ in range(2):
        await publish(topics, 1)
        watcher = Watcher(topics)
        watcher.burst.check_none_fails(watcher)
        await topics.nack("t", "g", await take(topics))
        assert not watcher.waits()
        with pytest.raises(Failure, match=r"new dead letters \(1\)"):
            watcher.burst.check_none_fails(watcher)


@alone
async def test_a_partitioned_group_is_refused(node, topics):
    await topics.create("t")
    await topics.create_group("t", "g", mode="partitioned")
    with pytest.raises(errors.InvalidArgument, match="without --burst"):
        Watcher(topics)
