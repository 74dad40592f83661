"""The sequencer's next transaction, while requests are evaluated on it.

Topics and groups are decoded once, changed in place, and written back if they differ. New messages of one
partition share rows, and only their keys can be read before the commit. Nothing awaits while a transaction is
built.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import ConsumerGroup
from aspenfs.features.topics.core.model import SEGMENT_BYTES, TopicMessage, TopicState, delay_ms, weight
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    RowReader,
    compare_mod_revision,
    delete,
    delete_range,
    put,
)

# Work that proceeds in steps stops at so many changes. The rest of a transaction is for the rows that every
# request may write: the clock, the results, the group, and the dead letters.
_CHANGES_MAX: Final = TXN_OPS_MAX - 28
_STEP_CHANGES_MAX: Final = 12  # by one step: parking a job whose former rows and copy are still there


class PendingTxn:
    def __init__(
        self,
        state: RowReader,
        now_ms: int,
        time_ns: int,
        no_space: str = "",
        *,
        knows_queues: bool = False,
        may_park: bool = False,
        knows_job_times: bool = False,
    ) -> None:
        """Begins an empty transaction on `state`.

        `now_ms` is log time and `time_ns` the wall clock. `no_space` is the store's error message if the disk
        is full. `knows_queues` means that all members know the rows of jobs, and `may_park` that the disk has
        room for those, too.
        `knows_job_times` means that all members can read the starts and delays that a queue stores.
        """
        self.knows_queues = knows_queues
        self.may_park = may_park and not no_space
        self.knows_job_times = knows_job_times
        self.state = state
        self._time_ns = time_ns
        self._no_space = no_space
        self.published: set[str] = set()  # names of topics
        self.served: set[int] = set()  # ids of waiting consumers that have or had messages in flight
        clock = state.get(rows.CLOCK)
        written_ms, token = rows.unpack(clock.value) if clock else (0, 0)
        self._token: int = token
        self.now_ms: int = max(now_ms, written_ms)
        self.chunks: dict[bytes, int] = defaultdict(int)  # changes of their reference counts
        self._relied_on = {rows.CLOCK: clock.mod_revision if clock else 0}  # the revisions to compare, by key
        self.fences: dict[Compare, None] = {}  # the further compares of `requests.publish_fenced`
        self._read: dict[bytes, bytes | None] = {}  # the stored value of each row that was touched
        self._rows: dict[bytes, bytes | TopicState | ConsumerGroup | None] = {}  # their values now
        self._changed_keys: set[bytes] = set()  # that `set` was called with
        self._skipped_before: dict[bytes, int] = {}  # the stored counter of each group that was read, by key
        self._ranges: list[Operation] = []  # deletions of ranges
        # By topic id and partition, for each new message: its offset, its weight, its stored fields, and
        # `Partition.delayed` after it.
        self._appended: dict[tuple[int, int], list[tuple[int, int, tuple[Any, ...], int]]] = {}

    def new_token(self) -> int:
        """Returns a number greater than every topic id and every group's token so far."""
        self._note_tokens()
        self._token += 1
        return self._token

    def _note_tokens(self) -> None:
        self._token = max(
            [self._token, *(row.token for row in self._rows.values() if isinstance(row, ConsumerGroup))]
        )

    def _row(self, key: bytes) -> Any:
        if key not in self._rows:
            record = self.state.get(key)
            self._rows[key] = self._read[key] = record.value if record else None
            if key.startswith(rows.UPLOAD):  # any node writes these, without the sequencer
                self._relied_on[key] = record.mod_revision if record else 0
        return self._rows[key]

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._row(key)
        return value

    def topic(self, key: bytes) -> TopicState | None:
        topic: bytes | TopicState | None = self._row(key)
        if isinstance(topic, bytes):
            topic = self._rows[key] = rows.unpack_topic(topic)
        return topic

    def group(self, key: bytes) -> ConsumerGroup | None:
        group: bytes | ConsumerGroup | None = self._row(key)
        if isinstance(group, bytes):
            group = self._rows[key] = rows.unpack_group(group)
            self._skipped_before[key] = group.skipped
            group.reported, held = rows.unpack_notes(self.get(rows.notes_key(key)))
            group.overdue = rows.unpack_overdue(self.get(rows.overdue_key(key)))
            for index, lane in enumerate(group.lanes):
                lane.held = held.get((index, lane.token), 0)
        return group

    def keys(self, prefix: bytes) -> list[bytes]:
        keys = {key for key, _ in rows.under(self.state, prefix)}
        keys.update(key for key in self._rows if key.startswith(prefix))
        return sorted(key for key in keys if self._rows.get(key, b"") is not None)

    def set(self, key: bytes, value: bytes | TopicState | ConsumerGroup | None) -> None:
        """Sets the value of a row; None deletes the row."""
        if isinstance(self._row(key), ConsumerGroup):
            self._note_tokens()
        self._rows[key] = value
        self._changed_keys.add(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the keys and values of the plain rows in [start, end), with this transaction's changes.

        A row that is added after the first step may be left out.
        """
        found: Iterator[tuple[bytes, Any]] = ((key, row.value) for key, row in self.state.scan(start, end))
        if changed := {key for key in self._changed_keys if start <= key < end}:
            unchanged = (row for row in found if row[0] not in changed)
            found = heapq.merge(unchanged, [(key, None) for key in sorted(changed)])
        for key, stored in found:
            value = self._rows.get(key, stored)
            if isinstance(value, bytes):
                yield key, value

    def has_room(self) -> bool:
        """Whether another step of parking, settling or trimming fits into the transaction."""
        return len(self._changed_keys) + len(self._ranges) + _STEP_CHANGES_MAX <= _CHANGES_MAX

    def drop(self, start: bytes, end: bytes) -> None:
        """Deletes a range of rows, after all other changes. No later request may read that range."""
        self._ranges.append(delete_range(start, end))

    def require_space(self) -> None:
        """Raises NoSpace if the disk has no room for messages."""
        if self._no_space:
            raise errors.NoSpace(self._no_space)

    def message_keys(self, span: rows.MessageSpan, offset: int) -> Iterator[tuple[bytes, int, int]]:
        """Yields the key, the weight and the end of the delay (0 if it has none) of each message of `span`
        from `offset` on, also of new ones.
        """
        appended = self._appended.get(span[:2], [])
        stored_end = min(appended[0][0], span.end) if appended else span.end
        for message in rows.messages(self.state, span._replace(end=stored_end), offset):
            offset += 1
            yield message.key, weight(message), _delayed_until(message.log_ms, message.headers)
        if offset >= stored_end:  # otherwise a row is missing
            for _, size, (_, key, headers, *_), _ in appended[offset - stored_end : span.end - stored_end]:
                yield key, size, _delayed_until(self.now_ms, headers)

    def append(self, topic: TopicState, index: int, message: TopicMessage) -> int:
        """Appends a message to the partition `index`. Returns its offset."""
        size = self.reference_upload(message.upload, 1) if message.upload else len(message.payload)
        partition = topic.partitions[index]
        if message.headers and topic.is_queue and self.knows_job_times and delay_ms(message.headers):
            partition.delayed += 1
        entry = partition.end, weight(message), (*message, size), partition.delayed
        self._appended.setdefault((topic.id, index), []).append(entry)
        partition.end += 1
        partition.size += size
        return partition.end - 1

    def reference_upload(self, upload: bytes, delta: int) -> int:
        """Adds `delta` to the number of messages that refer to an upload. Returns the upload's size."""
        value = self.get(rows.UPLOAD + upload)
        if value is None:
            return 0  # damage, which `aspen check` reports; it must not stop retention
        count, size = rows.UPLOAD_HEAD.unpack_from(value)
        digests = value[rows.UPLOAD_HEAD.size :]
        self.set(rows.UPLOAD + upload, rows.UPLOAD_HEAD.pack(count + delta, size) + digests)
        self.set(rows.UNUSED + upload, None if count + delta else rows.pack(self.now_ms))
        return int(size)

    def _note_last_skip(self, key: bytes, group: ConsumerGroup | None) -> None:
        if group is None:
            self.set(rows.last_skip_key(key), None)
        elif group.skipped > self._skipped_before.get(key, 0):
            self.set(rows.last_skip_key(key), rows.pack(group.skipped, self._time_ns))

    def transaction(self) -> tuple[list[Compare], list[Operation]]:
        """Returns the compares and operations that store all changes so far."""
        self._note_tokens()
        self._set_group_side_rows()
        operations = [put(rows.CLOCK, rows.pack(self.now_ms, self._token))]
        for key, value in self._rows.items():
            if isinstance(value, TopicState):
                value = rows.pack_topic(value)
            elif isinstance(value, ConsumerGroup):
                value = rows.pack_group(value)
            if value != self._read[key]:
                operations.append(delete(key) if value is None else put(key, value))
        operations += self._segments()
        compares = [compare_mod_revision(key, EQUAL, revision) for key, revision in self._relied_on.items()]
        return [*compares, *self.fences], operations + self._ranges

    def _set_group_side_rows(self) -> None:
        """Updates the rows that have the further fields of each touched group, or deletes them with it."""
        for key, value in list(self._rows.items()):
            if key.startswith(rows.GROUP):
                group = value if isinstance(value, ConsumerGroup) else None
                self.set(rows.notes_key(key), rows.pack_notes(group) if group else None)
                self.set(rows.overdue_key(key), rows.pack_overdue(group) if group else None)
                self._note_last_skip(key, group)

    def _segments(self) -> list[Operation]:
        """Returns the puts of the new messages, in rows of about SEGMENT_BYTES."""
        operations: list[Operation] = []
        for (topic_id, partition), appended in self._appended.items():
            entries = []
            size = 0
            last_offset = appended[-1][0]
            for offset, message_weight, entry, delayed_count in appended:
                entries.append(entry)
                size += message_weight
                if size >= SEGMENT_BYTES or offset == last_offset:
                    further = (delayed_count,) if delayed_count else ()  # 0.10.0 accepts no further field
                    segment = rows.pack(self._time_ns, self.now_ms, entries, *further)
                    operations.append(put(rows.segment_key(topic_id, partition, offset), segment))
                    entries = []
                    size = 0
        return operations


def _delayed_until(published_ms: int, headers: Mapping[str, bytes]) -> int:
    delay = delay_ms(headers) if headers else 0
    return published_ms + delay if delay else 0
