"""Finds in the history when and how a version of a user's key has ended.

The log has no rename. A key has *moved* if one transaction deletes it, and writes its value to another key.
The rename of a folder names its paths instead (`folder_renames.py`).

Two attributes tell what the rows cannot. Each holds the mod revision of the version that its record replaces,
so it means nothing in later versions that inherit it, or if another writer came in between:

    continues    that version was only a step: the same open file has written on
    displaces    that version has moved by an exchange of two names

A key that mv(1) takes out of kv/ has moved to `ELSEWHERE`. Its last version holds its own number in `leaves`.

SPARE stores these findings (`spared.py`), so from feature level 7 on they are part of the log's format.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final, NamedTuple

import msgpack

from aspenfs.formats.editor_names import Use, pattern_for
from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history
from aspenfs.state_machine.history.attribution import stamp_of
from aspenfs.state_machine.key_files.folder_renames import RENAMED, FolderRename
from aspenfs.state_machine.state import State, first
from aspenfs.state_machine.types import Record, prefix_end

CONTINUES: Final = "continues"
DISPLACES: Final = "displaces"
LEAVES: Final = "leaves"
ELSEWHERE: Final = keys.KEYS  # no key has an empty name
_RENAME_CHANGES_MAX: Final = 128  # a revision with more is no rename, unless it declares one
_WALKED_VERSIONS_MAX: Final = 1_000  # after which `departure` leaps
_BACKUP_ENDING: Final = pattern_for(Use.BACKUP, name="")
_TRACED_ENDING: Final = pattern_for(Use.TRACED_BACKUP, name="")
_TRACED_NAME: Final = pattern_for(Use.TRACED_BACKUP, name=".+")


class Ending(NamedTuple):
    """The end of a version. `time_ns` is by its writer's clock, or 0 if that is unknown. `moved_to` is the
    store's key that has got the value: empty if there is none, and None if that is unknown.
    `by` is the stamp of a deletion (`attribution.py`).
    """

    revision: int
    time_ns: int
    is_deletion: bool
    moved_to: bytes | None
    by: bytes = b""


def is_step(version: Record, successor: Record) -> bool:
    return successor.attributes.get(CONTINUES) == version.mod_revision


def is_backup(key: bytes, target: bytes) -> bool:
    """Whether `target` is a name to which editors rename `key` before they write it anew."""
    return target.startswith(key) and _BACKUP_ENDING.fullmatch(target, len(key)) is not None


def is_traced_backup(key: bytes, target: bytes) -> bool:
    """Like `is_backup`, for the fewer forms on which compaction and the rights to earlier values depend."""
    return target.startswith(key) and _TRACED_ENDING.fullmatch(target, len(key)) is not None


def may_be_traced_backup(key: bytes) -> bool:
    """Whether `is_traced_backup` holds with `key` as the target of some other key."""
    return _TRACED_NAME.fullmatch(key) is not None


def _time_ns(record: Record, name: str) -> int:
    return time_ns if isinstance(time_ns := record.attributes.get(name), int) else 0


def changed_ns(record: Record) -> int:
    return _time_ns(record, "ctime") or _time_ns(record, "mtime")


def written_ns(record: Record) -> int:
    """Returns a time at which a record had its bytes, also if `cp -a` or chmod(2) has set other times."""
    mtime_ns = _time_ns(record, "mtime")
    ctime_ns = _time_ns(record, "ctime")
    return min(max(_time_ns(record, "origin"), mtime_ns), ctime_ns) if ctime_ns else mtime_ns


def version_at(state: State, key: bytes, revision: int) -> Record | None:
    """Returns the version or tombstone that `revision` has made, as it is stored."""
    record = state.get(keys.version_key(key, revision)) or state.get(key)
    return record if record is not None and record.mod_revision == revision else None


class Endings:
    """Reads endings from a state that does not change meanwhile."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._revision = 0
        self._written: list[tuple[bytes, bytes | None]] = []  # the keys and values of that revision

    def of(self, key: bytes, version: Record, successor: Record) -> Ending:
        revision = successor.mod_revision
        moved_to = b""
        if not successor.version and version.attributes.get(LEAVES) == version.version:
            moved_to = ELSEWHERE
        elif _has_left(version, successor) and (target := history.erased_target(version)) is not None:
            moved_to = target
        elif _has_left(version, successor) and (rename := _folder_rename(self._state, revision)):
            moved_to = rename.counterpart(key)
        elif _has_left(version, successor):
            value = history.value_of(self._state, key, version)
            targets = [
                target for target, written in self._written_by(revision) if written == value and target != key
            ]
            name = key[key.rfind(b"/") :]  # keys of a renamed directory may have equal values
            moved_to = max(targets, key=lambda target: target.endswith(name), default=b"")
        by = b"" if successor.version else stamp_of(successor)
        return Ending(revision, changed_ns(successor), not successor.version, moved_to, by)

    def _written_by(self, revision: int) -> list[tuple[bytes, bytes | None]]:
        """Returns the users' keys that a revision has written, with their values. The last one is cached."""
        if revision != self._revision:
            self._revision = revision
            self._written = self._read_written(revision)
        return self._written

    def _read_written(self, revision: int) -> list[tuple[bytes, bytes | None]]:
        state = self._state
        row = state.get(keys.changed_key(revision))
        changes = msgpack.unpackb(row.value) if row else []
        if len(changes) > _RENAME_CHANGES_MAX:
            return []
        written = []
        for key, _, is_deleted in changes:
            if is_deleted or not key.startswith(keys.KEYS):
                continue
            version = version_at(state, key, revision)
            if version is not None:
                written.append((key, history.value_of(state, key, version)))
        return written


