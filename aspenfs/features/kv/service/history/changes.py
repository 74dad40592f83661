"""Turns the histories of keys into the changes that `aspen changes` lists.

A caller sees the changes of the values that `aspen kv history` or the key's page would show it. Histories are
read only as far back as the query asks, and large values only where a comparison needs them.
"""

from collections.abc import Callable
from functools import cache
from typing import Final

import trio

from aspenfs.features.kv.tree.attributes import file_ownership, rights_text
from aspenfs.features.kv.tree.rights import UserAccess
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.host.local_user import LocalUser
from aspenfs.state_machine.history.attribution import PERMISSIONS_BY, stamp_of, time_in, writer_in
from aspenfs.state_machine.history.endings import Ending, is_backup, moved_from, written_ns
from aspenfs.state_machine.history.history import is_erased
from aspenfs.state_machine.history.lazy_values import LazyValues
from aspenfs.state_machine.history.past_values import PastValue, kept_version, past_values
from aspenfs.state_machine.history.recent_keys import complete_since_ns, recent_keys
from aspenfs.state_machine.history.spared import VALUES_MAX
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import prefix_end
from aspenfs.stored.changes import (
    CHANGED,
    CREATED,
    DELETED,
    KEY,
    PERMISSIONS,
    RENAMED,
    SAVE_NS,
    SLOW_SAVE_NS,
    Change,
    ChangeQuery,
    Findings,
)

VERSIONS_MAX: Final = 4_000  # of one key, which are read in one step: an hour of one write a second

# Returns those of a key's values, the newest first, that the caller may read.
Readable = Callable[[bytes, list[PastValue]], list[PastValue]]


def readable_by_user(tree: KVTree, user: LocalUser, name: bytes) -> Readable:
    """Returns the rights of a local user who has asked for the key or folder `name`, or for all."""
    folder = name.removesuffix(b"/") + b"/" if name else b""

    def readable(key: bytes, values: list[PastValue]) -> list[PastValue]:
        listed = folder if key.startswith(folder) else b""  # the target of a rename may be anywhere
        judge = UserAccess(tree.directory_rights, user, None if key == name else (listed, prefix_end(listed)))
        return judge.readable_values(key, values, is_named=key == name)

    return readable


class _ShownValues:
    """The revisions of those values of a key that a list may show."""

    def __init__(self, values: list[PastValue]) -> None:
        self.written = {value.record.mod_revision for value in values}
        # By the revision that has replaced or deleted a value, the one that has written it.
        self.ended_by = {value.ended: value.record.mod_revision for value in values}


