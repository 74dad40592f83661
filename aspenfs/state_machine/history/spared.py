"""The last values of users' keys, which automatic compaction *spares* so that a bad write can be undone.

A spared value is copied out of the history (`history.py`), so reads at a revision and watches never meet it.
Versions in a row with equal bytes, as after chmod(2), are one value, which has the record of the last one.
A value has *ended* at the revision that replaced or deleted it. From feature level 7 on, the steps of an open
file are not spared, and an attribute keeps the ending (`endings.py`). `past_values.py` lists the values.

    00 's' queue ended time key    a spared value; `time` is when it was spared, in seconds
    00 'o' key                     the entries (`_ENTRY`) of the key's spared values, the oldest first
    00 'q' queue                   the bytes of all values in a queue

Each queue drops its oldest values to stay within the bounds of the SPARE command. Large and leased values
have the second queue to themselves, so that bulk data and locks cannot push out the others.

A key is *brief* if its only value has lasted under a minute, like a temporary file or a job. Such keys come
with ever new names, so ten values a key are no bound for them. From feature level 10 on they have two small
queues, one for deleted and one for renamed keys. The new name has the value of a renamed one too, but without
its ending `aspen changes` would take that name for a new key, whose undo deletes it.

All but `AGE_S_MAX` is part of the log's format. The three commands return (1 if work is left, else 0; the
effects).
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import starmap, takewhile
from typing import Final, NamedTuple

import msgpack
from blake3 import blake3

from aspenfs import errors
from aspenfs.limits import COMPACT_EFFECTS_MAX, COMPACT_REVISIONS_MAX, MIB
from aspenfs.state_machine import keys, levels, records
from aspenfs.state_machine.history import deletions, history
from aspenfs.state_machine.history.attribution import BY, stamp_of, time_in, with_stamp
from aspenfs.state_machine.history.endings import (
    Ending,
    Endings,
    is_step,
    is_traced_backup,
    may_be_traced_backup,
    version_at,
    written_ns,
)
from aspenfs.state_machine.state import Effect, Listable, State, internal
from aspenfs.state_machine.types import Record

VALUES_MAX: Final = 10  # earlier values of a key
ROWS_MAX: Final = VALUES_MAX + 1  # of a key, since the newest may equal its current value
AGE_S_MAX: Final = 30 * 86_400  # from the compaction that has spared a value
SMALL_BYTES_MAX: Final = 16 * 1024  # of a value in the first queue
BRIEF_S_MAX: Final = 60  # for which the only value of a brief key has lasted
_BRIEF_SHARE: Final = 8  # a queue of brief keys has an eighth of the bound of the others
_SMALL_QUEUE: Final = 0
_BULK_QUEUE: Final = 1
_BRIEF_DELETED_QUEUE: Final = 2
_BRIEF_RENAMED_QUEUE: Final = 3
_BRIEF_QUEUES: Final = (_BRIEF_DELETED_QUEUE, _BRIEF_RENAMED_QUEUE)
_QUEUES: Final = (_SMALL_QUEUE, _BULK_QUEUE, *_BRIEF_QUEUES)
QUEUE_PREFIXES: Final = tuple(keys.SPARED + bytes([queue]) for queue in _QUEUES)
_PLACE: Final = struct.Struct(">BQQ")  # queue, ended, time
_ENTRY: Final = struct.Struct(f">{_PLACE.size}sI16s")  # place, bytes taken, digest of the value
_ENDING: Final = "ending"  # the attribute: `_NOTE`, and then the key to which the value has moved
_DELETED_BY: Final = "deleted_by"  # the attribute with the stamp of its tombstone
_NOTE: Final = struct.Struct(">q?")  # the time in ns, and whether it was a deletion
_ROW_OVERHEAD_BYTES: Final = 128  # its entry, checksums and the share of a page, about
_STEP_BYTES: Final = 4 * MIB  # that one command reads, about: some 10 ms
_ROW_WORK_BYTES: Final = 8 * 1024  # of a value, which take as long as handling one row

Step = tuple[int, list[Effect]]


class _Place(NamedTuple):
    """The fields of `_PLACE`, which stand in the row key of a spared value."""

    queue: int
    ended: int  # a revision
    time_s: int  # when it was spared


class _Entry(NamedTuple):
    """The fields of `_ENTRY`: one spared value in the list of its key."""

    place: bytes  # a packed `_Place`, so its first byte is the queue
    size: int
    digest: bytes


class KeyValue(NamedTuple):
    """A value of a key, with the revision at which it has ended; 0 for the current one."""

    record: Record
    ended: int


def key_of(row_key: bytes) -> bytes:
    """Returns the key whose value a row of SPARED has."""
    return row_key[len(keys.SPARED) + _PLACE.size :]


def _entries(state: State, key: bytes) -> list[_Entry]:
    row = state.get(keys.SPARED_OF + key)
    return list(map(_Entry._make, _ENTRY.iter_unpack(row.value))) if row else []


def _queue(state: State, queue: int) -> Iterator[tuple[bytes, Record]]:
    return state.items(keys.SPARED + bytes([queue]), keys.SPARED + bytes([queue + 1]))


def _queue_bytes(state: State, queue: int) -> int:
    row = state.get(keys.SPARED_BYTES + bytes([queue]))
    return int.from_bytes(row.value, "big") if row else 0


def _place(row_key: bytes) -> _Place:
    return _Place._make(_PLACE.unpack_from(row_key, len(keys.SPARED)))


def _size(key: bytes, record: Record) -> int:
    return 2 * len(key) + len(records.pack(record)) + _ROW_OVERHEAD_BYTES


def is_value(version: Record, *, is_deleted: bool) -> bool:
    """Whether a version counts as a value. cp(1) and tar(1) create a key empty before they write it."""
    return history.has_own_value(version) and (is_deleted or version.version > 1 or version.value != b"")


class _Changes:
    """Collects what one command changes in the three kinds of rows. A repair may have dropped any row."""

    def __init__(self, state: State, index: int, step_bytes: int = _STEP_BYTES) -> None:
        self._state = state
        self._index = index
        self._step_bytes = step_bytes
        self._values: dict[bytes, Record | None] = {}  # by row key: the values spared, or None if dropped
        self._entries: dict[bytes, list[_Entry]] = {}  # by key: each list that was read, as it will be
        self._added_bytes = [0 for _ in _QUEUES]
        self._work_bytes = 0
        level = levels.in_force(state)
        self._endings = Endings(state) if level >= levels.VALUE_ENDINGS else None
        self._knows_brief_keys = level >= levels.LONG_HISTORY

    @property
    def is_full(self) -> bool:
        return self._work_bytes >= self._step_bytes

    def _of(self, key: bytes) -> list[_Entry]:
        if key not in self._entries:
            self._entries[key] = _entries(self._state, key)
        return self._entries[key]

    def spare(self, key: bytes, version: Record, ended: int, time_s: int, *, is_deleted: bool) -> None:
        """Spares a version that the revision `ended` has replaced or deleted, if it counts as a value.

        It displaces the key's newest spared value if that is equal, else the oldest if the key has ROWS_MAX.
        """
        self._work_bytes += _ROW_WORK_BYTES + len(version.value)
        if not is_value(version, is_deleted=is_deleted):
            return
        identity = version.value
        is_bulk = version.lease != 0 or len(version.value) > SMALL_BYTES_MAX
        queue = _BULK_QUEUE if is_bulk else _SMALL_QUEUE
        if self._endings is not None and (successor := version_at(self._state, key, ended)):
            is_same = successor.value == version.value and history.has_own_value(successor)
            if is_same or is_step(version, successor):
                return
            ending = self._endings.of(key, version, successor)
            _, time_ns, _, moved_to, deleted_by = ending
            if self._knows_brief_keys and self._is_brief(key, version, ending):
                queue = _BRIEF_RENAMED_QUEUE if moved_to else _BRIEF_DELETED_QUEUE
            if moved_to and not is_traced_backup(key, moved_to):
                identity += moved_to  # so that the same bytes, written again, do not erase the rename
            note = _NOTE.pack(min(time_ns, 2**63 - 1), is_deleted) + (moved_to or b"")
            version = version._replace(attributes={**version.attributes, _ENDING: note})
            version = with_stamp(version, _DELETED_BY, deleted_by)
        entries = self._of(key)
        digest = blake3(identity).digest(16)
        if entries and entries[-1].digest == digest:
            equal = entries.pop()
            version = self._with_first_writer(key, version, equal.place)
            self._drop(key, equal.place, equal.size)
        elif len(entries) == ROWS_MAX:
            oldest = entries.pop(0)
            self._drop(key, oldest.place, oldest.size)
        place = _PLACE.pack(queue, ended, time_s)
        size = _size(key, version)
        entries.append(_Entry(place, size, digest))
        self._values[keys.SPARED + place + key] = version
        self._added_bytes[queue] += size

    def _is_brief(self, key: bytes, version: Record, ending: Ending) -> bool:
        """Whether `ending` removes a brief key. Its name may have been that of other brief keys before."""
        written_at_ns = time_in(stamp_of(version))
        deleted_at_ns = time_in(ending.by)
        if not (written_at_ns and deleted_at_ns):
            return False
        if abs(deleted_at_ns - written_at_ns) >= BRIEF_S_MAX * 10**9:
            return False
        if ending.moved_to and is_traced_backup(key, ending.moved_to):
            return False  # an editor's save, which continues the key
        if ending.moved_to and may_be_traced_backup(key):
            return False  # this rename closes the earlier value of the edited key to users (`past_values.py`)
        return all(place[0] in _BRIEF_QUEUES for place, _, _ in self._of(key))

    def _with_first_writer(self, key: bytes, version: Record, place: bytes) -> Record:
        """Returns `version` as it displaces the equal value at `place`.

        If an editor has only saved that value again, it keeps the stamp of the earlier writer.
        """
        if BY not in version.attributes:
            return version
        row_key = keys.SPARED + place + key
        equal = self._values.get(row_key) or self._state.get(row_key)
        if equal is None:
            return version
        note = equal.attributes.get(_ENDING)
        if not isinstance(note, bytes):
            return version
        was_set_aside = is_traced_backup(key, note[_NOTE.size :])
        return with_stamp(version, BY, stamp_of(equal)) if was_set_aside else version

    def _drop(self, key: bytes, place: bytes, size: int) -> None:
        self._values[keys.SPARED + place + key] = None
        self._added_bytes[place[0]] -= size

    def drop_rows(self, rows: Iterable[tuple[bytes, Record]]) -> int:
        """Drops the first of these spared values. Returns 1 if some are left."""
        for row_key, record in rows:
            if self.is_full:
                return 1
            key = key_of(row_key)
            place = _PLACE.pack(*_place(row_key))
            self._entries[key] = [entry for entry in self._of(key) if entry.place != place]
            self._drop(key, place, _size(key, record))
            self._work_bytes += _ROW_WORK_BYTES + len(record.value)
        return 0

    def drop_key(self, key: bytes) -> None:
        entries = self._of(key)
        while entries:
            entry = entries.pop()
            self._drop(key, entry.place, entry.size)
            self._work_bytes += _ROW_WORK_BYTES

    def effects(self) -> list[Effect]:
        effects: list[Effect] = list(self._values.items())
        for key, entries in self._entries.items():
            listed = b"".join(starmap(_ENTRY.pack, entries))
            effects.append((keys.SPARED_OF + key, internal(self._index, listed) if listed else None))
        for queue, added in enumerate(self._added_bytes):
            if added:
                total = _queue_bytes(self._state, queue) + added
                row = internal(self._index, keys.pack_u64(total)) if total > 0 else None
                effects.append((keys.SPARED_BYTES + bytes([queue]), row))
        return effects


class Replacements(_Changes):
    """Collects the spared values that FORGET replaces. Each keeps its place in its queue."""

    def find(self, key: bytes, revision: int) -> Iterator[tuple[bytes, Record]]:
        """Yields the place and record of the value that a revision has written, unless it is erased."""
        for place, _, _ in _entries(self._state, key):
            if _Place._make(_PLACE.unpack(place)).ended <= revision:
                continue
            value = self._state.get(keys.SPARED + place + key)
            if value is not None and value.mod_revision == revision and not history.is_erased(value):
                yield place, value
            return

    def replace(self, key: bytes, place: bytes, value: Record) -> None:
        entries = self._of(key)
        at = [entry.place for entry in entries].index(place)
        size = _size(key, value)
        self._added_bytes[place[0]] += size - entries[at].size
        # The former digest would let a password be guessed.
        entries[at] = _Entry(place, size, blake3(value.value).digest(16))
        self._values[keys.SPARED + place + key] = value


def excess(state: State, time_ns: int, bytes_max: int, age_s: int) -> Iterator[tuple[bytes, Record]]:
    """Yields the rows of the spared values that exceed these bounds.

    A time far ahead counts as old, or one wrong clock would keep a whole queue for ever.
    """
    for queue in _QUEUES:
        total = _queue_bytes(state, queue)
        queue_bytes_max = bytes_max // _BRIEF_SHARE if queue in _BRIEF_QUEUES else bytes_max
        for row_key, record in _queue(state, queue):
            is_recent = abs(time_ns // 10**9 - _place(row_key).time_s) <= age_s
            if total <= queue_bytes_max and is_recent:
                break
            total -= _size(key_of(row_key), record)
            yield row_key, record


def sparing(
    state: State,
    index: int,
    time_ns: int,
    revision: int,
    bytes_max: int,
    age_s: int,
    steps: int,
    busy: Sequence[bytes],
) -> Step:
    """Evaluates SPARE: drops the `excess` if there is any, and otherwise compacts and spares.

    It does the work of 1 + `steps` commands. The proposer knows that the `busy` keys have enough newer
    values, so theirs are not even read.
    """
    revision = max(revision, history.compacted(state))
    effects = history.marked(state, index, revision)
    changes = _Changes(state, index, (1 + steps) * _STEP_BYTES)
    deleted: list[tuple[bytes, int]] = []

    def step(more: int) -> Step:
        return more, effects + changes.effects() + deletions.noted(state, index, deleted)

    changes.drop_rows(excess(state, time_ns, bytes_max, age_s))
    if changes.effects():
        return step(1)
    passed = frozenset(busy)
    for looked_at, (row_key, row) in enumerate(state.items(keys.CHANGED_AT, keys.changed_key(revision))):
        if looked_at == COMPACT_REVISIONS_MAX or len(effects) >= COMPACT_EFFECTS_MAX:
            return step(1)
        for key, replaced, is_deleted in msgpack.unpackb(row.value):
            if not replaced:
                continue
            if changes.is_full:  # the row stays, and the next command finds its first versions gone
                return step(1)
            stored = keys.version_key(key, replaced)
            if key not in passed and key.startswith(keys.KEYS) and (version := state.get(stored)):
                changes.spare(key, version, row.mod_revision, time_ns // 10**9, is_deleted=is_deleted)
            effects.append((stored, None))
            if is_deleted:
                effects.append((keys.version_key(key, row.mod_revision), None))
                if key.startswith(keys.KEYS):
                    deleted.append((key, row.mod_revision))
        effects.append((row_key, None))
    return step(0)


def compaction(state: State, index: int, revision: int) -> Step:
    """Evaluates COMPACT, which spares nothing, and also drops the spared values that ended before `revision`.

    For a `revision` below the mark it raises Compacted, but only once no such value is left.
    """
    if levels.in_force(state) < levels.SPARED_VALUES:
        return history.compaction(state, index, revision)
    mark = history.compacted(state)
    changes = _Changes(state, index)
    more, effects = history.dropped(state, revision, history.marked(state, index, max(revision, mark)))
    for queue in _QUEUES:
        ended_before = takewhile(lambda row: _place(row[0]).ended < revision, _queue(state, queue))
        more |= changes.drop_rows(ended_before)
    effects += changes.effects()
    effects += deletions.forgotten(state, index, revision)
    if revision < mark and not effects:
        raise errors.Compacted(mark)
    return more or int(revision < mark), effects


def erasure(state: State, index: int, start: bytes, end: bytes) -> Step:
    """Evaluates ERASE: drops the spared values of the keys in [start, end)."""
    changes = _Changes(state, index)
    lists = state.items(keys.SPARED_OF + start, keys.SPARED_OF + end) if start < end else ()
    for row_key, _ in lists:
        if changes.is_full:
            return 1, changes.effects()
        changes.drop_key(row_key[len(keys.SPARED_OF) :])
    return 0, changes.effects()


def values_of(state: State, key: bytes, successor: Record | None) -> Iterator[tuple[Record, Ending]]:
    """Yields the spared values of a key, the newest first. `successor` is its oldest other version."""
    for place, _, _ in reversed(_entries(state, key)):
        if record := state.get(keys.SPARED + place + key):
            attributes = dict(record.attributes)
            _, ended, _ = _PLACE.unpack(place)
            if isinstance(note := attributes.pop(_ENDING, None), bytes):
                by = attributes.pop(_DELETED_BY, b"")
                ending = Ending._make((ended, *_NOTE.unpack_from(note), note[_NOTE.size :], by))
            # A value that was spared below feature level 7 has no note, so its ending is inferred.
            elif successor is not None and successor.create_revision == record.create_revision:
                ending = Ending(ended, written_ns(successor), False, b"")
            else:
                ending = Ending(ended, 0, True, None)
            successor = record._replace(attributes=attributes)  # of the next older value
            yield successor, ending


def deleted_ns(row: Record) -> int:
    """Returns the time at which the value in a row of SPARED was deleted; 0 if it was not, or if unknown."""
    note = row.attributes.get(_ENDING)
    if not isinstance(note, bytes):
        return 0
    time_ns, is_deletion = _NOTE.unpack_from(note)
    if not is_deletion:
        return 0
    return time_in(stamp_of(row, _DELETED_BY)) or int(time_ns)


def rename_of(row_key: bytes, row: Record) -> tuple[int, bytes] | None:
    """Returns the revision at which the value in a row of SPARED has moved, and its target; or None."""
    note = row.attributes.get(_ENDING)
    target = note[_NOTE.size :] if isinstance(note, bytes) else b""
    return (_place(row_key).ended, target) if target else None


def spared_ns(row_key: bytes) -> int:
    """Returns a time by which the value in a row of SPARED had ended. It rises along each queue."""
    return (_place(row_key).time_s + 1) * 10**9


def first_with_history(state: Listable, start: bytes, end: bytes) -> bytes | None:
    """Implements `Store.first_with_history`."""
    if start >= end:
        return None
    candidates = []
    if row := next(state.heads(keys.versions_prefix(start)[:-2], keys.versions_prefix(end)[:-2]), None):
        candidates.append(keys.split_version_key(row[0])[0])
    if row := next(state.heads(keys.SPARED_OF + start, keys.SPARED_OF + end), None):
        candidates.append(row[0][len(keys.SPARED_OF) :])
    return min(candidates, default=None)
