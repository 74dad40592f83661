"""The checks of `aspen check` for topics: offsets without holes, sizes, groups and their parked jobs, and the
reference counts of uploads.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import ConsumerGroup, Place
from aspenfs.features.topics.core.job_rows import JobRows, StoredValues, unpack_copy
from aspenfs.features.topics.core.model import TopicState
from aspenfs.state_machine.types import RowReader


def faults(state: RowReader) -> Iterator[tuple[str, str]]:
    """Yields the location and description of each inconsistency. `state` must not change meanwhile."""
    named: Counter[bytes] = Counter()
    for key, row in chain(rows.under(state, rows.TOPIC), rows.under(state, rows.DELETED)):
        name = key[len(rows.TOPIC) :].decode(errors="replace") if key.startswith(rows.TOPIC) else "(deleted)"
        try:
            topic = rows.unpack_topic(row.value)
            for text in chain(_partitions(state, topic, named), _groups(state, topic)):
                yield f"topics/{name}", text
        except (errors.Corrupt, ValueError, TypeError) as error:
            yield f"topics/{name}", str(error)
    for key, row in rows.under(state, rows.COPY):  # also of deleted groups, which still hold their uploads
        try:
            if upload := unpack_copy(row.value).upload:
                named[upload] += 1
        except (errors.Corrupt, TypeError) as error:
            yield f"topics: copy {key.hex()}", str(error)
    for key, row in rows.under(state, rows.UPLOAD):
        upload = key.removeprefix(rows.UPLOAD)
        count = int.from_bytes(row.value[:8], "little")
        references = named.pop(upload, 0)
        # An upload must have a row in UNUSED exactly if no message names it.
        if count != references or (state.get(rows.UNUSED + upload) is None) != bool(references):
            yield (
                f"topics: payload {upload.hex()}",
                f"{references} messages name it, which its rows do not record",
            )
    for upload in named:
        yield f"topics: payload {upload.hex()}", "a message names it, but it is missing"


def _partitions(state: RowReader, topic: TopicState, named: Counter[bytes]) -> Iterator[str]:
    for partition, span in zip(topic.partitions, rows.spans(topic), strict=True):
        count = size = 0
        for message in rows.messages(state, span):
            count += 1
            size = size + message.size
            if message.upload:
                named[message.upload] += 1
        if (count, size) != (span.end - span.first, partition.size):
            yield (
                f"partition {span.partition} has {count} messages of {size} bytes, "
                f"and should have {span.end - span.first} of {partition.size}"
            )


def _groups(state: RowReader, topic: TopicState) -> Iterator[str]:
    prefix = rows.group_key(topic.id)
    for key, row in rows.under(state, prefix):
        name = key[len(prefix) :].decode()
        group = rows.unpack_group(row.value)
        for lane, span in zip(group.lanes, rows.lanes(topic, group, None), strict=True):
            if lane.next > span.end:
                yield f"group {name} is beyond the end of partition {span.partition}"
            if lane.owner and lane.owner not in group.members:
                yield f"in group {name}, the owner of partition {span.partition} is not a member"
        if group.id:
            for text in chain(_parked_jobs(state, topic, group), _copies(state, topic, group)):
                yield f"in group {name}, {text}"


def _parked_jobs(state: RowReader, topic: TopicState, group: ConsumerGroup) -> Iterator[str]:
    """Checks the group's counts against its parked jobs, and that each of them will get its turn."""
    jobs = JobRows(StoredValues(state), topic.id, group)
    busy_keys = {message.key for message in group.pending.values()} | set(group.unsettled.values())
    failing = 0
    for number, lane in enumerate(group.lanes):
        count = 0
        for offset in jobs.parked_offsets(number):
            place = number, offset
            job = jobs.stored(place)
            assert job is not None
            if count == 0 and offset != lane.parked_from:
                yield f"the parked jobs of lane {number} begin at {offset}, not at {lane.parked_from}"
            count += 1
            failing += job.has_failed
            if job.key and state.get(jobs.index_key(rows.CHAIN, job.key, place)) is None:
                yield f"the parked job {number}/{offset} is missing from the jobs of its key"
            has_turn = not job.key or (job.key not in busy_keys and jobs.first_of_key(job.key) == place)
            if has_turn and state.get(jobs.index_key(rows.DUE, job.due_ms, place)) is None:
                yield f"the parked job {number}/{offset} will never be due"
        if count != lane.parked:
            yield f"lane {number} has {count} parked jobs, and should have {lane.parked}"
    if failing != group.parked_failing:
        yield f"{failing} parked jobs have failed, but {group.parked_failing} are counted"
    for kind in (rows.JOB, rows.DUE, rows.CHAIN, rows.FAILED):
        for key, _ in rows.under(state, jobs.prefix(kind)):
            place = jobs.place_of(key)
            if place not in group.unsettled and (place in group.pending or jobs.parked(place) is None):
                yield f"the job {place[0]}/{place[1]} has a row, although it is not parked"


def _copies(state: RowReader, topic: TopicState, group: ConsumerGroup) -> Iterator[str]:
    """Checks that each unfinished job of a queue has its message, and that no finished one has a copy."""
    jobs = JobRows(StoredValues(state), topic.id, group)

    def is_unfinished(place: Place) -> bool:
        return place in group.pending or jobs.parked(place) is not None

    count = 0
    for key, _ in rows.under(state, jobs.prefix(rows.COPY)):
        count += 1
        place = jobs.place_of(key)
        if place not in group.unsettled and not is_unfinished(place):
            yield f"the finished job {place[0]}/{place[1]} still has a copy"
    if count != group.copies:
        yield f"there are {count} copies of jobs, and should be {group.copies}"
    for span in rows.spans(topic) if topic.is_queue else ():
        if group.lanes[span.partition].next < span.first:
            yield f"unread jobs of partition {span.partition} were removed"
        for offset in jobs.unfinished_offsets(span.partition, 0, span.first):
            if jobs.copy((span.partition, offset)) is None:
                yield f"the unfinished job {span.partition}/{offset} was removed"
