"""The history of keys (MVCC): old versions are stored when replaced, read by revision, and compacted away.

When a key in a keyspace with history changes, its previous record is stored under (key, mod revision); the
current record is only under the key itself. A deletion also stores a tombstone (a record of version 0) under
(key, revision of the deletion). One row per revision lists the changed keys, each with the mod revision that
it replaced. Watches replay these rows, and compaction walks them. From feature level 5 on, a long list
continues in numbered *parts*, so that each row fits a frame of a backup or a state transfer.

From feature level 9 on, that row has the revision's writer and time. It also lists the markers of folders
that were made, removed, or got other `lasting` attributes. Markers cannot be read at a revision or watched
from one.

A version whose successor has the same value, as after chmod(2), is stored without it and marked `_SHARED`.
Readers take the value from the next version that has one, which compaction never drops first.

An *erased* version (`forgetting.py`) has a placeholder for its value, and a mark. Reads and watches raise
Compacted when they meet one. Code that needs only its attributes or its ending asks for it by name.

Compaction at C drops each version whose successor is *below* C. Everything visible at C or later stays,
including the previous values of the events at C and its deletions. Automatic compaction first copies
the last values of each key (`spared.py`).
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, islice
from typing import NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.limits import COMPACT_EFFECTS_MAX, COMPACT_REVISIONS_MAX
from aspenfs.state_machine import keys, levels
from aspenfs.state_machine.history.attribution import BY, stamp_of, time_in, with_stamp
from aspenfs.state_machine.key_files import folder_renames
from aspenfs.state_machine.state import Effect, State, first, internal
from aspenfs.state_machine.types import NO_ATTRIBUTES, Attributes, Batch, Event, Record, prefix_end

CHANGED_END = prefix_end(keys.CHANGED_AT)
_packer = msgpack.Packer()  # shared: creating a packer costs three times as much as packing
_LEAP = struct.Struct(">QQ")  # the first revision that was left out, and the one at which history goes on
_MANY = 100  # from so many changes on, a fresh packer is used: `_packer` would keep the memory
_PART_CHANGES = 1_000  # in one row: about 1 MiB with the longest keys
_LASTING = frozenset(("mode", "uid", "gid", "type", "maker", "creator"))  # features/kv/tree/attributes.py
_EXTENDED = "x."  # begins the name of an extended attribute
_REVISION_MAX = 2**63 - 1
_VERSIONS_WALKED_MAX = 32  # of one key in a range; further ones are leapt over
_UNTIMED_ROWS_MAX = 100  # that are passed in a search for a revision with a time; part of the log's format
_MARK = ""  # the attribute that marks a version without its value; no other has an empty name
_SHARED = 1  # the mark of a version that has the value of its successor
_ERASURE = struct.Struct(">Q")  # the index of FORGET, which begins the mark of an erased version
_SHARE_BYTES = 1024  # a value of n times this size is still stored after n versions, which bounds the search


class ChangedKey(NamedTuple):
    """A key that a revision changed. `replaced` is the mod revision before, 0 = the key was absent."""

    key: bytes
    replaced: int
    deleted: bool


def recorded(
    index: int, events: Sequence[Event], state: State | None = None, time_ns: int = 0, by: bytes = b""
) -> list[Effect]:
    """Returns the effects that add the `events` of entry `index` to the history, in keyspaces that have one.

    They are the replaced versions and the tombstones, then the parts of a long list of changes, and last the
    revision's own row. If the feature level of `state` allows it, values are shared, and tombstones get
    `time_ns`. They also get the stamp `by`.
    """
    effects: list[Effect] = []
    changes: list[tuple[bytes, int, bool]] = []  # the fields of `ChangedKey`
    tombstone = None
    level = levels.FIRST if state is None else levels.in_force(state)
    has_folders = level >= levels.FOLDER_HISTORY
    rename: Attributes = NO_ATTRIBUTES
    for key, record, previous in events:
        if has_folders and key[:2] == keys.FOLDERS:
            if record and previous and lasting(record) == lasting(previous):
                continue  # each new name changes its folder's times
        elif key[:2] not in keys.HISTORY_KEYSPACES:
            if key == folder_renames.ROW and record is not None:
                rename = {folder_renames.RENAMED: record.value}
            continue
        replaced = 0
        if previous is not None:
            replaced = previous.mod_revision
            if record is not None and _can_share(level, previous, record):
                previous = previous._replace(value=b"", attributes={_MARK: _SHARED, **previous.attributes})
            effects.append((keys.version_key(key, replaced), previous))
        if record is None:
            tombstone = tombstone or with_stamp(_tombstone(index, level, time_ns), BY, by)
            effects.append((keys.version_key(key, index), tombstone))
        changes.append((key, replaced, record is None))
    origin: Attributes = NO_ATTRIBUTES
    if has_folders:
        origin = {BY: by, **rename} if by else {"mtime": time_ns, **rename}
    if len(changes) > _PART_CHANGES and level >= levels.LARGE_TXNS:
        for first_change in range(_PART_CHANGES, len(changes), _PART_CHANGES):
            part = msgpack.packb(changes[first_change : first_change + _PART_CHANGES])
            part_key = keys.changed_key(index) + keys.pack_u64(first_change)
            effects.append((part_key, internal(index, part, origin)))
        del changes[_PART_CHANGES:]
    if changes:
        pack = _packer.pack if len(changes) < _MANY else msgpack.packb
        effects.append((keys.changed_key(index), internal(index, pack(changes), origin)))
    return effects


def lasting(record: Record) -> dict[str, int | bytes | str]:
    """Returns the attributes that a rollback brings back. This choice is part of the log's format."""
    attributes = record.attributes.items()
    return {name: value for name, value in attributes if name in _LASTING or name[:2] == _EXTENDED}