def _has_left(version: Record, successor: Record) -> bool:
    return not successor.version or successor.attributes.get(DISPLACES) == version.mod_revision


def _folder_rename(state: State, revision: int) -> FolderRename | None:
    """Returns the rename that a revision has declared. Compaction may have dropped its first rows."""
    if (found := first(state, keys.changed_key(revision), keys.changed_key(revision + 1))) is None:
        return None
    _, row = found
    paths = row.attributes.get(RENAMED)
    return FolderRename.unpacked(paths) if isinstance(paths, bytes) else None


def _possible_sources(state: State, target: bytes, revision: int) -> list[history.ChangedKey]:
    """Returns the changes of a revision by which a key may have moved to `target`."""
    if (rename := _folder_rename(state, revision)) is None:
        row = state.get(keys.changed_key(revision))
        changes = history.changes(row) if row else []
        return changes if len(changes) <= _RENAME_CHANGES_MAX else []
    source = rename.counterpart(target)
    earlier = first(state, keys.version_key(source, 0), keys.version_key(source, revision), reverse=True)
    successor = version_at(state, source, revision)
    if earlier is None or successor is None:
        return []
    _, version = earlier
    return [history.ChangedKey(source, version.mod_revision, deleted=not successor.version)]


def moved_from(state: State, target: bytes, value: bytes, revision: int) -> Iterator[tuple[bytes, Record]]:
    """Yields the key and last version of each key that `revision` has deleted, and that had the value which
    it has written to `target`.
    """
    for key, replaced, is_deleted in _possible_sources(state, target, revision):
        version = version_at(state, key, replaced) if is_deleted and key.startswith(keys.KEYS) else None
        if version is not None and history.value_of(state, key, version) == value:
            yield key, version


def renamed_to(state: State, target: bytes, revision: int) -> Iterator[tuple[bytes, Record]]:
    """Yields the key and last stored version of each key that has moved to `target` at `revision`."""
    endings = Endings(state)
    for key, replaced, _ in _possible_sources(state, target, revision):
        if key == target or not key.startswith(keys.KEYS):
            continue
        version = version_at(state, key, replaced)
        successor = version_at(state, key, revision)
        if version and successor and endings.of(key, version, successor).moved_to == target:
            yield key, version


def departure(state: State, key: bytes, revision: int) -> tuple[Record, Ending] | None:
    """Implements `Store.departure`."""
    version = history.version_as_of(state, key, revision)
    if version is None:
        return None
    for successor in _successors(state, key, revision):
        if _has_left(version, successor):
            return version, Endings(state).of(key, version, successor)
        version = successor
    live = state.get(key)
    return (version, Endings(state).of(key, version, live)) if live and _has_left(version, live) else None


def _successors(state: State, key: bytes, revision: int) -> Iterator[Record]:
    """Yields the stored versions after `revision`. Of a busy key it leaves out those between which the key
    was neither deleted nor exchanged.
    """
    start = revision + 1
    end = prefix_end(keys.versions_prefix(key))
    while True:
        for count, (_, version) in enumerate(state.items(keys.version_key(key, start), end), 1):
            yield version
            if count == _WALKED_VERSIONS_MAX:
                start = history.bisect_versions(state, key, partial(_is_of_later_file, version)) - 1
                break
        else:
            return


def _is_of_later_file(version: Record, other: Record) -> bool:
    was_recreated = other.create_revision != version.create_revision
    was_exchanged = other.attributes.get(DISPLACES) != version.attributes.get(DISPLACES)
    return other.mod_revision > version.mod_revision and (was_recreated or was_exchanged)
