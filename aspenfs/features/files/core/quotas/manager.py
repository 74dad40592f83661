"""Setting and removing quotas, and the walk that tags the trees below them.

The walk's queue is in the store: a *pending* row for each directory whose entries may lack its tag. So any
node can go on after a crash, and several may walk at once.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.directory_paths import DirectoryPaths, path_text
from aspenfs.features.files.core.namespace import DirectoryEntry, Namespace
from aspenfs.features.files.core.quotas import tags
from aspenfs.features.files.core.quotas.rows import AMOUNT, NOTHING, limits_key, limits_of
from aspenfs.features.files.core.rename import RENAME_LOCK
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.limits import TXN_ATTEMPTS_MAX, TXN_OPS_MAX
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import (
    EQUAL,
    Record,
    compare_mod_revision,
    compare_value,
    delete,
    prefix_end,
    put,
)

_ENTRIES_A_STEP: Final = TXN_OPS_MAX // 4 - 1  # each takes four operations at most

Progress = Callable[[int], Awaitable[None]]  # gets the number of entries of each step


async def _unreported(_: int) -> None:
    """Ignores progress: the default callback, for background walks."""


class Quotas:
    """Sets, removes and lists the quotas of one volume. Call `walk` after `set` and `remove`."""

    def __init__(self, names: Namespace) -> None:
        self._names = names
        self._volume = names.volume
        self._store = names.store
        self._last_pending: tuple[bytes, Record] | None = None  # as of the last call of `maintain`

    def directories(self) -> list[int]:
        """Returns the inode numbers of the directories that have a quota."""
        rows = self._store.range(layout.QUOTA_PREFIX, prefix_end(layout.QUOTA_PREFIX))
        return [int.from_bytes(key[3:]) for key, _ in rows]

    @property
    def is_counting(self) -> bool:
        """Whether a tagging walk is unfinished, so that some usage may be too low."""
        return self._first_pending() is not None

    async def set(self, directory: int, size_bytes: int | None, inodes: int | None) -> None:
        """Sets a directory's limits: 0 for no limit, None to leave one unchanged. Raises NotSupported if
        quotas would nest.
        """
        retry = Retry("setting a quota: too many concurrent changes")
        while retry.attempt():
            change = self._begin()
            before = limits_of(self._store, directory)
            if before is None:
                await self._refuse_nesting(directory)
                inode = self._volume.directory(directory)
                tags.retag(self._volume, change, directory, inode, directory)
            else:
                change.require_unchanged(self._volume, limits_key(directory))
            pairs = zip(before or NOTHING, (size_bytes, inodes), strict=True)
            limits = (old if new is None else new for old, new in pairs)
            change.then.append(put(limits_key(directory), AMOUNT.pack(*limits)))
            if await change.apply(self._volume):
                return

    async def remove(self, directory: int) -> None:
        """Removes a directory's quota. Raises NotFound if it has none."""
        retry = Retry("removing a quota: too many concurrent changes")
        while retry.attempt():
            if limits_of(self._store, directory) is None:
                raise errors.NotFound("this directory has no quota: `aspen quota list` shows those with one")
            change = self._begin()
            tags.retag(self._volume, change, directory, self._volume.directory(directory), 0)
            change.then.append(delete(limits_key(directory)))
            if await change.apply(self._volume):
                return

    def _begin(self) -> Transaction:
        """Returns a new transaction that conflicts with concurrent directory moves and quota changes."""
        change = Transaction()
        change.require_unchanged(self._volume, RENAME_LOCK)
        change.then.append(put(RENAME_LOCK, b""))
        return change

    async def _refuse_nesting(self, directory: int) -> None:
        above = tags.quota_over(self._volume, directory)
        for other in self.directories():
            is_below = limits_of(self._store, other) and directory in tags.ancestry(self._volume, other)
            if other != directory and (other == above or is_below):
                path = path_text(await DirectoryPaths(self._names).path(other))
                raise errors.NotSupported(f"quotas cannot be nested, and {path} has one")
            await self._volume.yield_to_loop()

    # --- the walk ---

    async def walk(self, progress: Progress = _unreported) -> None:
        """Processes all pending directories, until every inode has the quota tag of its directory."""
        while pending := self._first_pending():
            await self._walk_directory(*pending, progress)

    async def maintain(self) -> None:
        """Finishes a walk that has stood still since the last call, and deletes usage rows that are zero."""
        last = self._last_pending
        self._last_pending = self._first_pending()
        if last is not None and last == self._last_pending:
            await self.walk()
        for key, row in self._store.range(layout.QUOTA_USAGE_PREFIX, prefix_end(layout.QUOTA_USAGE_PREFIX)):
            if not any(row.value):
                await self._volume.txn([compare_value(key, EQUAL, row.value)], [delete(key)])

    def _first_pending(self) -> tuple[bytes, Record] | None:
        pending = self._store.range(layout.PENDING_PREFIX, prefix_end(layout.PENDING_PREFIX), limit=1)
        return pending[0] if pending else None

    async def _walk_directory(self, key: bytes, row: Record, progress: Progress) -> None:
        """Tags the entries of one pending directory. Stops early if its pending row changes, which happens
        when the directory is tagged again.
        """
        directory = int.from_bytes(key[3:])
        after = None
        count = _ENTRIES_A_STEP
        failures = 0
        while self._store.get(key) == row:
            entries = self._names.entries(directory, after, count)
            change = self._tagging(directory, entries)
            change.compares.append(compare_mod_revision(key, EQUAL, row.mod_revision))
            if len(entries) < count:
                change.then.append(delete(key))
            # After a conflict it tags one inode, and not as maintenance, so that it can acquire it from a
            # busy writer.
            if not change.then or await change.apply(self._volume, is_maintenance=not failures):
                after = entries[-1].name if entries else after
                count = min(2 * count, _ENTRIES_A_STEP)
                failures = 0
                await progress(len(entries))
            elif failures == TXN_ATTEMPTS_MAX:
                raise errors.Conflict("cannot count the quota's usage: too many concurrent changes")
            else:
                count = 1
                failures += 1
            await self._volume.yield_to_loop()

    def _tagging(self, directory: int, entries: Sequence[DirectoryEntry]) -> Transaction:
        """Returns a transaction that gives these entries the directory's tag. It need not compare the
        entries, because an inode's row changes with each of its names.
        """
        change = Transaction()
        volume = self._volume
        for ino in dict.fromkeys(entry.ino for entry in entries):
            tags.inherit_tag(volume, change, ino, volume.inode(ino), volume.inode(directory).quota)
        return change
