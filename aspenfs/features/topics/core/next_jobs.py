"""Lists the jobs of a competing group that run now or have their turn next, for `consume --burst`.

Unlike `job_list.py`, it reads no message, and its work does not grow with the backlog.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, TypedDict

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.group import TIMEOUT_REASON, ConsumerGroup, PendingMessage, Place
from aspenfs.features.topics.core.job_rows import JobRows, StoredValues

_PARKED_MAX: Final = 100  # that one listing has; they are those that are due first


class NextJob(TypedDict):
    lane: int
    offset: int
    attempt: int  # the number of its present run, or else of its next one
    due: bool  # it runs, or may run now; an unread job counts as due
    timed_out: bool  # its last worker was lost, and has given no verdict


class NextJobs(TypedDict):
    jobs: list[NextJob]
    ends: list[int]  # for each lane, the offset of the next job to be published
    settling: bool  # further jobs may get their turn without a verdict
    failing: int
    dead: int


def next_jobs(catalog: TopicCatalog, topic: str, group: str, now_ms: int) -> NextJobs:
    state, spans = catalog.group(topic, group)
    if state.is_partitioned:
        raise errors.InvalidArgument(
            f"group {group} is partitioned, and tracks no single jobs: consume it without --burst"
        )
    jobs = list(_pending_with_turn(state))
    if state.has_room():  # otherwise the others cannot run until a pending one has finished
        jobs += _first_parked(JobRows(StoredValues(catalog.store), spans[0].topic_id, state))
        for number, (lane, span) in enumerate(zip(state.lanes, spans, strict=True)):
            first_unread = max(lane.next, span.first)
            if first_unread < span.end:
                jobs.append(((number, first_unread), PendingMessage(0)))
    description = catalog.describe_group(topic, group)
    return {
        "jobs": [_describe(place, job, now_ms) for place, job in jobs],
        "ends": [span.end for span in spans],
        "settling": bool(state.unsettled),
        "failing": description["failing"],
        "dead": description["dead"],
    }


def _pending_with_turn(state: ConsumerGroup) -> Iterator[tuple[Place, PendingMessage]]:
    """Yields the pending jobs that are neither behind their key nor about to become dead letters."""
    exhausted = set(state.exhausted())
    busy_keys = set()
    for place, job in state.pending.items():
        is_behind = not job.token and job.key in busy_keys
        if not is_behind and place not in exhausted:
            yield place, job
        if job.key:
            busy_keys.add(job.key)


def _first_parked(job_rows: JobRows) -> Iterator[tuple[Place, PendingMessage]]:
    for _, place in islice(job_rows.by_time(rows.DUE), _PARKED_MAX):
        if job := job_rows.parked(place):
            yield place, job


def _describe(place: Place, job: PendingMessage, now_ms: int) -> NextJob:
    lane, offset = place
    return {
        "lane": lane,
        "offset": offset,
        "attempt": job.deliveries if job.token else job.deliveries + 1,
        "due": bool(job.token) or job.due_ms <= now_ms,
        # A worker's own reason may be that word too, but its verdict leaves no token.
        "timed_out": job.reason == TIMEOUT_REASON and bool(job.last_token),
    }