class KeyHistories:
    """Reads the changes of keys for one query of one caller."""

    def __init__(self, tree: KVTree, readable: Readable) -> None:
        self._tree = tree
        self._store = tree.space.store
        self._readable = readable
        # By key, its values that the caller may read. A key is added when its history is read.
        self._shown: dict[bytes, _ShownValues] = {}

    async def find(self, found: Findings) -> None:
        """Adds the changes that the query asks for, those of the most recently changed keys first."""
        query = found.query
        recent: dict[bytes, int] = {}  # the time of each key's last change
        for page in recent_keys(self._store.all_rows, KEYS + query.name, query.since_ns):
            for key, time_ns in page.items():
                recent[key] = max(time_ns, recent.get(key, 0))
            await trio.lowlevel.checkpoint()
        for key in sorted(recent, key=recent.__getitem__, reverse=True):
            if not query.has_name(key[len(KEYS) :]):
                continue
            if found.is_enough(recent[key]):
                break
            found.add(self._changes(key[len(KEYS) :], query))
            await trio.lowlevel.checkpoint()
        complete_ns = complete_since_ns(self._store.all_rows())
        if complete_ns is None or complete_ns > query.since_ns:
            found.notes.append(
                "The history of keys was compacted within this time. That leaves the last ten values of each "
                "key, and `aspen kv compact` or etcd's Compact leaves only the present one."
            )

    def values_of(self, change: Change, bytes_max: int) -> tuple[bytes, bytes] | None:
        """Returns a key's value before and after a change that `find` has added.

        Returns None unless the caller may read both, and neither is longer than `bytes_max`.
        """
        key = change.name
        shown = self._shown.get(key)
        if shown is None or not change.first:
            return None
        before: bytes | None = b""
        after: bytes | None = b""
        if change.action != CREATED:
            before = self._short_value(key, shown.ended_by.get(change.first, 0), bytes_max)
        if change.action != DELETED:
            after = self._short_value(key, change.last, bytes_max)
        return None if before is None or after is None else (before, after)

    def _short_value(self, key: bytes, revision: int, bytes_max: int) -> bytes | None:
        """Returns the value that `revision` has written, unless it is hidden, gone or too long."""
        if revision not in self._shown[key].written:
            return None
        rows = self._store.all_rows()
        head = kept_version(LazyValues(rows), KEYS + key, revision)
        if head is None or is_erased(head) or len(head.value) > bytes_max:
            return None
        version = kept_version(rows, KEYS + key, revision)
        return version.value if version else None

    def _read_values(self, key: bytes, query: ChangeQuery) -> list[PastValue]:
        """Returns a key's values, the newest first, and notes in `_shown` which the caller may read.

        A value that has returned after a deletion comes twice.
        """
        kept_values = past_values(
            LazyValues(self._store.all_rows()),
            KEYS + key,
            whole=True,
            with_erased=True,
            versions_max=VERSIONS_MAX,
            since_ns=query.since_ns - SLOW_SAVE_NS,  # a save may have begun before the query's time
        )
        values = []
        for value in kept_values:
            values.append(value)
            has_left = value.has_left
            for record, ending in value.earlier:
                has_left |= ending.moved_to != b"" and not _is_to_backup(key, ending)
                values.append(PastValue(record, ending, written_ns(record), value.is_first, has_left))
        self._shown[key] = _ShownValues(self._readable(key, values))
        return values

    def _changes(self, key: bytes, query: ChangeQuery) -> list[Change]:
        """Returns a key's changes, the oldest first."""
        values = self._read_values(key, query)
        shown = self._shown[key].written
        may_see = cache(self._may_see)  # a temporary name is renamed to the same key again and again
        changes: list[Change] = []
        created_ns = 0
        former: PastValue | None = None
        for value in reversed(values):
            if value.record.mod_revision in shown:
                write = _with_erasures(_write(key, value, former), value, former)
                if former is not None and changes and _is_save(changes[-1], write, former):
                    _join_save(changes, write, is_same=former.record.value == value.record.value)
                else:
                    write = self._with_caveats(write, value, former, query)
                    changes.append(write)
                    if write.action == CREATED:
                        created_ns = write.time_ns
                changes += self._permissions(write, value)
                if value.ending is not None and value.ending.is_deletion:
                    deletion = self._deletion(write, value.ending, may_see)
                    # The undo of a rename needs no earlier value.
                    is_withheld = value.is_erased and deletion.action == DELETED
                    changes.append(deletion._replace(created_ns=created_ns, is_undo_withheld=is_withheld))
            former = value
        return changes

    def _with_caveats(
        self, write: Change, value: PastValue, former: PastValue | None, query: ChangeQuery
    ) -> Change:
        """Marks a write whose plain undo would lose a value: one after a removal, or the end of a rename."""
        if self._was_removed_since(former, query.since_ns):
            # Its undo would delete the key, and that of the removal may be hidden or refused.
            write = write._replace(is_undo_withheld=True)
        if self._has_come_from_unlisted_key(write, value, query):
            write = _as_arrival(write)
        return write

    def _was_removed_since(self, value: PastValue | None, since_ns: int) -> bool:
        if value is None or value.ending is None or not value.ending.is_deletion:
            return False
        return self._deleted_ns(value.ending) >= since_ns

    def _has_come_from_unlisted_key(self, write: Change, value: PastValue, query: ChangeQuery) -> bool:
        """Whether a write is the second half of a rename, whose first half this list lacks."""
        is_renamed = False
        rows = LazyValues(self._store.all_rows())
        for source, version in moved_from(rows, KEYS + write.name, value.record.value, write.first):
            name = source[len(KEYS) :]
            is_temporary_file = write.time_ns - time_in(stamp_of(version)) <= SAVE_NS
            if is_temporary_file or self._is_listed(name, write.first, query):
                return False
            is_renamed = True
        return is_renamed

    def _is_listed(self, key: bytes, deleted: int, query: ChangeQuery) -> bool:
        """Whether the list has the deletion of a key at the revision `deleted`."""
        if not query.has_name(key):
            return False
        if key not in self._shown:
            self._read_values(key, query)
        return deleted in self._shown[key].ended_by

    def _may_see(self, key: bytes) -> bool:
        values = past_values(LazyValues(self._store.all_rows()), KEYS + key, with_erased=True)
        return bool(self._readable(key, values))

    def _deleted_ns(self, ending: Ending) -> int:
        return time_in(ending.by) or ending.time_ns

    def _permissions(self, write: Change, value: PastValue) -> list[Change]:
        """Returns the last chmod(2) or chown(2) of a value, unless that was a part of writing it."""
        if not (stamp := stamp_of(value.record, PERMISSIONS_BY)):
            return []
        if writer_in(stamp) == write.writer and time_in(stamp) - write.time_ns < SAVE_NS:
            return []
        rights = file_ownership(value.record.attributes, self._tree.space.uid, self._tree.space.gid)
        detail = rights_text(rights)
        return [Change(KEY, write.name, PERMISSIONS, time_in(stamp), writer_in(stamp), detail=detail)]

    def _deletion(self, write: Change, ending: Ending, may_see: Callable[[bytes], bool]) -> Change:
        """Returns the deletion or rename of a written value. It hides an unreadable target."""
        target = (ending.moved_to or KEYS)[len(KEYS) :]
        if target and not may_see(target):
            target = b""
        return write._replace(
            action=RENAMED if ending.moved_to else DELETED,
            time_ns=self._deleted_ns(ending),
            writer=writer_in(ending.by),
            first=ending.revision,
            last=ending.revision,
            target=target,
            detail="",
            is_undo_withheld=False,
        )


