"""Evaluates each kind of request on the pending transaction.

A request is the name of one of these functions, and its arguments. `api.py` describes each, and has already
checked the arguments. A function that raises does so before its first change, so the transaction stays
consistent. Results are plain data, because they are stored and sent to other nodes.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final
from zlib import crc32

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.topics.core import model, retention, rows
from aspenfs.features.topics.core.group import ConsumerGroup, Lane, Receipt
from aspenfs.features.topics.core.model import (
    GroupSettings,
    Partition,
    TopicMessage,
    TopicSettings,
    TopicState,
)
from aspenfs.features.topics.core.pending_txn import PendingTxn
from aspenfs.features.topics.core.producers import Producer
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import prefix_end

_BURIED_MAX: Final = 100  # dead letters that one request copies


def _topic(draft: PendingTxn, name: str) -> TopicState:
    topic = draft.topic(rows.topic_key(name))
    if topic is None:
        raise rows.no_topic(name)
    return topic


def create(draft: PendingTxn, name: str, partitions: int, settings: Mapping[str, Any]) -> None:
    if draft.topic(rows.topic_key(name)):
        raise errors.AlreadyExists(f"topic {name} exists: `aspen topic set` changes its settings").because(
            Reason.TOPIC_EXISTS
        )
    topic_keys = [key for key in draft.keys(rows.TOPIC) if not key.endswith(model.DEAD_SUFFIX.encode())]
    if len(topic_keys) >= model.TOPICS_MAX:  # those of dead letters do not count
        raise errors.TooLarge(f"a cluster has at most {model.TOPICS_MAX} topics: delete one")
    topic = TopicState(draft.new_token(), TopicSettings(**settings), [Partition() for _ in range(partitions)])
    draft.set(rows.topic_key(name), topic)


def configure(draft: PendingTxn, name: str, settings: Mapping[str, Any]) -> None:
    topic = _topic(draft, name)
    topic.settings = topic.settings._replace(**settings)


def delete(draft: PendingTxn, name: str) -> None:
    topic = _topic(draft, name)
    draft.set(rows.topic_key(name), None)
    # `retention.trim` removes its messages in steps.
    draft.set(rows.DELETED + pack_u64(topic.id), topic)
    for prefix in (rows.group_key(topic.id), rows.notes_key(rows.group_key(topic.id))):
        draft.drop(prefix, prefix_end(prefix))


def publish(
    draft: PendingTxn,
    name: str,
    messages: Sequence[Any],
    producer: bytes,
    sequence: int,
    caller: bytes | None = None,
) -> tuple[list[Any], int]:
    """Appends the messages that are new. Returns the places of all, and how many were repeated."""
    topic = _topic(draft, name)
    draft.published.add(name)
    if not producer:
        return _append(draft, topic, messages), 0
    known = Producer(draft, topic.id, producer, caller)
    places = known.repeated(sequence, messages)
    repeated = len(places)
    if repeated < len(messages):
        places += _append(draft, topic, messages[repeated:])
        known.record(sequence, messages, places)
    return places, repeated


def _append(draft: PendingTxn, topic: TopicState, fields: Sequence[Any]) -> list[tuple[int, int]]:
    draft.require_space()
    messages = list(map(TopicMessage._make, fields))
    count = len(topic.partitions)
    places = []
    if any(message.upload and draft.get(rows.UPLOAD + message.upload) is None for message in messages):
        raise errors.NotFound("the upload of a payload has expired: publish the message again")
    for message in messages:
        if message.key:
            index = crc32(message.key) % count
        else:
            index = topic.turn  # messages without a key go to the partitions in turn
            topic.turn = (index + 1) % count
        places.append((index, draft.append(topic, index, message)))
    return places


# --- groups ---


def create_group(
    draft: PendingTxn, topic: str, name: str, from_end: bool, settings: Mapping[str, Any]
) -> None:
    state = _topic(draft, topic)
    if draft.group(rows.group_key(state.id, name)):
        raise errors.AlreadyExists(
            f"topic {topic} has a group {name}: `aspen topic group set` changes it"
        ).because(Reason.GROUP_EXISTS)
    if len(draft.keys(rows.group_key(state.id))) >= model.GROUPS_MAX:
        raise errors.TooLarge(f"a topic has at most {model.GROUPS_MAX} groups: delete one")
    dead = _dead(draft, topic, name)  # of a former group of that name
    redriven = dead.partitions[0].end if dead else 0
    lanes = [Lane(partition.end if from_end else partition.first) for partition in state.partitions]
    lanes.append(Lane(redriven))
    group = ConsumerGroup(GroupSettings(**settings), lanes, draft.new_token(), redriven=redriven)
    draft.set(rows.group_key(state.id, name), group)


def _dead(draft: PendingTxn, topic: str, name: str) -> TopicState | None:
    return draft.topic(rows.topic_key(model.dead_topic(topic, name)))


def _group(draft: PendingTxn, topic: str, name: str) -> tuple[ConsumerGroup, Sequence[rows.MessageSpan]]:
    """Returns a group, advanced to the current log time, and the range of messages in each of its lanes."""
    state = _topic(draft, topic)
    group = draft.group(rows.group_key(state.id, name))
    if group is None:
        raise rows.no_group(topic, name)
    lanes = rows.lanes(state, group, _dead(draft, topic, name))
    group.advance(draft.now_ms, [lane.first for lane in lanes])
    return group, lanes


def configure_group(draft: PendingTxn, topic: str, name: str, settings: Mapping[str, Any]) -> None:
    group, _ = _group(draft, topic, name)
    if settings.get("mode", group.settings.mode) != group.settings.mode:
        raise errors.InvalidArgument(f"group {name} is always {group.settings.mode}: create another group")
    group.settings = group.settings._replace(**settings)


def delete_group(draft: PendingTxn, topic: str, name: str) -> None:
    _group(draft, topic, name)  # raises NotFound
    draft.set(rows.group_key(_topic(draft, topic).id, name), None)


def join(draft: PendingTxn, topic: str, name: str, member: str) -> int:
    return _group(draft, topic, name)[0].join(member, draft.now_ms)


def heartbeat(draft: PendingTxn, topic: str, name: str, member: int) -> int:
    group, _ = _group(draft, topic, name)
    group.heartbeat(member, draft.now_ms)
    return group.generation


def hold(draft: PendingTxn, topic: str, name: str, member: int, lasts: Sequence[Any]) -> None:
    _group(draft, topic, name)[0].hold(member, map(Receipt._make, lasts))


def release(draft: PendingTxn, topic: str, name: str, member: int) -> None:
    _group(draft, topic, name)[0].release(member)


def leave(draft: PendingTxn, topic: str, name: str, member: int) -> None:
    _group(draft, topic, name)[0].leave(member)


def lease(draft: PendingTxn, topic: str, name: str, limit: int, waiter: int) -> None:
    """Puts up to `limit` messages in flight for a waiting consumer, which finds them in the group's row."""
    _lease(draft, *_group(draft, topic, name), limit, waiter)


