"""Removes the jobs of a queue a day after all groups have finished them, and the job rows of deleted groups.

A partition loses messages only at its beginning. An unfinished job among finished ones is therefore *copied*
into a row of each group that still needs it, so that one stuck job does not keep all later ones.

For each hour in which a group has finished jobs, a FINISHED row has the range of their offsets. These rows
only delay the removal. That no unfinished job is lost follows from the groups alone: the removal stops at the
first message that a group has not read, and copies what a group has pending or parked.
"""

import heapq
from collections.abc import Iterator, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import NEVER, ConsumerGroup
from aspenfs.features.topics.core.job_rows import JobRows, RowValues, owner_of, pack_copy, unpack_copy
from aspenfs.features.topics.core.model import INLINE_BYTES_MAX, StoredMessage, TopicState, weight
from aspenfs.features.topics.core.pending_txn import PendingTxn
from aspenfs.limits import MIB
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import prefix_end

FINISHED_KEPT_MS: Final = rows.DAY_MS  # so that an operator can replay yesterday's jobs
_HOUR_MS: Final = 3_600_000
_STEP_ROWS_MAX: Final = 2_000  # messages or rows that one request removes
_STEP_BYTES_MAX: Final = 2 * MIB  # of the messages that one request reads, by `weight`
_COPIED_BYTES_MAX: Final = INLINE_BYTES_MAX  # one request stops copying above this, by `weight`


class _Hour(NamedTuple):
    """What a FINISHED row says about the jobs that a group has finished."""

    key: bytes
    lowest: Sequence[int]  # for each partition, the lowest offset in that hour, or NEVER
    ends: Sequence[int]  # for each partition, the highest offset up to the end of that hour, plus 1

    @property
    def expiry_ms(self) -> int:
        hour = int.from_bytes(self.key[-8:], "big")
        return (hour + 1) * _HOUR_MS + FINISHED_KEPT_MS


def _hours(values: RowValues, topic_id: int, group: ConsumerGroup) -> list[_Hour]:
    prefix = rows.FINISHED + owner_of(topic_id, group)
    return [_Hour(key, *rows.unpack(value)) for key, value in values.scan(prefix, prefix_end(prefix))]


