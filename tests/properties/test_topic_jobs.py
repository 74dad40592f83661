"""Competing groups under random acts, against a model that keeps every unfinished job in one dict."""

import random
from dataclasses import dataclass

import pytest

from aspenfs import errors
from aspenfs.features.topics.core import check, model, rows
from aspenfs.features.topics.core.job_list import job_page
from aspenfs.features.topics.core.model import INLINE_BYTES_MAX, TopicMessage
from aspenfs.state_machine import levels
from tests.support.sizes import sized
from tests.support.topics.lone_node import alone

GROUPS = ("a", "b")
TIMEOUT_MS = 30_000
HOUR_MS = 3_600_000


@dataclass
class Job:
    key: bytes
    due_ms: int = 0
    attempts: int = 0
    id: str = ""  # of its last delivery, while a verdict on that counts
    deadline_ms: int = 0  # while it runs


class Run:
    def __init__(self, node, seed):
        self.node = node
        self.topics = node.topics
        self.rng = random.Random(seed)
        self.is_queue = seed % 2 == 0
        self.log = {}  # by place: the payload, the key and the end of the delay
        self.jobs = {group: {} for group in GROUPS}  # the unfinished ones, by place
        self.ids = {group: [] for group in GROUPS}  # of all deliveries, with their places

    async def begin(self):
        await self.topics.create("t", 2, queue=self.is_queue)
        for group in GROUPS:
            await self.topics.create_group("t", group, max_deliveries=0)

    def may_run(self, group):
        """Returns the places of the jobs that a worker could get now."""
        places, keys = [], set()
        for place, job in sorted(self.jobs[group].items()):
            if job.key not in keys and not job.deadline_ms and job.due_ms <= self.topics.now_ms():
                places.append(place)
            keys.add(job.key or None)
        return places

    async def publish(self, group):
        rng = self.rng
        keys = rng.choice([[b""], [b"hot"], [b"", b"hot", b"x", b"y"], [b"%d" % n for n in range(40)]])
        payloads = [b"%d" % (len(self.log) + n) for n in range(rng.choice([1, 5, 80]))]
        if rng.random() < 0.1:
            payloads[0] += bytes(INLINE_BYTES_MAX)
        messages = [TopicMessage(payload, rng.choice(keys)) for payload in payloads]
        delay_ms = rng.choice([0, 0, 0, 5_000]) if self.is_queue else 0
        published = await self.topics.publish_batch("t", messages, b"", 0, delay_ms=delay_ms)
        for message, place in zip(messages, published.places, strict=True):
            self.log[place] = message.payload, message.key, self.topics.now_ms() + delay_ms
            for jobs in self.jobs.values():
                jobs[place] = Job(*self.log[place][1:])

    async def receive(self, group, limit=None):
        may_run = self.may_run(group)
        deliveries = await self.topics.receive("t", group, limit or self.rng.choice([1, 3, 200]))
        if self.topics.sequencer.may_park():
            assert bool(deliveries) == bool(may_run), "a waiting job has blocked another key"
        for delivery in deliveries:
            place = delivery.message.partition, delivery.message.offset
            assert place in may_run
            assert await self.topics.payload(delivery.message) == self.log[place][0]
            job = self.jobs[group][place]
            job.attempts += 1
            job.id = delivery.id
            job.deadline_ms = self.topics.now_ms() + TIMEOUT_MS
            assert delivery.attempt == job.attempts
            self.ids[group].append((delivery.id, place))
        return deliveries

    async def decide(self, group):
        rng, jobs, now_ms = self.rng, self.jobs[group], self.topics.now_ms()
        chosen = [one for one in self.ids[group][-rng.choice([3, 300]) :] if rng.random() < 0.8]
        verdict = rng.choice(["ack", "ack", "nack", "nack", "extend"])
        delay_ms = rng.choice([0, 2_000, HOUR_MS])
        arguments = (delay_ms, "why") if verdict == "nack" else ()
        refused = await getattr(self.topics, verdict)("t", group, [id for id, _ in chosen], *arguments)
        assert refused == [id for id, place in chosen if place not in jobs or jobs[place].id != id]
        for place in [place for id, place in chosen if id not in refused]:
            job = jobs[place]
            if verdict == "ack":
                del jobs[place]
            elif verdict == "extend":
                job.deadline_ms = now_ms + TIMEOUT_MS
            else:
                backoff_ms = min(1000 * 2 ** (job.attempts - 1), HOUR_MS) if self.is_queue else 0
                jobs[place] = Job(job.key, now_ms + (delay_ms or backoff_ms), job.attempts)

    async def wait(self, group, ms=None):
        self.node.clock.advance_ms(ms or self.rng.choice([1_000, 5_000, TIMEOUT_MS, HOUR_MS, 26 * HOUR_MS]))
        for jobs in self.jobs.values():
            for job in jobs.values():
                if 0 < job.deadline_ms <= self.topics.now_ms():
                    token = int(job.id.rpartition("-")[2])
                    backoff_ms = model.timeout_backoff_ms(job.attempts, TIMEOUT_MS, token)
                    job.due_ms = job.deadline_ms + (backoff_ms if self.is_queue else 0)
                    job.deadline_ms = 0
        await self.node.maintenance.turn()  # one step, so that later acts meet unfinished upkeep

    async def upkeep(self, group):
        await self.node.maintenance.turn()

    async def operate(self, group):
        jobs = self.jobs[group]
        if not self.log or not self.topics.sequencer.may_park():
            return
        place = self.rng.choice(sorted(jobs if jobs and self.rng.random() < 0.9 else self.log))
        act = self.rng.choice([self.topics.retry, self.topics.drop])
        if place not in jobs or (act == self.topics.retry and jobs[place].deadline_ms):
            with pytest.raises(errors.Busy if place in jobs else errors.NotFound):
                await act("t", group, model.job_name(*place))
            return
        await act("t", group, model.job_name(*place))
        if act == self.topics.retry:
            jobs[place].due_ms = 0
        else:
            del jobs[place]
            # A late acknowledgement would withdraw the dead letter.
            self.ids[group] = [one for one in self.ids[group] if one[1] != place]

    async def seek(self, group):
        lane = self.rng.randrange(2)
        partition = self.topics.topic("t").partitions[lane]
        to = self.rng.randint(partition.first, partition.end)
        replay = self.is_queue and self.rng.random() < 0.5
        try:
            await self.topics.seek("t", group, to, lane, replay)
        except errors.InvalidArgument:
            assert self.is_queue
            assert not replay
            assert all(place >= (lane, to) for place in self.jobs[group] if place[0] == lane)
            return
        jobs = self.jobs[group]
        repeats = not self.is_queue or replay
        skips = not self.is_queue or not repeats
        for place, (_, key, due_ms) in self.log.items():
            if place[0] == lane and place[1] < to and skips:
                jobs.pop(place, None)
            elif place[0] == lane and place[1] >= to and repeats:
                jobs[place] = Job(key, due_ms)

    async def change_disk(self, group):
        self.node.is_disk_full = self.node.is_short_of_space = self.rng.random() < 0.3

    async def upgrade(self, group):
        await self.node.store.require_level(levels.JOB_TIMES)

    def listed(self, group):
        jobs, start = [], (0, 0)
        while start is not None:
            page, start = job_page(self.topics, "t", group, start, self.topics.now_ms())
            jobs += page
        return {model.parse_job_name(job["job"]): job["attempts"] for job in jobs}

    async def compare(self):
        assert not list(check.faults(self.node.store))
        for group, jobs in self.jobs.items():
            assert self.listed(group) == {place: job.attempts for place, job in jobs.items()}
            if not any(lane.void_end for lane in self.topics.group("t", group)[0].lanes):
                assert self.topics.describe_group("t", group)["lag"] == len(jobs)

    async def drain(self):
        self.node.is_disk_full = self.node.is_short_of_space = False
        await self.upgrade("")
        await self.wait("", 2 * HOUR_MS)
        for group, jobs in self.jobs.items():
            while jobs:
                deliveries = await self.receive(group, 1000)
                assert deliveries
                assert await self.topics.ack("t", group, [one.id for one in deliveries]) == []
                for one in deliveries:
                    del jobs[one.message.partition, one.message.offset]
        await self.node.after(0)
        await self.node.after(25 * HOUR_MS)
        assert not self.is_queue or not self.topics.describe("t")["messages"]
        for kind in (rows.JOB, rows.DUE, rows.CHAIN, rows.FAILED, rows.HELD, rows.COPY):
            assert not list(rows.under(self.node.store, kind))


@pytest.mark.parametrize("seed", range(sized(4, long=40)))
def test_each_job_runs_in_its_turn_and_none_is_lost_or_held_up(seed):
    @alone
    async def play(node, topics):
        run = Run(node, seed)
        await run.begin()
        acts = {run.publish: 2, run.receive: 8, run.decide: 8, run.wait: 3, run.upkeep: 1, run.operate: 2}
        acts |= {run.seek: 0.6, run.change_disk: 0.6, run.upgrade: 0.4}
        for step in range(150):
            (act,) = run.rng.choices(list(acts), list(acts.values()))
            await act(run.rng.choice(GROUPS))
            if step % 10 == 9:
                await run.compare()
        await run.drain()

    play()