def lease_ahead(draft: PendingTxn, topic: str, name: str, limit: int, waiter: int) -> bool:
    """Does `lease` for a consumer on the waitlist, without a request. Returns whether it has messages."""
    group, lanes = _group(draft, topic, name)
    return group.can_deliver_ahead() and _lease(draft, group, lanes, limit, waiter)


def _lease(
    draft: PendingTxn, group: ConsumerGroup, lanes: Sequence[rows.MessageSpan], limit: int, waiter: int
) -> bool:
    def keys(lane: int, offset: int) -> Iterator[tuple[int, int]]:
        for key, size in draft.message_keys(lanes[lane], offset):
            yield (crc32(key) + 1 if key else 0), size

    if group.is_partitioned:
        return False
    has_messages = group.in_flight_for(waiter) or group.lease(limit, draft.now_ms, keys, waiter)
    if has_messages:
        draft.served.add(waiter)
    return bool(has_messages)


def give_back(draft: PendingTxn, topic: str, name: str, waiters: Sequence[int]) -> None:
    group, _ = _group(draft, topic, name)
    for waiter in waiters:
        group.give_back(waiter)


def decide(
    draft: PendingTxn, topic: str, name: str, verdict: str, receipts: Sequence[Any], delay_ms: int
) -> list[bool]:
    """Applies a verdict (ack, nack or extend) to each receipt. Returns for each whether it was valid."""
    group, lanes = _group(draft, topic, name)

    def apply_verdict(receipt: Receipt) -> bool:
        if receipt.lane >= len(lanes) or receipt.offset >= lanes[receipt.lane].end:
            return False
        if (pending := group.pending.get(receipt[:2])) and pending.token:
            draft.served.add(pending.waiter)  # a former leader may have made the delivery
        if verdict == "nack":
            due_ms = draft.now_ms + delay_ms if delay_ms else 0
            return group.nack(receipt, due_ms)
        return group.ack(receipt) if verdict == "ack" else group.extend(receipt, draft.now_ms)

    validity = [apply_verdict(Receipt(*fields)) for fields in receipts]
    if verdict == "nack":
        with suppress(errors.NoSpace):  # maintenance makes the dead letters when there is room
            tend(draft, topic, name)
    return validity


