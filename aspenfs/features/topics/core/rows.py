"""The keys and values of topics, in the keyspace `q/`, and functions that read them.

`requests.py` changes them, and docs/dev/design/events.md describes them. The comment of each prefix below
says what follows it in a key, and then what the row holds.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.topics.core.group import ConsumerGroup, GroupMember, Lane, PendingMessage
from aspenfs.features.topics.core.model import (
    GroupSettings,
    Partition,
    StoredMessage,
    TopicSettings,
    TopicState,
    delay_ms,
)
from aspenfs.state_machine.keys import TOPICS_CLOCK, pack_u64
from aspenfs.state_machine.types import Record, RowReader, prefix_end

KEYSPACE: Final = b"q/"
CLOCK: Final = TOPICS_CLOCK  # log time, last token; the sequencer's transactions compare and first write it
TOPIC: Final = b"q/t"  # name
DELETED: Final = b"q/x"  # topic id: a deleted topic whose messages are still to be removed
GROUP: Final = b"q/g"  # topic id, name
NOTES: Final = b"q/s"  # topic id, name: the fields of a group that release 0.2.0 would not accept in its row
SEGMENT: Final = b"q/m"  # topic id, partition, offset of the last message
# The rows of a group's jobs (`job_rows.py`). Each prefix is followed by the ids of the topic and the group.
JOB: Final = b"q/j"  # lane, offset: a parked job
DUE: Final = b"q/d"  # log time, lane, offset: a parked job that is not behind its key
CHAIN: Final = b"q/k"  # hash of the key, lane, offset: a parked job with a key
FAILED: Final = b"q/f"  # log time of the first failure, lane, offset: a parked job of a queue that has failed
HELD: Final = b"q/l"  # hash of the key: the end of the last publisher's delay among its parked jobs
COPY: Final = b"q/o"  # lane, offset: the message of an unfinished job that has left its partition
FINISHED: Final = b"q/h"  # hour of log time: the offsets between which jobs of a queue were finished
DISCARDED: Final = b"q/y"  # those ids, or the topic's alone: deleted, and such rows are still to be removed
PRODUCER: Final = b"q/p"  # day of log time, topic id, name; `producers.py` has further rows here
NODE: Final = b"q/n"  # node id: the results of its last batch of requests
UPLOAD: Final = b"q/b"  # upload id: UPLOAD_HEAD, then the digests of the chunks
UNUSED: Final = b"q/u"  # upload id: no message names it; the log time at which it is removed
SMALL_JOB_ROWS: Final = JOB, DUE, CHAIN, FAILED, HELD, FINISHED  # those that hold no message

FORMAT: Final = 1
UPLOAD_HEAD: Final = Struct("<qq")  # messages that name it, bytes
DAY_MS: Final = 86_400_000
_DIGEST_BYTES: Final = 32
_OLD_PENDING_FIELDS: Final = 5  # of a `PendingMessage`, below feature level 11
_UNTIMED_JOB_FIELDS: Final = 7  # of a `PendingMessage` without the times of feature level 12
_SEGMENT_HEAD_BYTES: Final = 11  # the array's header, FORMAT and time_ns

_packer = msgpack.Packer()


class MessageSpan(NamedTuple):
    """The messages [first, end) of one partition."""

    topic_id: int
    partition: int
    first: int
    end: int


def _name(name: str) -> bytes:
    """Encodes any text as part of a key. An invalid name gives a key that no row has."""
    return name[:256].encode("ascii", "replace")


def topic_key(name: str) -> bytes:
    return TOPIC + _name(name)


def group_key(topic_id: int, name: str = "") -> bytes:
    return GROUP + pack_u64(topic_id) + _name(name)


def notes_key(group: bytes) -> bytes:
    """Returns the key of a group's NOTES row for its key from `group_key`, or for a prefix of that."""
    return NOTES + group.removeprefix(GROUP)


def overdue_key(group: bytes) -> bytes:
    """Returns the key of the row with `ConsumerGroup.overdue`, which releases up to 0.5.0 do not read."""
    return notes_key(group) + b"/overdue"


def last_skip_key(group: bytes) -> bytes:
    """Returns the key of the row with `ConsumerGroup.skipped` and the time at which that last rose.

    Releases up to 0.6.0 do not read it.
    """
    return notes_key(group) + b"/skipped"


def segment_key(topic_id: int, partition: int, last: int) -> bytes:
    return SEGMENT + pack_u64(topic_id) + partition.to_bytes(2, "big") + pack_u64(last)