def record_finished(txn: PendingTxn, group: ConsumerGroup, spans: Sequence[rows.MessageSpan]) -> None:
    """Moves `ConsumerGroup.finished` into the FINISHED row of this hour."""
    topic_id = spans[0].topic_id
    partition_count = len(spans) - 1
    key = rows.FINISHED + owner_of(topic_id, group) + pack_u64(txn.now_ms // _HOUR_MS)
    if (value := txn.get(key)) is not None:
        lowest, ends = map(list, rows.unpack(value))
    else:
        earlier = _hours(txn, topic_id, group)
        lowest = [NEVER] * partition_count
        ends = list(earlier[-1].ends) if earlier else [0] * partition_count
        expired = [hour for hour in earlier if hour.expiry_ms <= txn.now_ms]
        if len(expired) > 1:  # the last of them says all that the others do
            txn.drop(expired[0].key, expired[-1].key)
    for lane, offsets in group.finished.items():
        # A redriven job is in another topic, and a copied one has left its partition already.
        if lane < partition_count and offsets.stop > spans[lane].first:
            lowest[lane] = min(lowest[lane], offsets.start)
            ends[lane] = max(ends[lane], offsets.stop)
    group.finished.clear()
    txn.set(key, rows.pack(lowest, ends))


class Removal(NamedTuple):
    """How much of a queue can be removed."""

    ends: Sequence[int]  # for each partition, the offset below which messages can go now
    due_ms: int  # 0 if there are such messages; otherwise the log time at which there may be some


def removal(
    values: RowValues, topic: TopicState, groups: Sequence[ConsumerGroup], now_ms: int, *, is_urgent: bool
) -> Removal:
    """Decides how much of a queue can go. If space is short, that `is_urgent`, and nothing stays a day."""
    firsts = [partition.first for partition in topic.partitions]
    ends = [partition.end for partition in topic.partitions] if groups else firsts
    due_ms = NEVER
    for group in groups:
        finished_ends: Sequence[int] = firsts
        for hour in _hours(values, topic.id, group):
            if is_urgent or hour.expiry_ms <= now_ms:
                finished_ends = hour.ends
            else:
                ends = list(map(min, ends, hour.lowest, strict=False))
                due_ms = min(due_ms, hour.expiry_ms)
        ends = list(map(min, ends, finished_ends, (lane.next for lane in group.lanes), strict=False))
    ends = list(map(max, ends, firsts, strict=False))
    uncopied = sum(len(group.pending) + group.parked - group.copies for group in groups)
    if is_urgent and 2 * uncopied > sum(ends) - sum(firsts):
        # The copies could take more space than the removal frees, so it stops at the first unfinished job.
        for group in groups:
            jobs = JobRows(values, topic.id, group)
            for lane, first in enumerate(firsts):
                ends[lane] = next(jobs.unfinished_offsets(lane, first, ends[lane]), ends[lane])
    return Removal(ends, 0 if ends != firsts else due_ms)


def trim_queue(txn: PendingTxn, name: str, is_urgent: bool) -> bool:
    """Removes some of the messages that `removal` allows. Returns whether more may be due."""
    topic = txn.topic(rows.topic_key(name))
    if topic is None or not topic.is_queue:
        return False
    groups = {key: group for key in txn.keys(rows.group_key(topic.id)) if (group := txn.group(key))}
    ends = removal(txn, topic, list(groups.values()), txn.now_ms, is_urgent=is_urgent).ends
    step = _TrimStep(txn, topic, groups)
    for span, end in zip(rows.spans(topic), ends, strict=True):
        if span.first < end:
            step.trim(span._replace(end=end))
    return step.is_over()


class _TrimStep:
    """One request's part of the removal from a queue. `groups` has all its groups, by their keys."""

    def __init__(self, txn: PendingTxn, topic: TopicState, groups: dict[bytes, ConsumerGroup]) -> None:
        self._txn = txn
        self._topic = topic
        self._groups = groups
        self._removed_count = 0
        self._removed_bytes = 0
        self._copied_bytes = 0

    def is_over(self) -> bool:
        has_removed_enough = self._removed_count >= _STEP_ROWS_MAX or self._removed_bytes >= _STEP_BYTES_MAX
        return has_removed_enough or self._copied_bytes > _COPIED_BYTES_MAX or not self._txn.has_room()

    def trim(self, span: rows.MessageSpan) -> None:
        partition = self._topic.partitions[span.partition]
        for message in self._removable(span):
            self._removed_count += 1
            self._removed_bytes += weight(message)
            partition.first = message.offset + 1
            partition.size -= message.size
            if message.upload:
                self._txn.reference_upload(message.upload, -1)
        if partition.first > span.first:
            self._txn.drop(rows.segment_key(*span[:3]), rows.segment_key(*span[:2], partition.first))

    def _removable(self, span: rows.MessageSpan) -> Iterator[StoredMessage]:
        """Yields each message of `span` once every group that has not finished it has a copy."""
        if self.is_over():
            return
        # The offsets of the unfinished jobs, in order, each with the key of its group.
        unfinished = heapq.merge(
            *(
                zip(self._jobs(group).unfinished_offsets(span.partition, span.first, span.end), repeat(key))
                for key, group in self._groups.items()
            )
        )
        needed = next(unfinished, None)
        for message in rows.messages(self._txn.state, span):
            while needed is not None and needed[0] == message.offset:
                if self.is_over():
                    return  # the next step finds the copies that this one has made
                self._copy(needed[1], message)
                needed = next(unfinished, None)
            yield message
            if self.is_over():
                return

    def _jobs(self, group: ConsumerGroup) -> JobRows:
        return JobRows(self._txn, self._topic.id, group)

    def _copy(self, group_key: bytes, message: StoredMessage) -> None:
        group = self._groups[group_key]
        key = self._jobs(group).key(rows.COPY, (message.partition, message.offset))
        if self._txn.get(key) is not None:
            return
        self._txn.set(key, pack_copy(message))
        if message.upload:
            self._txn.reference_upload(message.upload, 1)
        group.copies += 1
        group.copied_bytes += message.size
        self._txn.set(group_key, group)  # so that `has_room` counts this row
        self._copied_bytes += weight(message)


def discard_jobs(txn: PendingTxn, marker: bytes) -> bool:
    """Removes some job rows of the deleted group or topic that a DISCARDED row names.

    Returns whether more may remain.
    """
    owner = marker.removeprefix(rows.DISCARDED)
    for key, value in txn.scan(rows.COPY + owner, prefix_end(rows.COPY + owner)):
        if not txn.has_room():
            return True
        txn.set(key, None)
        if upload := unpack_copy(value).upload:
            txn.reference_upload(upload, -1)
    for kind in rows.SMALL_JOB_ROWS:
        keys = [key for key, _ in islice(rows.under(txn.state, kind + owner), _STEP_ROWS_MAX)]
        if keys:
            txn.drop(keys[0], keys[-1] + b"\0")
        if len(keys) == _STEP_ROWS_MAX:
            return True
    txn.set(marker, None)
    return False
