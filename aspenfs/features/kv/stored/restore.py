"""Compares kv/ between two revisions, and restores a path of it. Both go by keys and directory markers."""

from collections.abc import Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.kv.stored.reader import KIND
from aspenfs.features.kv.tree.attributes import ATIME, CTIME, LOCK, MTIME, OPENED, ORIGIN
from aspenfs.features.kv.tree.key_space import MARKERS
from aspenfs.features.kv.tree.mode_age import MODE_ID, MODE_SINCE, new_mode, record_removal
from aspenfs.limits import KEY_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX
from aspenfs.seams import Clock
from aspenfs.state_machine.history.attribution import BY, PERMISSIONS_BY
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Attributes,
    Operation,
    Record,
    compare_mod_revision,
    delete,
    put,
)
from aspenfs.stored.actions import (
    ADDED,
    DELETED,
    DIFFERS,
    LEASED,
    MODIFIED,
    OVERWRITTEN,
    REMOVED,
    RESTORED,
    SKIPPED,
    UNCHANGED,
)
from aspenfs.stored.job import Diff, PresentRows, Restore, paired, rows_below, shown
from aspenfs.vfs.values import paths

_PAGE_ROWS: Final = 32  # a value may have 1 MiB
_ROW_BYTES: Final = 32  # of an operation and its compare, besides key, value and attributes


def _target(names: Sequence[bytes]) -> paths.ChildTarget:
    """Returns the key and the prefix that a path stands for. Raises InvalidArgument."""
    target: paths.ChildTarget | None = paths.ChildTarget(None, b"")
    for name in names:
        target = None if target is None or target.directory is None else paths.child(target.directory, name)
    if target is None:
        raise errors.InvalidArgument(f"{shown(KIND, names)} is not the path of a key: write % as %25")
    return target


def _path(key: bytes) -> bytes:
    """Returns the path in the mount, such as kv/app/port, for a row of a key or a marker."""
    if key.startswith(KEYS):
        return b"/".join((KIND, *paths.path_of(key[len(KEYS) :])))
    return b"/".join((KIND, *(level.name for level in paths.levels(key[len(MARKERS) :])), b""))


def _is_same(key: bytes, one: Record, other: Record) -> bool:
    """Whether two rows are equal but for their writers, and the times that no user has set, as in files/."""
    ignored = dict.fromkeys((ATIME, CTIME, MODE_ID, MODE_SINCE, LOCK, ORIGIN, BY, PERMISSIONS_BY), 0)
    ignored[OPENED if key.startswith(KEYS) else MTIME] = 0  # each new name changes a directory's mtime
    return one.value == other.value and {**one.attributes, **ignored} == {**other.attributes, **ignored}


async def diff(job: Diff) -> None:
    """Reports the keys and directories at or below a path that were added, changed or removed."""
    key, prefix = _target(job.names)

    async def compare(key: bytes, old: Record | None, new: Record | None) -> None:
        if old is None or new is None:
            if old is not new:
                await job.report.note(ADDED if old is None else REMOVED, _path(key))
        elif not _is_same(key, old, new):
            await job.report.note(MODIFIED, _path(key))

    if key is not None:
        await compare(KEYS + key, job.old.get(KEYS + key), job.new.get(KEYS + key))
    if prefix is None:
        return
    for start in (MARKERS + prefix, KEYS + prefix):
        async for rest, row in rows_below(job.new, start, job.report, _PAGE_ROWS):
            if row.mod_revision > job.earlier.revision:
                await compare(start + rest, job.old.get(start + rest), row)
        for changed in sorted(row_key for row_key in job.changed if row_key.startswith(start)):
            if job.new.get(changed) is None:
                await job.report.note(REMOVED, _path(changed))
            await job.report.pause()


class _Change(NamedTuple):
    action: str
    revision: int  # of the live row, or 0
    operation: Operation

    @property
    def key(self) -> bytes:
        key: bytes = self.operation[1]
        return key


