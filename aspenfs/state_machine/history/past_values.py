"""Lists what a person calls the values of a key, from its history and from its spared values.

Versions in a row with equal bytes are one value, which has the record of the last one. Of the steps of one
open file, only the last is a value (`endings.py`). Nothing here is part of the log's format.
"""

from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import islice
from typing import Final, NamedTuple

from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history, spared
from aspenfs.state_machine.history.attribution import stamp_of, time_in
from aspenfs.state_machine.history.endings import (
    Ending,
    Endings,
    changed_ns,
    is_backup,
    is_step,
    is_traced_backup,
    written_ns,
)
from aspenfs.state_machine.state import State, first
from aspenfs.state_machine.types import Record, prefix_end

_BACKUP_VERSIONS_MAX: Final = 100  # so many versions of an editor's backup are searched for a further rename
VERSIONS_MAX: Final = 12_000  # of one key that are read, beside writes of the same bytes: some 150 ms
_REPEATS_WALKED_MAX: Final = 100  # versions in a row with the same bytes, after which the walk leaps
_EARLIER_MAX: Final = 100  # a lock's key may come and go thousands of times
_OLDER_VALUES_MIN: Final = 10  # in a row from before a time, after which the walk takes all others for older
_PERMISSIONS: Final = ("mode", "uid", "gid")


class PastValue(NamedTuple):
    """A value that a key has or had."""

    record: Record
    ending: Ending | None  # None for the current value
    since_ns: int  # the key has had it since this time at the latest
    is_first: bool  # the key is known to have been created with it
    has_left: bool  # its file has, or may have, got another name since, other than an editor's backup
    has_returned: bool = False  # the key was deleted and got it again, other than in an editor's save
    # The version that created the key just before it, if that counts as no value: an empty one, or a step.
    start: PastValue | None = None
    # The records with the same bytes that were deleted before it, the newest first.
    earlier: tuple[tuple[Record, Ending], ...] = ()

    def stamp(self, key: bytes) -> bytes:
        """Returns the stamp of its writer. An editor's save of the same bytes does not count as a write."""
        record = self.record
        for older, ending in self.earlier:
            if not is_backup(key, ending.moved_to or b""):
                break
            record = older
        return stamp_of(record)

    @property
    def is_erased(self) -> bool:
        """Whether its record has only a placeholder, which must be neither shown nor written."""
        return history.is_erased(self.record)

    @property
    def ended(self) -> int:
        """The revision that has replaced or deleted it, or 0."""
        return self.ending.revision if self.ending else 0


def past_values(
    state: State,
    key: bytes,
    *,
    whole: bool = False,
    with_erased: bool = False,
    versions_max: int | None = None,
    since_ns: int = 0,
) -> list[PastValue]:
    """Implements `Store.past_values`. With `versions_max` it reads no more old versions than that.

    With `since_ns` it ends a few values after the first one that was written before that time.
    """
    values = _all_values(state, key, whole, versions_max, since_ns)
    if with_erased:
        return values
    if values and values[0].is_erased:
        # Callers take the first value for the key's last one, whose mode decides who sees the others.
        return []
    return [value for value in values if not value.is_erased]


def _all_values(
    state: State, key: bytes, whole: bool, versions_max: int | None, since_ns: int
) -> list[PastValue]:
    """Returns the values of a key, with the erased ones.

    It walks from the newest version to the oldest. A version with the bytes of the value found last is merged
    into that. Another one with an ending is the next older value. Any other is no value, and is noted only if
    it has created the key. The walk ends after VALUES_MAX old values, but with `whole` not before the end of
    the history. In any case it ends after VERSIONS_MAX changes of the key's bytes.
    """
    live = state.get(key)
    # A deletion or a move decides this for the older versions too, back to the previous deletion or move.
    # An editor's save continues the file, so it can set the flag, but never clears it.
    has_left = False
    values = []
    if live:
        values.append(PastValue(live, None, written_ns(live), is_first=live.version == 1, has_left=False))
    count_max = len(values) + spared.VALUES_MAX
    closed_in = cache(partial(_closed_in_backup, state, key, None if whole else _BACKUP_VERSIONS_MAX))
    compacted = history.compacted(state) if whole else 0
    newer = live
    for record, ending in islice(_versions(state, key, live), versions_max):
        if since_ns and _has_passed(values, since_ns):
            break
        if ending is not None and (ending.is_deletion or ending.moved_to):
            target = ending.moved_to
            if target and values and is_traced_backup(key, target):
                # An editor saves by renaming the key to its backup, and writing the key anew.
                has_left |= _has_left_by_backup(state, record, target, closed_in)
            else:
                has_left = target != b""  # None, an unknown target, counts as a move
        # Comparing each overwritten step with the last value would read all of them, which may be 256 MiB.
        is_overwritten_step = newer is not None and is_step(record, newer) and newer.value != record.value
        if values and not is_overwritten_step and values[-1].record.value == record.value:
            values[-1] = _extended_back(state, key, values[-1], record, ending)
        elif ending is not None:
            # Compaction spares nothing of a busy key, so beyond the last values the spared ones have gaps.
            is_in_history = whole and ending.revision >= compacted
            if len(values) >= count_max and not is_in_history:
                break
            values.append(PastValue(record, ending, written_ns(record), record.version == 1, has_left))
        elif values and newer and record.version == 1:  # cp(1), for one, creates a key empty
            replaced = Endings(state).of(key, record, newer)
            start = PastValue(record, replaced, changed_ns(record), is_first=True, has_left=has_left)
            values[-1] = values[-1]._replace(is_first=True, start=start)
        newer = record
    return values


