"""Makes a new repository from the rows that a snapshot has of one. Its packs share their chunks.

The rows are written under a new id that has no name, so the repository appears whole and with one event. The
forge removes an interrupted copy (`Forge.sweep_deleted`).
"""

from dataclasses import replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.lfs.objects import read_object
from aspenfs.features.forge.core.policy import ROLES, RepositorySettings, pack_settings
from aspenfs.features.forge.core.refs import dates
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.limits import TXN_OPS_MAX, VALUE_BYTES_MAX
from aspenfs.state_machine.history.snapshots import NAMED
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    absent,
    compare_create_revision,
    compare_value,
    put,
)
from aspenfs.stored.job import Restore, rows_below

_PAGE_ROWS: Final = 32  # a value may have 1 MiB
_ROW_BYTES: Final = 32  # of an operation, besides key and value


def keeps_chunks(job: Restore) -> Compare:
    """Returns a compare that the snapshot still exists, and so keeps its chunks."""
    return compare_create_revision(NAMED + job.snapshot.name.encode(), EQUAL, job.snapshot.revision)


class RepositoryCopy:
    def __init__(self, job: Restore, forge: Forge, source: Repository) -> None:
        self._job = job
        self._forge = forge
        self._source = source
        self._id = forge.new_id()
        self._unchanged = absent(rows.SETTINGS + self._id)
        self._batch: list[Operation] = []
        self._digests: list[bytes] = []
        self._batch_bytes = 0

    async def run(self, name: str) -> None:
        """Makes the repository, with its rules but without roles.

        Raises AlreadyExists if its name is taken meanwhile.
        """
        job = self._job
        old_id = self._source.id
        for kind in (rows.PACK, rows.LOOSE):
            async for rest, row in rows_below(job.old, kind + old_id, job.report, _PAGE_ROWS):
                if not (stored := rows.read_storage_record(row.value)).retired_ns:
                    if stored.parts:
                        await self._copy(rows.PART, rest)
                    await self._add(kind, rest, row)
                    job.report.bytes += stored.size
        async for oid, row in rows_below(job.old, rows.LFS_OBJECT + old_id, job.report, _PAGE_ROWS):
            lfs_object = read_object(row.value)._replace(unneeded_ns=0)
            # The object comes first, because a sweep finds its parts by it.
            await self._add(rows.LFS_OBJECT, oid, row._replace(value=lfs_object.pack()))
            await self._copy(rows.LFS_PART, lfs_object.upload)
            job.report.bytes += lfs_object.size
        for kind in (rows.PIJUL_CHANGE, rows.CHANGES, *rows.PLAIN):
            if kind not in (rows.EVENT, rows.COMMENT):
                await self._copy(kind)
        async for number, _ in rows_below(job.old, rows.ITEM + old_id, job.report, _PAGE_ROWS):
            await self._copy_timeline(number)
        await self._commit()
        await self._copy(rows.COUNTS)  # in the last transaction, since the metrics add up all such rows
        # A role may have been withdrawn after the snapshot, and a deleted repository leaves no trace of that.
        no_roles: dict[str, Any] = dict.fromkeys(ROLES, ())
        settings = replace(self._source.settings, name=name, **no_roles)
        await self._forge.publish(self._id, settings, self._unchanged, self._batch)

    async def _copy(self, kind: bytes, start: bytes = b"") -> None:
        job = self._job
        async for rest, row in rows_below(job.old, kind + self._source.id + start, job.report, _PAGE_ROWS):
            await self._add(kind, start + rest, row)

    async def _copy_timeline(self, number: bytes) -> None:
        """Copies an item's events and comments. They are shown in the order of their transactions, and within
        one the events first.
        """
        job = self._job
        previous_kind = rows.EVENT
        timeline = [
            (kind, number + rest, row)
            for kind in (rows.EVENT, rows.COMMENT)
            async for rest, row in rows_below(
                job.old, kind + self._source.id + number, job.report, _PAGE_ROWS
            )
        ]
        for kind, rest, row in sorted(timeline, key=lambda entry: entry[2].create_revision):
            # In one transaction, this event would be shown before the comment that it follows.
            if (previous_kind, kind) == (rows.COMMENT, rows.EVENT):
                await self._commit()
            await self._add(kind, rest, row)
            previous_kind = kind

    async def _add(self, kind: bytes, rest: bytes, row: Record) -> None:
        key = kind + self._id + rest
        digests = list(rows.chunks_of(key, row))
        size = len(key) + len(row.value) + _ROW_BYTES
        operations = len(self._batch) + len(self._digests) + len(digests) + 2  # this row, and the settings
        if operations > TXN_OPS_MAX or self._batch_bytes + size > VALUE_BYTES_MAX:
            await self._commit()
        self._batch.append(put(key, row.value, attributes=dates.of_copy(row)))
        self._digests += digests
        self._batch_bytes += size

    async def _commit(self) -> None:
        """Commits the batch, with settings that mark the unfinished copy as deleted and date its last
        progress.
        """
        forge = self._forge
        key = rows.SETTINGS + self._id
        nameless = pack_settings(RepositorySettings("", created_ns=forge.clock.time_ns(), deleted=True))
        operations = [put(key, nameless), *self._batch]
        named = rows.refcount_changes(self._digests, 1)
        if not (
            await forge.chunks.txn([self._unchanged, keeps_chunks(self._job)], operations, named)
        ).succeeded:
            self._job.old.check()
            raise errors.Stale("the copy made no progress for too long, and was removed: restore it again")
        self._unchanged = compare_value(key, EQUAL, nameless)
        self._batch = []
        self._digests = []
        self._batch_bytes = 0
        await self._job.report.pause()