class KeysRestore:
    """One restore, in transactions of many keys. A directory's marker comes before its keys, so that its mode
    protects them from the start.
    """

    def __init__(self, job: Restore, store: Store, clock: Clock | None = None) -> None:
        self._clock = clock
        self._job = job
        self._report = job.report
        self._store = store
        self._batch: list[_Change] = []
        self._batch_bytes = 0

    async def run(self) -> None:
        """Restores a path, which can name a key, a directory, or both.

        Markers hold the modes of directories, so they come before the keys that they guard: first the missing
        ones above the path, then those below it. Surplus markers are deleted last.
        """
        job = self._job
        store = self._store
        key, prefix = _target(job.names)
        new_key, new_prefix = _target(job.to)
        if not await self._exists(key, prefix):
            raise job.not_found(KIND)
        await self._restore_markers_above()
        surplus: list[tuple[bytes, Record]] = []  # these markers guard their keys until those are deleted
        if prefix is not None:
            if new_prefix is None:
                raise errors.InvalidArgument(f"{shown(KIND, job.to)} is not a valid path for a directory")
            surplus = await self._restore_directory(prefix, new_prefix)
        if key is not None and new_key is not None:
            await self._restore(KEYS + new_key, job.old.get(KEYS + key), store.get(KEYS + new_key))
        elif key is not None and job.old.get(KEYS + key) is not None:
            raise errors.InvalidArgument(f"{shown(KIND, job.to)} is not a valid path for a key")
        await self._commit()
        for directory, row in surplus:
            change = _Change(DELETED, row.mod_revision, delete(MARKERS + directory))
            await self._add(change, _ROW_BYTES, TXN_OPS_MAX // 2)  # each records its removal too
        await self._commit()
        await store.committed()

    async def _restore_markers_above(self) -> None:
        """Brings back the missing markers of the directories above both the path and its destination."""
        job = self._job
        for depth in range(1, min(len(job.names), len(job.to))):
            marker = MARKERS + (_target(job.names[:depth]).directory or b"")
            if job.names[:depth] == job.to[:depth] and self._store.get(marker) is None:
                await self._restore(marker, job.old.get(marker), None)

    async def _restore_directory(self, prefix: bytes, new_prefix: bytes) -> list[tuple[bytes, Record]]:
        """Restores the markers and keys below a prefix. Returns the markers that must go."""
        job = self._job
        surplus = []
        for space in (MARKERS, KEYS):
            old = rows_below(job.old, space + prefix, self._report, _PAGE_ROWS)
            new = rows_below(PresentRows(self._store), space + new_prefix, self._report, _PAGE_ROWS)
            async for rest, source, target in paired(old, new):
                if space == MARKERS and job.deletes and source is None and target is not None:
                    surplus.append((new_prefix + rest, target))
                else:
                    await self._restore(space + new_prefix + rest, source, target)
        return surplus

    async def _exists(self, key: bytes | None, prefix: bytes | None) -> bool:
        """Whether the snapshot has this key or this directory."""
        if prefix == b"" or (key is not None and self._job.old.get(KEYS + key) is not None):
            return True
        if prefix is None:
            return False
        for space in (MARKERS, KEYS):
            async with aclosing(rows_below(self._job.old, space + prefix, self._report, _PAGE_ROWS)) as rows:
                if await anext(rows, None) is not None:
                    return True
        return False

    async def _restore(self, key: bytes, source: Record | None, target: Record | None) -> None:
        """Decides about one key or directory marker, and adds its change to the batch or reports why not.

        `source` is the snapshot's row, and `target` the present one. A key with a lease on either side is
        left alone.
        """
        job = self._job
        revision = 0 if target is None else target.mod_revision
        if source is None and (target is None or not job.deletes):
            return
        if any(row is not None and row.lease for row in (source, target)):
            await self._report.note(LEASED, _path(key))
        elif source is None:
            await self._add(_Change(DELETED, revision, delete(key)), 0)
        elif target is not None and _is_same(key, source, target):
            await self._report.note(UNCHANGED, _path(key))
        elif target is not None and not job.overwrites:
            await self._report.note(SKIPPED, _path(key), reason=DIFFERS)
        elif len(key) > len(KEYS) + KEY_BYTES_MAX:
            await self._report.note(
                SKIPPED, _path(key), reason=f"a key may have at most {KEY_BYTES_MAX} bytes"
            )
        else:
            self._report.bytes += len(source.value)
            attributes = self._restored_attributes(key, source, target)
            action = RESTORED if target is None else OVERWRITTEN
            change = _Change(action, revision, put(key, source.value, 0, attributes))
            await self._add(change, len(source.value) + len(msgpack.packb(attributes)))

    def _restored_attributes(self, key: bytes, source: Record, target: Record | None) -> Attributes:
        """Returns the snapshot's attributes, except for those that belong to the present.

        Those are a key's lock and the time of its change, and the identity and age of a directory's mode.
        """
        attributes = dict(source.attributes)
        if key.startswith(MARKERS):
            attributes |= new_mode(0 if target is None else target.mod_revision)
        attributes.pop(MODE_SINCE, None)
        attributes.pop(LOCK, None)
        if self._clock is not None and key.startswith(KEYS):  # a rollback to a time goes by these
            attributes[CTIME] = attributes[ORIGIN] = self._clock.time_ns()
        if target is not None and LOCK in target.attributes:  # it keeps its locks
            attributes[LOCK] = target.attributes[LOCK]
        return attributes

    async def _add(self, change: _Change, size: int, count_max: int = TXN_OPS_MAX) -> None:
        size += 2 * len(change.key) + _ROW_BYTES
        if len(self._batch) == count_max or self._batch_bytes + size > VALUE_BYTES_MAX:
            await self._commit()
        self._batch.append(change)
        self._batch_bytes += size

    async def _commit(self) -> None:
        batch = self._batch
        self._batch = []
        self._batch_bytes = 0
        await self._apply(batch)

    async def _apply(self, batch: Sequence[_Change]) -> None:
        """Runs changes whose rows are still as they were read, and skips the others."""
        compares = [compare_mod_revision(change.key, EQUAL, change.revision) for change in batch]
        operations = [change.operation for change in batch]
        deleted = [change.key for change in batch if change.action == DELETED]
        operations += [record_removal(key[len(MARKERS) :]) for key in deleted if key.startswith(MARKERS)]
        if self._job.is_dry_run or not batch or (await self._store.txn(compares, operations)).succeeded:
            for change in batch:
                await self._report.note(change.action, _path(change.key))
        elif len(batch) == 1:
            await self._report.note(SKIPPED, _path(batch[0].key), reason="it was changed meanwhile")
        else:  # halving finds the rows that have changed
            await self._apply(batch[: len(batch) // 2])
            await self._apply(batch[len(batch) // 2 :])