def under(state: RowReader, prefix: bytes) -> Iterator[tuple[bytes, Record]]:
    return state.scan(prefix, prefix_end(prefix))


def pack(*fields: Any) -> bytes:
    packed: bytes = _packer.pack((FORMAT, *fields))
    return packed


def _decoded[Value](value: bytes, make: Callable[..., Value]) -> Value:
    try:
        form, *fields = msgpack.unpackb(value, use_list=False)
        if form != FORMAT:
            raise ValueError(f"format {form!r:.20}")
        return make(*fields)
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise damaged(f"a row cannot be decoded ({error})") from None


def damaged(what: str) -> errors.Corrupt:
    return errors.Corrupt("topics", 0, what, "run `aspen check`")


def unpack(value: bytes) -> tuple[Any, ...]:
    return _decoded(value, lambda *fields: fields)


# A listing, and a reader of single messages, needs the same row for each message in it.
_unpack_segment = lru_cache(2)(unpack)


def _partition_fields(partition: Partition) -> tuple[int, ...]:
    extent = partition.first, partition.end, partition.size
    return (*extent, partition.delayed) if partition.delayed else extent  # 0.10.0 accepts no further field


def job_fields(job: PendingMessage) -> tuple[Any, ...]:
    """Returns the stored fields of a pending or parked job. Release 0.10.0 would not accept the last two."""
    return job if job.started_ms or job.held_ms else job[:_UNTIMED_JOB_FIELDS]


def pack_topic(topic: TopicState) -> bytes:
    fields = topic.id, topic.settings, list(map(_partition_fields, topic.partitions)), topic.turn
    return pack(*fields, True) if topic.is_queue else pack(*fields)  # 0.9.0 accepts no further field


def unpack_topic(value: bytes) -> TopicState:
    def make(topic_id: int, settings: Any, partitions: Any, turn: int, is_queue: bool = False) -> TopicState:
        return TopicState(
            topic_id, TopicSettings(*settings), [Partition(*fields) for fields in partitions], turn, is_queue
        )

    return _decoded(value, make)


def pack_group(group: ConsumerGroup) -> bytes:
    lanes = [
        (lane.next, lane.owner, lane.target, lane.token, lane.failures, lane.due_ms) for lane in group.lanes
    ]
    counters = group.token, group.generation, group.redriven, group.skipped, group.turn
    fields = group.settings, lanes, counters, list(group.members.items())
    if not group.id:  # the form that releases up to 0.9.0 can read
        return pack(
            *fields, [(place, message[:_OLD_PENDING_FIELDS]) for place, message in group.pending.items()]
        )
    parked_lanes = [
        (number, lane.parked, lane.parked_from, lane.void_from, lane.void_end)
        for number, lane in enumerate(group.lanes)
        if lane.parked or lane.void_end
    ]
    jobs = (
        group.id,
        group.is_queue,
        group.is_retry_turn,
        group.parked_failing,
        group.next_due_ms,
        group.copies,
        group.copied_bytes,
    )
    pending = [(place, job_fields(job)) for place, job in group.pending.items()]
    return pack(*fields, pending, jobs, parked_lanes, list(group.unsettled.items()))


def unpack_group(value: bytes) -> ConsumerGroup:
    def make(
        settings: Any,
        lanes: Any,
        counters: tuple[int, int, int, int, int],
        members: Any,
        pending: Any,
        jobs: Any = (),
        parked_lanes: Any = (),
        unsettled: Any = (),
    ) -> ConsumerGroup:
        group = ConsumerGroup(
            GroupSettings(*settings),
            [Lane(*lane) for lane in lanes],
            *counters,
            {token: GroupMember._make(member) for token, member in members},
            {place: PendingMessage(*fields) for place, fields in pending},
            unsettled=dict(unsettled),
        )
        if jobs:
            (
                group.id,
                group.is_queue,
                group.is_retry_turn,
                group.parked_failing,
                group.next_due_ms,
                group.copies,
                group.copied_bytes,
            ) = jobs
        for number, *fields in parked_lanes:
            lane = group.lanes[number]
            lane.parked, lane.parked_from, lane.void_from, lane.void_end = fields
            group.parked += lane.parked
        return group

    return _decoded(value, make)


def pack_notes(group: ConsumerGroup) -> bytes | None:
    """Encodes a group's NOTES row. Returns None if the group needs none."""
    held = [(at, lane.token, lane.held) for at, lane in enumerate(group.lanes) if lane.held > lane.next]
    return pack(group.reported, held) if group.reported or group.is_partitioned else None


