"""The values that cross the Store port: records, compares, operations, results and events.

Compares and operations are tagged tuples, because that is their wire form and because a request builds
several: a frozen dataclass costs four times as much (ADR 0002). Always build them with the functions below.
`apply.py` evaluates them.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NewType, Protocol

Revision = NewType("Revision", int)  # index of the log entry that made it; first entry is 1
Attributes = Mapping[str, int | bytes | str]

NO_ATTRIBUTES: Attributes = {}


class Record(NamedTuple):
    """A key's value and metadata. `ordinal` numbers the keys created by one transaction, from 0."""

    value: bytes
    create_revision: int
    mod_revision: int
    version: int  # 1 when created, +1 with each change
    lease: int  # 0 = none
    ordinal: int
    attributes: Attributes


class RowLookup(Protocol):
    def get(self, key: bytes, /) -> Record | None: ...


class RowReader(RowLookup, Protocol):
    """Read access to rows, as offered by a store or a read view."""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]: ...


# --- compares: (target, operator, key, operand) ---
EXISTS, CREATE_REVISION, MOD_REVISION, VERSION, VALUE, RANGE_EMPTY, FIELD, EACH = range(1, 9)
EQUAL, NOT_EQUAL, LESS, GREATER = range(1, 5)
Compare = tuple[int, int, bytes, Any]


def exists(key: bytes) -> Compare:
    return (EXISTS, EQUAL, key, True)


def absent(key: bytes) -> Compare:
    return (EXISTS, EQUAL, key, False)


def compare_create_revision(key: bytes, operator: int, revision: int) -> Compare:
    """Compares a key's create revision. As in etcd, an absent key has revisions and version 0."""
    return (CREATE_REVISION, operator, key, revision)


def compare_mod_revision(key: bytes, operator: int, revision: int) -> Compare:
    return (MOD_REVISION, operator, key, revision)


def compare_version(key: bytes, operator: int, version: int) -> Compare:
    return (VERSION, operator, key, version)


def compare_value(key: bytes, operator: int, value: bytes) -> Compare:
    """Compares a key's value bytewise. It is false for an absent key, whatever the operator."""
    return (VALUE, operator, key, value)


def range_empty(start: bytes, end: bytes) -> Compare:
    """Returns a compare that holds if no key exists in [start, end)."""
    return (RANGE_EMPTY, EQUAL, start, end)


def compare_each(start: bytes, end: bytes, target: int, operator: int, operand: bytes | int) -> Compare:
    """Compares the value, a revision or the version of each key in [start, end), from feature level 5 on. As
    in etcd, an empty range counts as one absent key.
    """
    return (EACH, operator, start, (end, target, operand))


def compare_field(key: bytes, offset: int, operator: int, number: int) -> Compare:
    """Compares the signed 64-bit little-endian number at `offset` of a value. False if it is absent
    or short.
    """
    return (FIELD, operator, key, (offset, number))


# --- operations ---
PUT, DELETE, DELETE_RANGE, MERGE, GET, RANGE, UPDATE, TOUCH = range(1, 9)
Operation = tuple[Any, ...]

# edits of a MERGE, evaluated at apply in the order given
PATCH, APPEND, ADD, MAX, CUT, ATTRIBUTES = range(1, 7)
Edit = tuple[Any, ...]


def put(key: bytes, value: bytes, lease: int = 0, attributes: Attributes | None = None) -> Operation:
    """Sets a key's value and lease. If `attributes` is None, the key keeps its attributes."""
    return (PUT, key, value, lease, attributes)


def update(key: bytes, value: bytes, lease: int, changes: Attributes) -> Operation:
    """Sets a key's value and lease, and merges `changes` into its attributes like `set_attributes`."""
    return (UPDATE, key, value, lease, changes)


def delete(key: bytes) -> Operation:
    return (DELETE, key)


def delete_range(start: bytes, end: bytes) -> Operation:
    """Deletes every key in [start, end)."""
    return (DELETE_RANGE, start, end)


def merge(key: bytes, *edits: Edit) -> Operation:
    """Edits the value that a key has at apply time; an absent key starts as b''. The key keeps its lease."""
    return (MERGE, key, edits)


def get(key: bytes) -> Operation:
    return (GET, key)


def range_(start: bytes, end: bytes, limit: int = 0) -> Operation:
    """Reads the keys in [start, end), at most `limit` of them unless that is 0."""
    return (RANGE, start, end, limit)


def touch(folder: bytes, mtime_ns: int | None = None) -> Operation:
    """Advances the time of the folder with this prefix, or sets it to `mtime_ns`, if the folder exists.

    It needs feature level 12 (`folder_times.py`).
    """
    return (TOUCH, folder, mtime_ns)


def patch(offset: int, data: bytes) -> Edit:
    """Overwrites bytes at `offset`; a hole before it is zero-filled."""
    return (PATCH, offset, data)


def append(data: bytes) -> Edit:
    return (APPEND, data)


def add(offset: int, delta: int) -> Edit:
    """Adds to the signed 64-bit little-endian number at `offset` (zero-extended if short)."""
    return (ADD, offset, delta)


def max_(offset: int, number: int) -> Edit:
    """Raises the number at `offset`, encoded as for `add`, to `number` if it is lower."""
    return (MAX, offset, number)


def cut(size: int) -> Edit:
    """Truncates or zero-extends the value to exactly `size` bytes."""
    return (CUT, size)


def set_attributes(attributes: Attributes) -> Edit:
    """Merges `attributes` into those of the key. A value of b'' removes an attribute."""
    return (ATTRIBUTES, attributes)


class TxnResult(NamedTuple):
    """The result of a transaction.

    `responses` has one item per operation of the branch that ran: a Record or None for GET, a list of (key,
    Record) for RANGE, the number of removed keys for DELETE and DELETE_RANGE, and otherwise None.
    """

    revision: int
    succeeded: bool  # all compares held, `then` ran
    responses: Sequence[Any]


class Event(NamedTuple):
    """One changed key. `record` is None for a deletion; `previous` is what it replaced."""

    key: bytes
    record: Record | None
    previous: Record | None


class Batch(NamedTuple):
    """All events of one revision, in the order in which the transaction made them."""

    revision: int
    events: Sequence[Event]


def prefix_end(prefix: bytes) -> bytes:
    """Returns the least key above every key that begins with `prefix` (etcd's clientv3.WithPrefix).

    For a prefix of only 0xff bytes it returns b'', which means "no end".
    """
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b""
