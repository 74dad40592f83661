"""Lists the unfinished jobs of a competing group for an operator, a page at a time."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from aspenfs.features.topics.core import model, rows
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.group import ConsumerGroup, PendingMessage, Place, key_hash
from aspenfs.features.topics.core.job_rows import JobRows, StoredValues
from aspenfs.features.topics.core.model import StoredMessage

_PAGE_JOBS_MAX: Final = 200  # that one page looks at; each may need its own row of messages decoded


class JobPage(NamedTuple):
    jobs: list[dict[str, Any]]
    following: Place | None  # where the next page begins; None after the last


def job_page(
    catalog: TopicCatalog,
    topic: str,
    group: str,
    start: Place,
    now_ms: int,
    *,
    only_failing: bool = False,
    with_payloads: bool = False,
) -> JobPage:
    """Returns the jobs from `start` on, by partition and offset; the redriven ones come last."""
    state, spans = catalog.group(topic, group)
    if state.is_partitioned:
        raise rows.has_no_jobs(topic, group)
    listing = _Listing(catalog, group, state, spans, now_ms)
    jobs: list[dict[str, Any]] = []
    payload_bytes = 0
    for seen_count, place in enumerate(listing.places(start, with_unread=not only_failing)):
        if seen_count == _PAGE_JOBS_MAX or payload_bytes > model.BATCH_BYTES_MAX:
            return JobPage(jobs, place)
        if job := listing.describe(place, only_failing=only_failing, with_payload=with_payloads):
            jobs.append(job)
            payload_bytes += len(job.get("payload", b""))
    return JobPage(jobs, None)


class _Listing:
    def __init__(
        self,
        catalog: TopicCatalog,
        name: str,
        group: ConsumerGroup,
        spans: Sequence[rows.MessageSpan],
        now_ms: int,
    ) -> None:
        self._store = catalog.store
        self._group = group
        self._spans = spans
        self._now_ms = now_ms
        self._jobs = JobRows(StoredValues(self._store), spans[0].topic_id, group)
        overdue = self._store.get(rows.overdue_key(rows.group_key(spans[0].topic_id, name)))
        self._overdue = rows.unpack_overdue(overdue.value if overdue else None)
        # Maps the hash of each key of the pending jobs to the first of them.
        self._first_pending = {job.key: place for place, job in reversed(group.pending.items())}

    def places(self, start: Place, *, with_unread: bool) -> Iterator[Place]:
        start_lane, start_offset = start
        for lane in range(start_lane, len(self._spans)):
            first = start_offset if lane == start_lane else 0
            span = self._spans[lane]
            read = (
                offset
                for offset in self._jobs.unfinished_offsets(lane, first)
                if (lane, offset) in self._group.pending or not self._jobs.is_void((lane, offset))
            )
            unread = range(max(first, span.first, self._group.lanes[lane].next), span.end)
            for offset in chain(read, unread if with_unread else ()):
                yield lane, offset

    def describe(self, place: Place, *, only_failing: bool, with_payload: bool) -> dict[str, Any] | None:
        """Returns the fields of a job, or None if it is left out or retention has removed it."""
        lane, offset = place
        is_unread = offset >= self._group.lanes[lane].next
        if is_unread and self._partition(lane) is None and self._overdue.get(offset) == 0:
            return None  # a late acknowledgement has withdrawn this dead letter
        job = None if is_unread else self._group.pending.get(place) or self._jobs.parked(place)
        if only_failing and not (job and job.has_failed):
            return None
        message = self._jobs.message(self._store, self._spans, place)
        if message is None:
            return None
        job = job or self._unread_job(lane, message)
        due_in_ms = 0 if job.token else max(0, job.due_ms - self._now_ms)
        ahead = self._job_ahead(place, job.key)
        if job.token:
            state = "running"
        elif ahead is not None:
            state = "behind"
        elif due_in_ms:
            state = "delayed"
        else:
            state = "unread" if is_unread else "ready"
        has_start = job.token and job.started_ms
        content = {"payload": message.inline, "upload": message.upload} if with_payload else {}
        return {
            "job": self._group.job_name(place),
            "key": message.key,
            "state": state,
            "attempts": job.deliveries,
            "due_in_ms": due_in_ms,
            "behind": self._group.job_name(ahead) if ahead is not None and not job.token else "",
            "reason": job.reason,
            "time_ns": message.time_ns,
            "running_ms": max(0, self._now_ms - job.started_ms) if has_start else None,
            **content,
        }

    def _unread_job(self, lane: int, message: StoredMessage) -> PendingMessage:
        return PendingMessage(key_hash(message.key), due_ms=self._group.delay_end_ms(lane, message))

    def _job_ahead(self, place: Place, key: int) -> Place | None:
        """Returns the job whose turn it is among those of a key, unless that is the job at `place`."""
        if not key:
            return None
        first = self._first_pending.get(key)
        if first is None and self._group.parked:
            first = self._jobs.first_of_key(key)
        return first if first != place else None

    def _partition(self, lane: int) -> int | None:
        return lane if lane < len(self._spans) - 1 else None