def replaced_version(state: State, key: bytes, replaced: int) -> Record | None:
    """Returns the version that a `ChangedKey` names, which may be erased.

    Raises NotFound if a repair has dropped it.
    """
    if not replaced:
        return None
    version = state.get(keys.version_key(key, replaced))
    if version is None:
        raise errors.NotFound(f"revision {replaced} of {key!r} is missing from the history")
    return _whole(state, key, version)


def _tombstone(index: int, level: int, time_ns: int) -> Record:
    has_time = time_ns and level >= levels.VALUE_ENDINGS
    return Record(b"", 0, index, 0, 0, 0, {"mtime": time_ns} if has_time else NO_ATTRIBUTES)


def is_part(row_key: bytes) -> bool:
    """Whether a row continues the list of a revision. Among effects, parts precede the revision's own row."""
    return len(row_key) > len(keys.CHANGED_AT) + 8


def _can_share(level: int, previous: Record, record: Record) -> bool:
    """Whether the version `previous` may be stored without its value, since its successor has the same.

    For example, of a value of 3 KiB that never changes, every fourth version is stored whole.
    """
    return (
        previous.value == record.value
        and previous.version % (len(record.value) // _SHARE_BYTES + 1) != 0
        and level >= levels.SHARED_VALUES
    )


def has_own_value(version: Record) -> bool:
    """Whether a stored version is neither a tombstone, nor marked as having the value of its successor."""
    return version.version != 0 and not _is_shared(version)


def _is_shared(version: Record) -> bool:
    return version.attributes.get(_MARK) == _SHARED


def erased(version: Record, index: int, number: int, moved_to: bytes) -> Record:
    """Returns a version as the FORGET at `index` leaves it.

    Its placeholder is not empty, and equals only those of the same value. So comparisons of versions still
    tell a write from a chmod(2), or from the creation of an empty file.
    """
    attributes = {**version.attributes, _MARK: _ERASURE.pack(index) + moved_to}
    placeholder = b"\0erased %d.%d" % (index, number)
    return version._replace(value=placeholder, attributes=dict(sorted(attributes.items())))


def is_erased(version: Record) -> bool:
    return isinstance(version.attributes.get(_MARK), bytes)


def erased_target(version: Record) -> bytes | None:
    """Returns the key to which an erased version was renamed: empty if none, and None if it is not erased."""
    mark = version.attributes.get(_MARK)
    return mark[_ERASURE.size :] if isinstance(mark, bytes) else None


def check_value(version: Record | None) -> None:
    """Raises Compacted if a version is erased. Its `oldest` is the revision of the erasure."""
    if version is not None and isinstance(mark := version.attributes.get(_MARK), bytes):
        (index,) = _ERASURE.unpack_from(mark)
        message = f"compacted: revision {index} has erased a value that was written by {version.mod_revision}"
        raise errors.Compacted(index, message).because(errors.Reason.ERASED_VALUE)


def value_of(state: State, key: bytes, version: Record) -> bytes | None:
    """Returns the value of a stored version of `key`, or None if a repair has dropped it."""
    holder = _holder(state, key, version) if _is_shared(version) else version
    return None if holder is None else holder.value


def _holder(state: State, key: bytes, version: Record) -> Record | None:
    """Returns the later version that has the value of a shared one, or None if a repair has dropped it."""
    later = state.items(keys.version_key(key, version.mod_revision), prefix_end(keys.versions_prefix(key)))
    holder = next((record for _, record in later if not _is_shared(record)), None) or state.get(key)
    return holder if holder is not None and holder.version else None


def with_shared_value(version: Record, later: Record) -> Record:
    """Returns a stored version with its value, which is that of `later` if it is shared."""
    if not _is_shared(version):
        return version
    attributes = dict(version.attributes)
    if is_erased(later):
        attributes[_MARK] = later.attributes[_MARK]
    else:
        del attributes[_MARK]
    return version._replace(value=later.value, attributes=attributes)


def _whole(state: State, key: bytes, version: Record) -> Record:
    """Returns a stored version of `key` with its value, or with the placeholder and mark of an erased one."""
    if not _is_shared(version):
        return version
    if (holder := _holder(state, key, version)) is None:
        raise errors.Corrupt("state", 0, f"an old version of {key!r} has no value", "run `aspen check`")
    return with_shared_value(version, holder)


def compacted(state: State) -> int:
    """Returns the oldest readable revision, or 0 before the first compaction."""
    mark = state.get(keys.COMPACTED)
    return int.from_bytes(mark.value, "big") if mark is not None else 0


def leapt(state: State, first: int, index: int) -> Effect:
    """Returns the effect that marks the revisions [first, index) as unknown: they were a lost cluster's."""
    row = state.get(keys.LEAPS)
    return keys.LEAPS, internal(index, (row.value if row else b"") + _LEAP.pack(first, index))


def _leaps(state: State) -> Iterator[tuple[int, int]]:
    row = state.get(keys.LEAPS)
    return _LEAP.iter_unpack(row.value if row else b"")


def last_leap_end(state: State) -> int:
    return max((end for _, end in _leaps(state)), default=0)


def oldest_watchable(state: State) -> int:
    """Returns the oldest revision from which a watch can start without missing a change."""
    return max(compacted(state), last_leap_end(state))


def time_of(row: Record) -> int:
    """Returns the time in a revision's row, by its writer's clock.

    It is 0 below feature level 9, and for changes that the cluster makes to its own rows without a time.
    """
    return time_in(stamp_of(row)) or int(row.attributes.get("mtime", 0))


def time_from(state: State, revision: int) -> int:
    """Returns the time of the first change at or after `revision` that has one, or 0."""
    return _first_time(state.items(keys.changed_key(revision), CHANGED_END))


def _first_time(rows: Iterator[tuple[bytes, Record]]) -> int:
    times = (time_of(row) for _, row in islice(rows, _UNTIMED_ROWS_MAX))
    return next(filter(None, times), 0)


def first_after(state: State, time_ns: int, newest: int) -> int:
    """Returns the revision from which on all changes are later than a time, at most `newest` + 1.

    It bisects, so the result is right only as far as the writers' clocks agree. It is never below the
    compacted revision, or below the one at which feature level 9 was reached.
    """

    def is_later(revision: int) -> bool:
        change_ns = time_from(state, revision)
        return change_ns == 0 or change_ns > time_ns

    oldest = max(compacted(state), levels.folders_since(state))
    return bisect_left(range(newest + 1), True, min(oldest, newest), key=is_later)


def compacted_ns(state: State) -> int:
    """Returns the time of the last change up to the compacted revision, or 0 if the mark lacks it."""
    mark = state.get(keys.COMPACTED)
    return time_of(mark) if mark is not None else 0


def compaction(state: State, index: int, revision: int) -> tuple[int, list[Effect]]:
    """Drops a bounded part of the history below `revision`. Returns (1 if more is left, else 0; the effects).

    The compacted revision moves at once, so older reads fail alike on all nodes, and leftovers are never
    visible.
    """
    return dropped(state, revision, marked(state, index, revision))


def marked(state: State, index: int, revision: int) -> list[Effect]:
    """Returns the effects that move the mark to `revision`. Raises FutureRevision or Compacted."""
    mark = compacted(state)
    if revision >= index:
        raise errors.FutureRevision(
            f"cannot compact at revision {revision}: the newest revision is {index - 1}"
        )
    if revision < mark:
        raise errors.Compacted(mark)
    if revision == mark:
        return []
    attributes: Attributes = NO_ATTRIBUTES
    if levels.in_force(state) >= levels.LONG_HISTORY:
        # The mark keeps the time of the last change that it passes, since that change's row is about to go.
        passed_rows = state.items(keys.changed_key(mark), keys.changed_key(revision + 1), reverse=True)
        attributes = {"mtime": _first_time(passed_rows) or compacted_ns(state)}
    return [(keys.COMPACTED, internal(index, keys.pack_u64(revision), attributes))]


def dropped(state: State, revision: int, effects: list[Effect]) -> tuple[int, list[Effect]]:
    """Adds the deletions of `compaction` to `effects`, and returns its result."""
    rows = state.items(keys.CHANGED_AT, keys.changed_key(revision))
    for looked_at, (row_key, row) in enumerate(rows):
        if looked_at == COMPACT_REVISIONS_MAX or len(effects) >= COMPACT_EFFECTS_MAX:
            return 1, effects
        effects += [(key, None) for key in version_keys(row)]
        effects.append((row_key, None))
    return 0, effects


def version_keys(row: Record) -> Iterator[bytes]:
    """Yields the keys of the old versions and tombstones that were stored with a revision's row."""
    for key, replaced, deleted in msgpack.unpackb(row.value):
        if replaced:
            yield keys.version_key(key, replaced)
        if deleted:
            yield keys.version_key(key, row.mod_revision)


def check_readable(state: State, revision: int, newest: int) -> None:
    """Raises Compacted, FutureRevision or InvalidArgument unless the history can be read at `revision`."""
    if revision < 0:
        raise errors.InvalidArgument(f"invalid revision {revision}")
    if revision > newest:
        raise errors.FutureRevision(f"revision {revision} does not exist yet; the newest is {newest}")
    mark = compacted(state)
    if revision < mark:
        raise errors.Compacted(mark)
    for start, end in _leaps(state):
        if start <= revision < end:
            raise errors.Compacted(end)


def get_at(state: State, key: bytes, revision: int) -> Record | None:
    """Returns the record of `key` as of `revision`, which must be readable. Raises like `check_value`."""
    record = version_as_of(state, key, revision)
    check_value(record)
    return record


def version_as_of(state: State, key: bytes, revision: int) -> Record | None:
    """Like `get_at`, but it also returns an erased version."""
    live = state.get(key)
    if live is not None and live.mod_revision <= revision:
        return live
    prefix = keys.versions_prefix(key)
    row = first(state, prefix, prefix + keys.pack_u64(revision + 1), reverse=True)
    if row is None:
        return None
    _, version = row
    return _whole(state, key, version) if version.version else None  # version 0 is a tombstone


def items_at(
    state: State, start: bytes, end: bytes, revision: int, *, reverse: bool = False
) -> Iterator[tuple[bytes, Record]]:
    """Yields the items of [start, end) as of `revision`. The range must lie in one keyspace with history."""
    for key, record in names_at(state, start, end, revision, reverse=reverse):
        if record is not None:
            check_value(record)
            yield key, record


def names_at(
    state: State, start: bytes, end: bytes, revision: int, *, reverse: bool = False
) -> Iterator[tuple[bytes, Record | None]]:
    """Like `items_at`, but also yields each key that it passes because it was absent then, with None.

    There may be 100,000 of those in a row, so only this lets a caller bound its steps. It yields erased
    versions too.
    """
    record: Record | None
    live = state.items(start, end, reverse=reverse)
    old = _versions_at(state, start, end, revision, reverse)
    live_row = next(live, None)
    old_row = next(old, None)
    # This merges two sorted walks: the live rows, and the keys that have old versions.
    while live_row is not None or old_row is not None:
        is_live_first = old_row is None or (
            live_row is not None and live_row[0] != old_row[0] and (live_row[0] < old_row[0]) != reverse
        )
        if is_live_first:
            assert live_row is not None
            key, record = live_row
            live_row = next(live, None)
        else:
            assert old_row is not None
            key, record = old_row
            if live_row is not None and live_row[0] == key:
                if live_row[1].mod_revision <= revision:
                    record = live_row[1]
                live_row = next(live, None)
            old_row = next(old, None)
        if record is not None and record.version and record.mod_revision <= revision:
            yield key, _whole(state, key, record)
        else:
            yield key, None


def _versions_at(
    state: State, start: bytes, end: bytes, revision: int, reverse: bool
) -> Iterator[tuple[bytes, Record | None]]:
    """Yields, for each key with old versions, the newest one at or below `revision`, or None."""
    # The bounds are escaped like the keys of versions, but without their two closing bytes and the revision.
    low, high = (keys.versions_prefix(bound)[:-2] for bound in (start, end))
    while True:
        for prefix, rows in groupby(state.items(low, high, reverse=reverse), lambda row: row[0][:-8]):
            bound = prefix + keys.pack_u64(revision + 1)
            walked_rows = list(islice(rows, _VERSIONS_WALKED_MAX))
            is_busy = len(walked_rows) == _VERSIONS_WALKED_MAX
            if is_busy:
                newest = first(state, prefix, bound, reverse=True)
            else:
                newest = max((row for row in walked_rows if row[0] < bound), default=None)
            yield keys.split_version_key(bound)[0], None if newest is None else newest[1]
            if is_busy:  # the walk begins anew, past this key's versions
                low, high = (low, prefix) if reverse else (prefix_end(prefix), high)
                break
        else:
            return


def bisect_versions(state: State, key: bytes, is_late: Callable[[Record], bool]) -> int:
    """Returns the revision after the last stored version of `key` that is not late, or 0.

    `is_late` must be false for all versions up to some revision, and true for all from then on.
    """
    end = prefix_end(keys.versions_prefix(key))

    def has_only_late_versions(revision: int) -> bool:
        row = first(state, keys.version_key(key, revision), end)
        return row is None or is_late(row[1])

    return bisect_left(range(_REVISION_MAX), True, key=has_only_late_versions)


def next_batch(
    state: State, start: bytes, end: bytes, from_revision: int, upto: int
) -> tuple[int, Batch | None]:
    """Finds the first revision in [from_revision, upto] that changed a key in [start, end).

    Returns the revision at which to continue, and the batch or None. One call reads a bounded number of rows.
    """
    rows = state.items(keys.changed_key(from_revision), keys.changed_key(upto + 1))
    revisions = groupby(rows, lambda item: item[1].mod_revision)
    for at, parts in islice(revisions, COMPACT_REVISIONS_MAX):
        changed = (change for _, row in parts for change in changes(row))
        events = [_event(state, change, at) for change in changed if start <= change.key < end]
        if events:
            return at + 1, Batch(at, events)
        from_revision = at + 1
    has_reached_end = next(revisions, None) is None
    return (upto + 1 if has_reached_end else from_revision), None


def _event(state: State, change: ChangedKey, at: int) -> Event:
    record = None
    if not change.deleted:
        record = state.get(change.key)
        if record is None or record.mod_revision != at:
            record = state.get(keys.version_key(change.key, at))
    previous = state.get(keys.version_key(change.key, change.replaced)) if change.replaced else None
    record = record and _whole(state, change.key, record)
    previous = previous and _whole(state, change.key, previous)
    check_value(record)
    check_value(previous)
    return Event(change.key, record, previous)


def changes(row: Record) -> list[ChangedKey]:
    """Decodes the row of a revision."""
    return [ChangedKey(*fields) for fields in msgpack.unpackb(row.value)]
