"""The value types of topics (messages, settings, names), their limits, and every check that needs no state.

The `aspen` command imports this file, so it must stay quick to import.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from aspenfs import errors
from aspenfs.formats.text import json_bytes
from aspenfs.limits import (
    KIB,
    MIB,
    NAME_BYTES_MAX,
    TOPIC_BATCH_MESSAGES_MAX,
    TOPIC_INLINE_BYTES_MAX,
    TXN_BYTES_MAX,
    TXN_OPS_MAX,
)

TOPICS_MAX: Final = 1_024  # without those for dead letters; a new leader reads them all
PARTITIONS_MAX: Final = 100  # one transaction can write to all of them
GROUPS_MAX: Final = 256  # of one topic
MEMBERS_MAX: Final = 256  # of one group, which is one row
PENDING_MAX: Final = 1_000  # unacknowledged messages that the row of a group tracks
REASON_BYTES_MAX: Final = 256  # of the reason of a failure; a group's row may hold one for each message
BACKOFF_MS_MIN: Final = 1_000  # in a queue, after a job's first failure; it doubles with each further one
BACKOFF_MS_MAX: Final = 3_600_000  # so the jobs of a long outage run within an hour of its end
_GOLDEN_PER_MILLION: Final = 618_033  # the multiples of the golden ratio keep neighbouring tokens far apart
USERS_MAX: Final = 64  # entries in a list of publishers or consumers
KEY_BYTES_MAX: Final = 1 * KIB
HEADERS_MAX: Final = 32
HEADER_BYTES_MAX: Final = 16 * KIB  # all names and values of one message
INLINE_BYTES_MAX: Final = TOPIC_INLINE_BYTES_MAX
PAYLOAD_BYTES_MAX: Final = 64 * MIB  # one transaction can release all of its chunks
BATCH_MESSAGES_MAX: Final = TOPIC_BATCH_MESSAGES_MAX
BATCH_BYTES_MAX: Final = 900 * KIB  # by `weight`; the rest of a transaction is for the other rows
SEGMENT_BYTES: Final = 64 * KIB  # of messages in one row, which is decoded to read any of them
DELAY_MS_MAX: Final = 7 * 86_400_000  # of timeouts and delays
WAIT_MS_MAX: Final = 60_000  # of one request for messages
NUMBER_MAX: Final = (1 << 62) - 1
DEAD_SUFFIX: Final = ".dead"
DELAY_HEADER: Final = "aspen-delay-ms"  # a queue delivers the job so long after it was published
COMPETING = "competing"
PARTITIONED = "partitioned"
# A group can be moved to these places, or to an offset.
START = "start"
END = "end"

assert BATCH_BYTES_MAX + 128 * KIB < TXN_BYTES_MAX
assert PARTITIONS_MAX + BATCH_BYTES_MAX // SEGMENT_BYTES + 12 <= TXN_OPS_MAX

# Maps each kind of name to its pattern, and to that rule in words.
_NAMES: Final = {
    "topic": (r"\w[\w.-]{0,127}", "1 to 128 letters, digits, '_', '-' and '.'"),
    "group": (r"\w[\w-]{0,63}", "1 to 64 letters, digits, '_' and '-'"),
    "member": (r"\w[\w.-]{0,95}", "1 to 96 letters, digits, '_', '-' and '.'"),
    "header": (r"\w[\w.-]{0,127}", "1 to 128 letters, digits, '_', '-' and '.'"),
}


class TopicMessage(NamedTuple):
    """A message as a producer publishes it. A large one has no `payload`, but the id from `Topics.upload` in
    `upload`.
    """

    payload: bytes
    key: bytes = b""
    headers: Mapping[str, bytes] = {}
    upload: bytes = b""


class StoredMessage(NamedTuple):
    """A message as stored in its partition. `Topics.payload` returns its `size` bytes, from `inline` or
    `upload`.
    """

    partition: int
    offset: int
    time_ns: int  # the leader's wall clock, for people
    log_ms: int  # log time, for retention
    inline: bytes
    key: bytes
    headers: Mapping[str, bytes]
    upload: bytes
    size: int


class MessageDelivery(NamedTuple):
    """A message handed to a consumer. `token` is greater for each later holder of that message."""

    id: str
    attempt: int
    message: StoredMessage
    token: int

    def facts(self, gap: int) -> dict[str, Any]:
        """Returns all but the id and the payload as JSON. `gap` is the count of `Topics.report_gap`."""
        message = self.message
        return {
            "attempt": self.attempt,
            "token": self.token,
            "partition": message.partition,
            "offset": message.offset,
            "time_ns": message.time_ns,
            "size": message.size,
            "gap": gap,
            **json_bytes("key", message.key),
            "headers": [
                {"name": name, **json_bytes("value", value)} for name, value in message.headers.items()
            ],
        }


class Published(NamedTuple):
    """The result of publishing a batch."""

    places: Sequence[tuple[int, int] | None]  # (partition, offset) of each message; None if that is unknown
    repeated: int  # how many were skipped: the first ones, and those that a queue has from another user


class TopicSettings(NamedTuple):
    """The retention limits and access lists of a topic.

    The limits hold for each partition; 0 means no limit. Users are `uid:N`, `gid:N` or `all`.
    """

    max_age_ms: int = 0
    max_messages: int = 0
    max_bytes: int = 0
    publishers: Sequence[str] = ()
    consumers: Sequence[str] = ()

    def allows(self, act: Literal["publish", "consume"], uid: int, in_group: Callable[[int], bool]) -> bool:
        """Whether a user of the mount is on the list for `act`. Root and the daemon's user need not be."""
        for user in self.publishers if act == "publish" else self.consumers:
            if user in ("all", f"uid:{uid}"):
                return True
            if user.startswith("gid:") and in_group(int(user.removeprefix("gid:"))):
                return True
        return False


