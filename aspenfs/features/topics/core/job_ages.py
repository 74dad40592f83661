"""Computes for how long the unfinished jobs of a queue have been due, for the metrics and the status.

A job is due from its publication on. If it has a publisher's delay, or is behind a job with one, it is due
only when that delay ends. The delay after a failure counts toward its age.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.group import PendingMessage, Place, key_hash
from aspenfs.features.topics.core.job_rows import JobRows, StoredValues
from aspenfs.features.topics.core.model import StoredMessage

_UNREAD_JOBS_MAX: Final = 200  # delayed ones that are looked at, in all partitions together


class JobAges:
    """The ages of one group's jobs, in seconds. Do not keep it over an await."""

    def __init__(self, catalog: TopicCatalog, topic: str, group: str, now_ms: int, now_ns: int) -> None:
        """`now_ms` is log time, and `now_ns` the wall clock."""
        self._store = catalog.store
        self._topic = catalog.topic(topic)
        self._group, self._spans = catalog.group(topic, group)
        self._jobs = JobRows(StoredValues(self._store), self._topic.id, self._group)
        self._now_ms = now_ms
        self._now_ns = now_ns

    def oldest_s(self) -> float:
        """Returns the age of the oldest unfinished job.

        Any number of jobs may be parked, so it looks only at the first by offset, by due time and by failure.
        """
        places = set(self._group.pending)
        for number, lane in enumerate(self._group.lanes):
            if lane.parked:
                places.add((number, lane.parked_from))
        for index in (rows.DUE, rows.FAILED):
            places.update(place for _, place in islice(self._jobs.by_time(index), 1))
        return max(self._lane_age_s(lane, places) for lane in range(len(self._spans)))

    def untaken_s(self) -> float:
        """Returns for how long a job has been unread or due, without a worker that takes it."""
        never_run = {place for place, job in self._group.pending.items() if not job.deliveries}
        ready = never_run.difference(self._group.waiting())
        ages_s = [self._lane_age_s(lane, ready) for lane in range(len(self._topic.partitions))]
        ages_s += [self._since_s(due_ms) for due_ms, _ in islice(self._jobs.by_time(rows.DUE), 1)]
        return max(ages_s)

    def _lane_age_s(self, lane: int, read_places: Iterable[Place]) -> float:
        """Returns the greatest age among a lane's unread jobs and its part of `read_places`."""
        unread = rows.messages(self._store, self._spans[lane], self._group.lanes[lane].next)
        unread_limit = _UNREAD_JOBS_MAX // len(self._topic.partitions)
        jobs = chain(
            self._read_jobs(sorted(place for place in read_places if place[0] == lane)),
            (self._unread_job(lane, message) for message in islice(unread, unread_limit)),
        )
        age_s = 0.0
        delay_ends_ms: dict[int, int] = {}  # the latest so far, by the hash of a key
        for job, message in jobs:
            own_end_ms = self._group.delay_end_ms(lane, message)
            due_ms = max(own_end_ms, job.held_ms, delay_ends_ms.get(job.key, 0))
            if due_ms <= message.log_ms:
                return max(age_s, self._published_s(message))  # all later jobs are younger
            if job.key:
                delay_ends_ms[job.key] = due_ms
            # `retry` lets a job run before its delay has ended.
            due_ms = min(filter(None, (due_ms, job.started_ms, job.failed_ms)))
            age_s = max(age_s, self._since_s(due_ms))
        # Many unread delayed jobs must not hide that no worker takes a job after them.
        following = next(unread, None)
        if following and self._has_undelayed(lane, following.offset):
            return max(age_s, self._published_s(following))
        return age_s

    def _read_jobs(self, places: Iterable[Place]) -> Iterator[tuple[PendingMessage, StoredMessage]]:
        for place in places:
            job = self._group.pending.get(place) or self._jobs.parked(place)
            message = self._jobs.message(self._store, self._spans, place)
            if job and message:
                yield job, message

    def _unread_job(self, lane: int, message: StoredMessage) -> tuple[PendingMessage, StoredMessage]:
        key = key_hash(message.key)
        return PendingMessage(key, held_ms=self._jobs.held_ms(key, (lane, message.offset))), message

    def _has_undelayed(self, lane: int, offset: int) -> bool:
        """Whether a lane has a job without a delay of its own from `offset` on."""
        is_redriven = lane == len(self._topic.partitions)
        delayed_count = 0 if is_redriven else rows.delayed_count(self._store, self._topic, lane, offset)
        return delayed_count < self._spans[lane].end - offset

    def _published_s(self, message: StoredMessage) -> float:
        return round((self._now_ns - message.time_ns) / 1e9, 3)

    def _since_s(self, log_ms: int) -> float:
        return (self._now_ms - log_ms) / 1000