def _write(key: bytes, value: PastValue, former: PastValue | None) -> Change:
    """Returns the change that wrote `value`. `former` is the value before it, if that is still kept."""
    record = value.record
    stamp = stamp_of(record)
    time_ns = time_in(stamp) or (written_ns(record) if value.earlier else value.since_ns)
    write = Change(
        KEY, key, CHANGED, time_ns, writer_in(stamp), 0, record.mod_revision, is_leased=bool(record.lease)
    )
    if former is not None and former.ending is not None and not former.ending.is_deletion:
        return write._replace(first=former.ended)
    if former is not None or value.is_first:
        return write._replace(action=CREATED, first=record.create_revision)
    was_removed = value.ending is not None and value.ending.is_deletion
    if was_removed and record.version <= VALUES_MAX:
        # Compaction forgets that a temporary file began empty, but would have spared a real earlier value.
        # `aspen kv compact` spares none, so this is not certain enough for a command that deletes.
        return write._replace(action=CREATED, first=record.create_revision, is_undo_withheld=True)
    return write._replace(detail="earlier changes are not listed")


def _with_erasures(write: Change, value: PastValue, former: PastValue | None) -> Change:
    """Marks a write whose value is erased, and one whose undo would need an erased value."""
    if value.is_erased:
        write = write._replace(detail="the value was erased later")
    if former is not None and former.is_erased:
        write = write._replace(is_undo_withheld=True)
    return write


def _as_arrival(write: Change) -> Change:
    """Marks a write as a rename. The undo of a creation would delete the value's only name."""
    is_withheld = write.is_undo_withheld or write.action == CREATED
    return write._replace(detail="renamed from another key", is_undo_withheld=is_withheld)


def _is_to_backup(key: bytes, ending: Ending) -> bool:
    return is_backup(KEYS + key, ending.moved_to or b"")


def _is_save(removal: Change, write: Change, former: PastValue) -> bool:
    """Whether a key was removed only to be written anew: by Vim to its backup, or by git, tar or install."""
    ending = former.ending
    if ending is None or not ending.is_deletion or removal.last != ending.revision:
        return False
    if removal.writer != write.writer:
        return False
    pause_ns = write.time_ns - removal.time_ns
    if _is_to_backup(write.name, ending):
        return pause_ns < SLOW_SAVE_NS
    return pause_ns < SAVE_NS


def _join_save(changes: list[Change], write: Change, *, is_same: bool) -> None:
    """Replaces the removal at the end of `changes` by the save that it has begun."""
    removal = changes.pop()
    if not is_same:
        changes.append(write._replace(action=CHANGED, first=removal.first))
        return
    # Nothing has changed, so this save must not keep the last real change from being undone.
    at = max(at for at, change in enumerate(changes) if change.action in (CREATED, CHANGED))
    changes[at] = changes[at]._replace(last=write.last)