class GroupSettings(NamedTuple):
    """The settings of a consumer group.

    `timeout_ms` is the time to acknowledge a message in a competing group, and the length of a member's
    session in a partitioned one. With `max_deliveries` 0, no message becomes a dead letter.
    """

    mode: str = COMPETING
    timeout_ms: int = 30_000
    max_deliveries: int = 5


@dataclass(slots=True)
class Partition:
    """The extent of a partition: it holds the offsets [first, end), with `size` bytes of payload."""

    first: int = 0
    end: int = 0
    size: int = 0
    delayed: int = 0  # in a queue, how many jobs were ever published with a delay, from feature level 12 on


@dataclass(slots=True)
class TopicState:
    id: int  # never used again in this cluster
    settings: TopicSettings
    partitions: list[Partition]
    turn: int = 0  # the partition of the next message without a key
    is_queue: bool = False


def dead_topic(topic: str, group: str) -> str:
    return f"{topic}.{group}{DEAD_SUFFIX}"


def job_name(partition: int | None, offset: int) -> str:
    """Returns a job's name, such as 0/17. A redriven job has no partition, and is named like dead/3."""
    return f"{'dead' if partition is None else partition}/{offset}"


def parse_job_name(name: object) -> tuple[int | None, int]:
    matched = re.fullmatch("(dead|[0-9]{1,3})/([0-9]{1,18})", name) if isinstance(name, str) else None
    if matched is None:
        raise errors.InvalidArgument(
            f"{name!r:.60} is not a valid job name: expected PARTITION/OFFSET, such as 0/17"
        )
    return None if matched[1] == "dead" else int(matched[1]), int(matched[2])


def delay_ms(headers: Mapping[str, bytes]) -> int:
    """Returns the delay with which a job was published, or 0. Any publisher can set that header."""
    text = headers.get(DELAY_HEADER, b"")
    return min(int(text[:18]), DELAY_MS_MAX) if text.isdigit() else 0


def backoff_ms(failures: int) -> int:
    """Returns how long a job of a queue waits after so many failures."""
    doublings = min(failures - 1, BACKOFF_MS_MAX.bit_length())
    return min(BACKOFF_MS_MIN << doublings, BACKOFF_MS_MAX)


