"""The keys and values of a group's jobs outside its own row, and the reading of them.

A job that waits for a delay or for its key is *parked*. It then has a JOB row, and entries in up to three
indexes: DUE, CHAIN and FAILED. A key with a delayed job also has a HELD row. `parking.py` changes these rows,
and `queue_retention.py` makes the COPY rows.

The rows of a place in `ConsumerGroup.unsettled` are out of date, so the readers here pass over them.
"""

import heapq
from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple, Protocol

from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import NEVER, ConsumerGroup, PendingMessage, Place
from aspenfs.features.topics.core.model import StoredMessage
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import RowReader, prefix_end

# A place in a key. The lane of redriven jobs is written as 0 and a partition as its number plus 1, so that a
# redriven job, which is older than the others of its key, is the first of its chain.
_PLACE: Final = Struct(">HQ")


class KeyDelay(NamedTuple):
    """The value of a HELD row."""

    end_ms: int
    place: Place  # of the delayed job


class RowValues(Protocol):
    """Plain rows, as the store or a pending transaction has them."""

    def get(self, key: bytes) -> bytes | None: ...

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]: ...


class StoredValues:
    """Implements `RowValues` on the store."""

    def __init__(self, state: RowReader) -> None:
        self._state = state

    def get(self, key: bytes) -> bytes | None:
        record = self._state.get(key)
        return record.value if record else None

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return ((key, record.value) for key, record in self._state.scan(start, end))


def owner_of(topic_id: int, group: ConsumerGroup) -> bytes:
    """Returns what follows the prefix in the keys of a group's job rows."""
    return pack_u64(topic_id) + pack_u64(group.id)


def unpack_copy(value: bytes, place: Place = (0, 0)) -> StoredMessage:
    return StoredMessage(*place, *rows.unpack(value))


def pack_copy(message: StoredMessage) -> bytes:
    return rows.pack(*message[2:])  # the key has its partition and offset


class JobRows:
    """Reads the parked jobs and the copies of one group. Do not keep it over an await."""

    def __init__(self, values: RowValues, topic_id: int, group: ConsumerGroup) -> None:
        self._values = values
        self._group = group
        self._topic_id = topic_id

    # --- keys ---

    def prefix(self, kind: bytes) -> bytes:
        return kind + owner_of(self._topic_id, self._group)

    def key(self, kind: bytes, place: Place) -> bytes:
        """Returns the key of a JOB or COPY row."""
        return self.prefix(kind) + self._pack_place(place)

    def index_key(self, kind: bytes, number: int, place: Place) -> bytes:
        """Returns the key of a DUE, CHAIN or FAILED row. `number` is the time or the hash of the key."""
        return self.prefix(kind) + pack_u64(number) + self._pack_place(place)

    def held_key(self, key_hash: int) -> bytes:
        return self.prefix(rows.HELD) + pack_u64(key_hash)

    def _pack_place(self, place: Place) -> bytes:
        lane, offset = place
        return _PLACE.pack((lane + 1) % len(self._group.lanes), offset)

    def place_of(self, key: bytes) -> Place:
        code, offset = _PLACE.unpack(key[-_PLACE.size :])
        return (code - 1) % len(self._group.lanes), offset

    # --- single jobs ---

    def stored(self, place: Place) -> PendingMessage | None:
        """Returns what the JOB row of a place holds, even if that is out of date."""
        value = self._values.get(self.key(rows.JOB, place))
        return None if value is None else PendingMessage(*rows.unpack(value))

    def parked(self, place: Place) -> PendingMessage | None:
        lane, _ = place
        if not self._group.lanes[lane].parked or place in self._group.unsettled:
            return None
        return self.stored(place)

    def is_void(self, place: Place) -> bool:
        """Whether a seek has ended a parked job whose rows are still there."""
        number, offset = place
        lane = self._group.lanes[number]
        return lane.void_from <= offset < lane.void_end

    def copy(self, place: Place) -> StoredMessage | None:
        value = self._values.get(self.key(rows.COPY, place)) if self._group.copies else None
        return None if value is None else unpack_copy(value, place)

    def message(
        self, state: RowReader, spans: Sequence[rows.MessageSpan], place: Place
    ) -> StoredMessage | None:
        """Returns the message of an unfinished job, from its lane or its copy."""
        lane, offset = place
        if offset < spans[lane].first:
            return self.copy(place)
        return next(rows.messages(state, spans[lane], offset), None)

    # --- several jobs ---

    def parked_offsets(self, lane: int, first: int = 0, end: int = NEVER) -> Iterator[int]:
        """Yields the offsets of a lane's parked jobs in [first, end), in order."""
        if self._group.lanes[lane].parked and first < end:
            for key, _ in self._values.scan(
                self.key(rows.JOB, (lane, first)), self.key(rows.JOB, (lane, end))
            ):
                place = self.place_of(key)
                if place not in self._group.unsettled:
                    yield place[1]

    def unfinished_offsets(self, lane: int, first: int = 0, end: int = NEVER) -> Iterator[int]:
        """Yields the offsets of a lane's pending and parked jobs in [first, end), in order."""
        pending = [
            offset for number, offset in self._group.pending if number == lane and first <= offset < end
        ]
        return heapq.merge(sorted(pending), self.parked_offsets(lane, first, end))

    def by_time(self, kind: bytes) -> Iterator[tuple[int, Place]]:
        """Yields the time and place of each parked job in the index DUE or FAILED, the earliest first."""
        prefix = self.prefix(kind)
        for key, _ in self._values.scan(prefix, prefix_end(prefix)):
            place = self.place_of(key)
            if place not in self._group.unsettled:
                yield int.from_bytes(key[len(prefix) : -_PLACE.size], "big"), place

    def last_delay(self, key_hash: int) -> KeyDelay | None:
        """Returns the publisher's delay that ends last among the parked jobs of a key, if there is one."""
        value = self._values.get(self.held_key(key_hash))
        return None if value is None else KeyDelay(*rows.unpack(value))

    def held_ms(self, key_hash: int, place: Place) -> int:
        """Returns until when the publisher's delay of a parked job holds up the job at `place`, or 0."""
        delay = self.last_delay(key_hash)
        return delay.end_ms if delay and delay.place < place else 0

    def first_of_key(self, key_hash: int) -> Place | None:
        """Returns the first place in the chain of a key, even if that place is unsettled."""
        prefix = self.prefix(rows.CHAIN) + pack_u64(key_hash)
        for key, _ in self._values.scan(prefix, prefix_end(prefix)):
            return self.place_of(key)
        return None