def tend(draft: PendingTxn, topic: str, name: str) -> None:
    """Expires a group's deadlines and sessions, and makes dead letters of some exhausted messages."""
    group, lanes = _group(draft, topic, name)
    size = 0
    for lane, offset in group.exhausted()[:_BURIED_MAX]:
        message = next(rows.messages(draft.state, lanes[lane], offset), None)
        if message is None or size > model.INLINE_BYTES_MAX:
            return
        draft.require_space()
        size += model.weight(message)
        dead = _dead(draft, topic, name)
        if dead is None:
            # Its offsets continue after those of a deleted one, so the group's last lane never goes back.
            dead = TopicState(draft.new_token(), TopicSettings(), [Partition(group.redriven, group.redriven)])
            draft.set(rows.topic_key(model.dead_topic(topic, name)), dead)
        if draft.notes_overdue:
            group.note_dead_letter((lane, offset), dead.partitions[0].end)
        deliveries = group.take_dead_letter((lane, offset))
        headers = {**message.headers, "aspen-deliveries": b"%d" % deliveries}
        if lane < len(lanes) - 1:  # a redriven message, in the last lane, has its origin already
            headers["aspen-origin"] = f"{topic}/{lane}/{offset}".encode()
        draft.append(dead, 0, TopicMessage(message.inline, message.key, headers, message.upload))


def redrive(draft: PendingTxn, topic: str, name: str) -> int:
    group, _ = _group(draft, topic, name)
    dead = _dead(draft, topic, name)
    return group.redrive(dead.partitions[0].first, dead.partitions[0].end) if dead else 0


def seek(draft: PendingTxn, topic: str, name: str, to: int | str, partition: int | None) -> list[Any]:
    """Moves a group. Returns each moved partition, with its committed offset before and after."""
    group, lanes = _group(draft, topic, name)
    spans = lanes[:-1]  # without the lane of redriven dead letters
    if partition is not None:
        if partition >= len(spans):
            raise errors.NotFound(f"topic {topic} has the partitions 0 to {len(spans) - 1}")
        spans = [spans[partition]]
    if isinstance(to, int):
        if len(spans) > 1:
            raise errors.InvalidArgument(f"each partition of {topic} has its own offsets: name a partition")
        if not spans[0].first <= to <= spans[0].end:
            raise errors.InvalidArgument(
                f"partition {spans[0].partition} of {topic} begins at offset {spans[0].first} "
                f"and ends at {spans[0].end}: name an offset in that range"
            )
    former = group.committed()
    moves = []
    for span in spans:
        if isinstance(to, int):
            offset = to
        elif to == model.START:
            offset = span.first
        else:
            offset = span.end
        group.seek(span.partition, offset)
        moves.append((span.partition, former[span.partition], offset))
    return moves


def report_gap(draft: PendingTxn, topic: str, name: str) -> int:
    group, _ = _group(draft, topic, name)
    count = max(0, group.skipped - group.reported)
    group.reported = group.skipped
    return count


_ALL: Final[Sequence[Callable[..., Any]]] = (
    create, configure, delete, publish, create_group, configure_group, delete_group, join, heartbeat, release,
    hold, leave, lease, give_back, decide, tend, redrive, seek, report_gap, retention.trim, retention.sweep,
)  # fmt: skip
BY_NAME: Final = {function.__name__: function for function in _ALL}