def unpack_notes(value: bytes | None) -> tuple[int, dict[tuple[int, int], int]]:
    """Decodes a NOTES row. Returns `ConsumerGroup.reported`, and `Lane.held` by lane and token.

    A leader with release 0.2.0 changes a group without its notes, so an entry is valid only while its token
    is.
    """
    if value is None:
        return 0, {}
    return _decoded(value, lambda reported, held: (reported, {(at, token): end for at, token, end in held}))


def pack_overdue(group: ConsumerGroup) -> bytes | None:
    return pack(list(group.overdue.items())) if group.overdue else None


def unpack_overdue(value: bytes | None) -> dict[int, int]:
    return {} if value is None else _decoded(value, dict)


def digests(upload: bytes) -> list[bytes]:
    return [upload[at : at + _DIGEST_BYTES] for at in range(UPLOAD_HEAD.size, len(upload), _DIGEST_BYTES)]


def spans(topic: TopicState) -> list[MessageSpan]:
    return [
        MessageSpan(topic.id, index, partition.first, partition.end)
        for index, partition in enumerate(topic.partitions)
    ]


def lanes(topic: TopicState, group: ConsumerGroup, dead: TopicState | None) -> Sequence[MessageSpan]:
    """Returns the messages of each lane of a group: the partitions, and then the redriven dead letters."""
    first = min(dead.partitions[0].first, group.redriven) if dead else group.redriven
    return [*spans(topic), MessageSpan(dead.id if dead else 0, 0, first, group.redriven)]


def messages(state: RowReader, span: MessageSpan, offset: int = 0) -> Iterator[StoredMessage]:
    """Yields the stored messages of `span` from `offset` on. Raises Corrupt at a gap."""
    topic_id, partition, first, end = span
    offset = max(offset, first)
    if offset >= end:
        return
    # A segment's key ends in the offset of its last message, so the scan begins at the one with `offset`.
    segments = state.scan(segment_key(topic_id, partition, offset), segment_key(topic_id, partition + 1, 0))
    for key, record in segments:
        time_ns, log_ms, entries, *_ = _unpack_segment(record.value)
        begin = int.from_bytes(key[-8:], "big") + 1 - len(entries)
        if begin > offset:
            raise damaged(f"offsets {offset} to {begin - 1} of partition {partition} are missing")
        for entry in entries[offset - begin :]:
            yield StoredMessage(partition, offset, time_ns, log_ms, *entry)
            offset += 1
            if offset == end:
                return


def delayed_count(state: RowReader, topic: TopicState, index: int, offset: int) -> int:
    """Counts the jobs of a queue's partition from `offset` on that were published with a delay.

    A segment has `Partition.delayed` as it was after its last message, so only one is read.
    """
    partition = topic.partitions[index]
    if not partition.delayed:
        return 0
    for key, record in state.scan(segment_key(topic.id, index, offset), segment_key(topic.id, index + 1, 0)):
        _, _, entries, *further = _unpack_segment(record.value)
        in_later_segments = partition.delayed - int(further[0] if further else 0)
        count_from_offset = int.from_bytes(key[-8:], "big") + 1 - offset
        in_this_segment = sum(1 for _, _, headers, *_ in entries[-count_from_offset:] if delay_ms(headers))
        return in_this_segment + in_later_segments
    return 0


def published_ns(state: RowReader, span: MessageSpan, offset: int) -> int | None:
    """Returns when the first message of `span` from `offset` on was published, or None.

    It decodes only the row's header.
    """
    topic_id, partition, first, end = span
    offset = max(offset, first)
    segments = state.scan(segment_key(topic_id, partition, offset), segment_key(topic_id, partition + 1, 0))
    if offset >= end or (row := next(segments, None)) is None:
        return None
    head = msgpack.Unpacker(max_buffer_size=_SEGMENT_HEAD_BYTES)
    head.feed(row[1].value[:_SEGMENT_HEAD_BYTES])
    try:
        head.read_array_header()
        head.skip()
        return int(head.unpack())
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise damaged(f"a row cannot be decoded ({error})") from None


def no_topic(name: str) -> errors.NotFound:
    return errors.NotFound(
        f"no topic {name!r:.260}: `aspen topic list` shows all, `aspen topic create` makes one"
    )


def has_no_jobs(topic: str, name: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(
        f"group {name} is partitioned, and tracks no single jobs: `aspen topic lag {topic} {name}` shows its "
        "offsets, and `aspen topic group seek` moves them"
    )


def no_group(topic: str, name: str) -> errors.NotFound:
    return errors.NotFound(f"topic {topic} has no group {name!r:.80}: `aspen topic groups {topic}` shows all")