def _has_passed(values: list[PastValue], time_ns: int) -> bool:
    """Whether the walk is beyond a time. One older value does not tell: its writer's clock may be behind."""
    if len(values) < _OLDER_VALUES_MIN:
        return False
    return all(0 < time_in(stamp_of(value.record)) < time_ns for value in values[-_OLDER_VALUES_MIN:])


def _extended_back(
    state: State, key: bytes, value: PastValue, record: Record, ending: Ending | None
) -> PastValue:
    """Returns `value` as beginning with the older version `record`, which has the same bytes."""
    value = value._replace(since_ns=written_ns(record), is_first=record.version == 1, start=None)
    if ending is None:
        return value
    if ending.is_deletion and len(value.earlier) < _EARLIER_MAX:
        value = value._replace(earlier=(*value.earlier, (record, ending)))
    if _is_removal(state, key, ending):
        value = value._replace(has_returned=True)
    return value


def _has_left_by_backup(
    state: State, record: Record, backup: bytes, closed_in: Callable[[bytes], set[bytes]]
) -> bool:
    """Whether a version that was renamed to `backup` has moved on from there, or has other rights there."""
    return record.value in closed_in(backup) or _has_other_rights(state.get(backup), record)


def _is_removal(state: State, key: bytes, ending: Ending) -> bool:
    """Whether the key was removed. A rename to a backup that is gone again was only an editor's save."""
    target = ending.moved_to
    return ending.is_deletion and not (target and is_backup(key, target) and state.get(target) is None)


def _has_other_rights(backup: Record | None, record: Record) -> bool:
    if backup is None:
        return False
    if backup.value != record.value and not history.is_erased(record):  # an erased value may be the same
        return False
    return any(backup.attributes.get(name) != record.attributes.get(name) for name in _PERMISSIONS)


def _closed_in_backup(state: State, key: bytes, versions_max: int | None, backup: bytes) -> set[bytes]:
    """Returns the values that have moved on from a key's backup to a third name."""
    versions = islice(_versions(state, backup, state.get(backup)), versions_max)
    return {record.value for record, ending in versions if ending and ending.moved_to not in (b"", key)}


def _versions(state: State, key: bytes, successor: Record | None) -> Iterator[tuple[Record, Ending | None]]:
    """Yields the old versions of a key, the newest first. Those that count as values have an ending."""
    endings = Endings(state)
    change_count = 0
    for stored in _stored_versions(state, key):
        version = stored
        if successor is not None and stored.version:
            version = history.with_shared_value(stored, successor)
            is_same = successor.version != 0 and successor.value == version.value
            if not is_same:
                change_count += 1
            if change_count > VERSIONS_MAX:
                return  # the spared values would follow after a gap
            is_value = spared.is_value(stored, is_deleted=not successor.version) and not is_same
            if is_value and not is_step(stored, successor):
                yield version, endings.of(key, stored, successor)
            else:
                yield version, None
        successor = version
    yield from spared.values_of(state, key, successor)


def _stored_versions(state: State, key: bytes) -> Iterator[Record]:
    """Yields the versions and tombstones of a key in the history, the newest first.

    It leaves out the middle of a long run with the same bytes. A write of the same bytes keeps the stamp of
    their first writer, and any other write gets a new one. So the versions with one stamp are a run, whose
    start a bisection finds.
    """
    prefix = keys.versions_prefix(key)
    end = prefix_end(prefix)
    while True:
        run_stamp = b""
        repeat_count = 0
        for _, version in state.items(prefix, end, reverse=True):
            yield version
            stamp = stamp_of(version)
            repeat_count = repeat_count + 1 if stamp and stamp == run_stamp else 0
            run_stamp = stamp
            if repeat_count == _REPEATS_WALKED_MAX:
                end = _end_after_leap(state, key, version)
                break
        else:
            return


def _end_after_leap(state: State, key: bytes, version: Record) -> bytes:
    """Returns the end of a range whose last row is the oldest unread version with the stamp of `version`."""

    def is_in_run_or_later(other: Record) -> bool:
        return other.mod_revision >= version.mod_revision or stamp_of(other) == stamp_of(version)

    run_start = keys.version_key(key, history.bisect_versions(state, key, is_in_run_or_later))
    unread_end = keys.version_key(key, version.mod_revision)
    oldest = first(state, run_start, unread_end)
    return unread_end if oldest is None else oldest[0] + b"\0"


def kept_version(state: State, key: bytes, revision: int) -> Record | None:
    """Returns the version that `revision` has written, from the history or from the spared values."""
    version = history.version_as_of(state, key, revision)
    if version is not None and version.mod_revision == revision:
        return version
    spared_versions = (record for record, _ in spared.values_of(state, key, None))
    return next((record for record in spared_versions if record.mod_revision == revision), None)


def last_values(state: State, key: bytes) -> list[spared.KeyValue]:
    """Implements `Store.last_values`."""
    return [spared.KeyValue(value.record, value.ended) for value in past_values(state, key)]