def timeout_backoff_ms(failures: int, timeout_ms: int, token: int) -> int:
    """Returns how long a job of a queue waits after its delivery with `token` has timed out.

    One of a dead worker's jobs may have killed it, so their retries are scattered. Most deaths have another
    cause, so the first retry still comes within two seconds. The span then doubles with each failure, in
    units of the group's timeout, until it is longer than the jobs themselves.
    """
    doublings = min(failures - 1, BACKOFF_MS_MAX.bit_length())
    usual_ms = backoff_ms(failures)
    latest_ms = min(2 * usual_ms + (timeout_ms << doublings) - timeout_ms, BACKOFF_MS_MAX)
    earliest_ms = min(usual_ms, latest_ms // 2)  # so that a span remains at the limit
    share = token * _GOLDEN_PER_MILLION % 1_000_000
    return earliest_ms + (latest_ms - earliest_ms) * share // 1_000_000


def bounded_reason(reason: object) -> str:
    """Returns the beginning of a reason. A long one is not refused, because the verdict would be lost."""
    if not isinstance(reason, str):
        raise errors.InvalidArgument("the failure reason must be a string")
    return reason.encode(errors="replace")[:REASON_BYTES_MAX].decode(errors="ignore")


def weight(message: TopicMessage | StoredMessage) -> int:
    """Returns the bytes that a message counts against BATCH_BYTES_MAX: at least its size in a row."""
    size = len(message.payload if isinstance(message, TopicMessage) else message.inline)
    total = 48 + len(message.key) + (INLINE_BYTES_MAX if message.upload else min(size, INLINE_BYTES_MAX))
    for name, value in message.headers.items():
        total += 8 + len(name) + len(value)
    return total


def batches(messages: Iterable[TopicMessage]) -> Iterator[list[TopicMessage]]:
    """Splits messages, in order, into lists that can each be published in one request."""
    batch: list[TopicMessage] = []
    size = 0
    for message in messages:
        message_bytes = weight(message)
        if batch and (len(batch) == BATCH_MESSAGES_MAX or size + message_bytes > BATCH_BYTES_MAX):
            yield batch
            batch = []
            size = 0
        batch.append(message)
        size += message_bytes
    if batch:
        yield batch


def check_name(kind: str, name: object) -> None:
    pattern, rule = _NAMES[kind]
    if not isinstance(name, str) or not re.fullmatch(pattern, name, re.ASCII):
        raise errors.InvalidArgument(
            f"{name!r:.140} is not a valid {kind} name: use {rule}, and begin with a letter or digit"
        )


def check_group_name(topic: str, group: str) -> None:
    check_name("group", group)
    if len(dead_topic(topic, group)) > NAME_BYTES_MAX:
        raise errors.NameTooLong(
            f"the name of the group's dead-letter topic would be too long (limit {NAME_BYTES_MAX} bytes): "
            "use a shorter group name"
        )


def check_number(what: str, number: object, least: int = 0, most: int = NUMBER_MAX) -> None:
    if type(number) is not int or not least <= number <= most:
        raise errors.InvalidArgument(
            f"{what} must be a whole number from {least} to {most}, not {number!r:.40}"
        )


def check_message(message: TopicMessage) -> None:
    payload, key, headers, upload = message
    if not (type(payload) is type(key) is type(upload) is bytes and isinstance(headers, dict)):
        raise errors.InvalidArgument(
            "the payload and key of a message must be bytes, and its headers must be a map"
        )
    if upload and (payload or len(upload) != 16):
        raise errors.InvalidArgument("a message must have either a payload or the 16-byte id of an upload")
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise too_large()
    if len(key) > KEY_BYTES_MAX:
        raise errors.TooLarge(f"the key is too long: {len(key)} bytes, the limit is {KEY_BYTES_MAX}")
    size = 0
    for name, value in headers.items():
        check_name("header", name)
        if type(value) is not bytes:
            raise errors.InvalidArgument(f"the value of header {name} must be bytes")
        size += len(name) + len(value)
    if len(headers) > HEADERS_MAX or size > HEADER_BYTES_MAX:
        raise errors.TooLarge(
            f"a message cannot have more than {HEADERS_MAX} headers, "
            f"or more than {HEADER_BYTES_MAX} bytes of them"
        )


def too_large() -> errors.TooLarge:
    return errors.TooLarge(
        f"a payload may have at most {PAYLOAD_BYTES_MAX // MIB} MiB: put it into files/ and publish its path"
    )


def check_settings(changes: Mapping[str, Any], known: Sequence[str]) -> None:
    """Raises InvalidArgument for an unknown or invalid setting. `known` is the fields of `TopicSettings` or
    `GroupSettings`.
    """
    for name, value in changes.items():
        if name not in known:
            raise errors.InvalidArgument(f"unknown setting {name!r:.40}; the settings are {', '.join(known)}")
        if name in ("publishers", "consumers"):
            if not isinstance(value, list | tuple) or len(value) > USERS_MAX or not all(map(_is_user, value)):
                raise errors.InvalidArgument(
                    f"{name} must be a list of at most {USERS_MAX} entries, each uid:N, gid:N or all"
                )
        elif name == "mode":
            if value not in (COMPETING, PARTITIONED):
                raise errors.InvalidArgument(f"the mode of a group must be {COMPETING} or {PARTITIONED}")
        elif name == "timeout_ms":
            check_number(name, value, 100, DELAY_MS_MAX)
        else:
            check_number(name, value)


def _is_user(user: object) -> bool:
    return isinstance(user, str) and bool(re.fullmatch("all|[ug]id:(0|[1-9][0-9]{0,9})", user))
