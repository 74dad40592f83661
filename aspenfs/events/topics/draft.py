"""Draft: the next transaction of the sequencer, while requests are evaluated on it.

Topics and groups are decoded once, changed in place, and written back if they differ. New messages of one
partition share rows, and only their keys can be read before the commit. A draft is made between two awaits.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from aspenfs import errors
from aspenfs.events.topics import rows
from aspenfs.events.topics.group import Group
from aspenfs.events.topics.model import SEGMENT_BYTES, Message, Topic, weight
from aspenfs.kv.types import (
    EQUAL,
    Compare,
    Operation,
    RowReader,
    compare_mod_revision,
    delete,
    delete_range,
    put,
)


class Draft:
    def __init__(self, state: RowReader, now_ms: int, time_ns: int, no_space: str = "") -> None:
        """`now_ms` is log time, `time_ns` the wall clock, `no_space` the store's message on a full disk."""
        self.state, self._time_ns, self._no_space = state, time_ns, no_space
        self.published: set[str] = set()  # names of topics
        self.served: set[int] = set()  # ids of waiters that have or had leases
        clock = state.get(rows.CLOCK)
        written_ms, token = rows.unpack(clock.value) if clock else (0, 0)
        self._token: int = token
        self.now_ms: int = max(now_ms, written_ms)
        self.chunks: dict[bytes, int] = defaultdict(int)  # changes of their reference counts
        self._relied_on = {rows.CLOCK: clock.mod_revision if clock else 0}
        self._read: dict[bytes, bytes | None] = {}
        self._rows: dict[bytes, bytes | Topic | Group | None] = {}
        self._ranges: list[Operation] = []
        self._appended: dict[tuple[int, int], list[tuple[int, int, tuple[Any, ...]]]] = {}

    def new_token(self) -> int:
        """A number above every topic id and every token of any group so far."""
        self._note_tokens()
        self._token += 1
        return self._token

    def _note_tokens(self) -> None:
        self._token = max(
            [self._token, *(one.token for one in self._rows.values() if isinstance(one, Group))]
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

    def topic(self, key: bytes) -> Topic | None:
        found: bytes | Topic | None = self._row(key)
        if isinstance(found, bytes):
            found = self._rows[key] = rows.unpack_topic(found)
        return found

    def group(self, key: bytes) -> Group | None:
        found: bytes | Group | None = self._row(key)
        if isinstance(found, bytes):
            found = self._rows[key] = rows.unpack_group(found)
            found.reported, held = rows.unpack_notes(self.get(rows.notes_key(key)))
            for index, lane in enumerate(found.lanes):
                lane.held = held.get((index, lane.token), 0)
        return found

    def keys(self, prefix: bytes) -> list[bytes]:
        found = {key for key, _ in rows.under(self.state, prefix)}
        found.update(key for key in self._rows if key.startswith(prefix))
        return sorted(key for key in found if self._rows.get(key, b"") is not None)

    def set(self, key: bytes, value: bytes | Topic | Group | None) -> None:
        """None deletes the row."""
        if isinstance(self._row(key), Group):
            self._note_tokens()
        self._rows[key] = value

    def drop(self, start: bytes, end: bytes) -> None:
        """Deletes a range, after all other changes. No later request may read it."""
        self._ranges.append(delete_range(start, end))

    def require_space(self) -> None:
        """NoSpace if the disk has no room for messages."""
        if self._no_space:
            raise errors.NoSpace(self._no_space)

    def message_keys(self, span: rows.Span, offset: int) -> Iterator[tuple[bytes, int]]:
        """Key and weight of each message of `span` from `offset` on, this draft's new messages included."""
        appended = self._appended.get(span[:2], [])
        stored_end = min(appended[0][0], span.end) if appended else span.end
        for message in rows.messages(self.state, span._replace(end=stored_end), offset):
            offset += 1
            yield message.key, weight(message)
        if offset >= stored_end:  # otherwise a row is missing
            for _, size, (_, key, *_) in appended[offset - stored_end : span.end - stored_end]:
                yield key, size

    def append(self, topic: Topic, index: int, message: Message) -> int:
        """Adds a message to a partition; its offset."""
        size = self.name_upload(message.upload, 1) if message.upload else len(message.payload)
        partition = topic.partitions[index]
        entry = partition.end, weight(message), (*message, size)
        self._appended.setdefault((topic.id, index), []).append(entry)
        partition.end += 1
        partition.size += size
        return partition.end - 1

    def name_upload(self, upload: bytes, delta: int) -> int:
        """Changes the count of messages that name an upload; its size."""
        value = self.get(rows.UPLOAD + upload)
        if value is None:
            return 0  # damage, which `aspen check` reports; it must not stop retention
        count, size = rows.UPLOAD_HEAD.unpack_from(value)
        self.set(
            rows.UPLOAD + upload, rows.UPLOAD_HEAD.pack(count + delta, size) + value[rows.UPLOAD_HEAD.size :]
        )
        self.set(rows.UNUSED + upload, None if count + delta else rows.pack(self.now_ms))
        return int(size)

    def transaction(self) -> tuple[list[Compare], list[Operation]]:
        self._note_tokens()
        operations = [put(rows.CLOCK, rows.pack(self.now_ms, self._token))]
        for key, value in list(self._rows.items()):
            if key.startswith(rows.GROUP):
                self.set(rows.notes_key(key), rows.pack_notes(value) if isinstance(value, Group) else None)
        for key, value in self._rows.items():
            if isinstance(value, Topic):
                value = rows.pack_topic(value)
            elif isinstance(value, Group):
                value = rows.pack_group(value)
            if value != self._read[key]:
                operations.append(delete(key) if value is None else put(key, value))
        for place, appended in self._appended.items():
            entries, size, last = [], 0, appended[-1][0]
            for offset, more, entry in appended:
                entries.append(entry)
                size += more
                if size >= SEGMENT_BYTES or offset == last:
                    segment = rows.pack(self._time_ns, self.now_ms, entries)
                    operations.append(put(rows.segment_key(*place, offset), segment))
                    entries, size = [], 0
        compares = [compare_mod_revision(key, EQUAL, revision) for key, revision in self._relied_on.items()]
        return compares, operations + self._ranges
