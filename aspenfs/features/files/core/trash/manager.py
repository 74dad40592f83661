"""Changes the trash's settings, and lists, empties and expires its items.

A file whose last item is deleted becomes an orphan again, and `features/files/core/orphans.py` deletes it.
`Namespace.drop_name` creates items; `restore.py` restores them.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.delegations import ids
from aspenfs.features.files.core.directory_paths import (
    TOP,
    DirectoryPaths,
    find_directory,
    is_within,
    path_text,
)
from aspenfs.features.files.core.layout import (
    IN_TRASH,
    RETENTION_KEY,
    TRASH_PREFIX,
    inode_key,
    orphan_key,
    xattr_key,
)
from aspenfs.features.files.core.namespace import Namespace
from aspenfs.features.files.core.orphans import Orphans
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.features.files.core.trash import exemptions
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.core.trash.rows import TrashItem
from aspenfs.limits import TRASH_LATE_MS, TRASH_LATE_SHARE, TXN_OPS_MAX
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, delete, delete_range, prefix_end, put

ITEMS_A_STEP: Final = TXN_OPS_MAX // 4  # each takes three operations at most
_LATE_NS: Final = TRASH_LATE_MS * 1_000_000

TrashListing = list[tuple[bytes, TrashItem]]  # with their paths


class Trash:
    """Lists, empties and expires the trash of one volume."""

    def __init__(self, names: Namespace, orphans: Orphans) -> None:
        self.names = names
        self.orphans = orphans
        self._volume = names.volume
        self._store = names.store
        self._due_ns = 0  # the time of the next search for expired items
        self._retention_ns = 0  # the retention at the last search

    async def keep(self, retention_ns: int) -> None:
        """Sets the retention of names that are removed from now on; 0 turns the trash off."""
        setting = put(RETENTION_KEY, layout.I64(retention_ns)) if retention_ns else delete(RETENTION_KEY)
        await self._volume.txn([], [setting])

    async def set_early_expiry(self, is_on: bool) -> None:
        key = layout.EXPIRE_EARLY_KEY
        await self._volume.txn([], [put(key, b"") if is_on else delete(key)])

    async def exempt(self, path: bytes) -> None:
        """Lets what is removed below a directory skip the trash. Raises NotFound or InvalidArgument."""
        if path == TOP:
            raise errors.InvalidArgument("to exempt all of files/, run `aspen trash keep 0`")
        if path not in exemptions.exempt_paths(self._store):
            find_directory(self.names, path)
            await self._change_exemptions(lambda paths: paths | {path})

    async def end_exemption(self, path: bytes) -> None:
        """Raises NotFound unless exactly this path is exempt."""
        if path not in exemptions.exempt_paths(self._store):
            raise errors.NotFound(f"{path_text(path)} has no exemption: `aspen trash exempt` lists them")
        await self._change_exemptions(lambda paths: paths - {path})

    async def _change_exemptions(self, changed: Callable[[set[bytes]], set[bytes]]) -> None:
        retry = Retry()
        while retry.attempt():
            paths = changed(set(exemptions.exempt_paths(self._store)))
            if len(paths) > exemptions.PATHS_MAX:
                raise errors.InvalidArgument(
                    f"cannot exempt more than {exemptions.PATHS_MAX} directories from the trash"
                )
            row = self._store.get(layout.EXEMPT_KEY)
            unchanged = compare_mod_revision(layout.EXEMPT_KEY, EQUAL, row.mod_revision if row else 0)
            if (await self._volume.txn([unchanged], [exemptions.written(paths)])).succeeded:
                return

    async def search(self, top: bytes, visit: Callable[[TrashListing], Awaitable[None]]) -> None:
        """Passes the items at and below the path `top` to `visit`, in batches, some of which may be empty."""
        paths = DirectoryPaths(self.names)
        items = list[TrashItem]()
        while items := await self.items_after(items):
            listing = [(await paths.path(item.parent) + b"/" + item.name, item) for item in items]
            await visit([(path, item) for path, item in listing if is_within(path, top)])

    async def empty(
        self, top: bytes, before_ns: int | None, progress: Callable[[int], Awaitable[None]]
    ) -> None:
        """Deletes the items at and below `top` that were removed before `before_ns`, or all for None.

        `progress` receives each batch's count.
        """
        directories: list[TrashItem] = []  # they go last, because the paths of other items depend on them

        async def visit(listing: TrashListing) -> None:
            items = [item for _, item in listing if before_ns is None or item.removed_ns < before_ns]
            directories.extend(item for item in items if item.directory_row)
            await progress(await self.delete_items([item for item in items if not item.directory_row]))

        await self.search(top, visit)
        for at in range(0, len(directories), ITEMS_A_STEP):
            await progress(await self.delete_items(directories[at : at + ITEMS_A_STEP]))
            await self._volume.yield_to_loop()

    async def expire(self) -> None:
        """Deletes the expired items. It scans only when an item is overdue, so it is cheap to call often."""
        if self._store.get(layout.PRUNING_PAUSED_KEY):
            return
        now = self._volume.now()
        retention_ns = trash_rows.retention_ns(self._store)
        if now < self._due_ns and retention_ns == self._retention_ns:
            return
        due_ns = now + min(retention_ns or _LATE_NS, _LATE_NS)
        items = list[TrashItem]()
        while items := await self.items_after(items):
            await self.delete_items([item for item in items if item.expires_ns <= now])
            due_ns = min([due_ns, *(_overdue_ns(item) for item in items if item.expires_ns > now)])
        self._due_ns = due_ns
        self._retention_ns = retention_ns

    async def items_after(self, items: Sequence[TrashItem]) -> list[TrashItem]:
        """Returns the batch of items that follows `items`, or the first batch if `items` is empty."""
        await self._volume.yield_to_loop()
        start = items[-1].key + b"\0" if items else TRASH_PREFIX
        rows = self._store.range(start, prefix_end(TRASH_PREFIX), limit=ITEMS_A_STEP)
        return [trash_rows.unpack(*row) for row in rows]

    async def delete_items(self, items: Sequence[TrashItem], next_version: TrashItem | None = None) -> int:
        """Deletes these items from the trash. Returns how many of them were still restorable.

        If they are versions of a file that expire early, that is recorded in its `next_version`.
        """
        if len(items) > 1 and sum(map(_has_attribute_rows, items)) > 1:
            # Together they may have more attributes than one transaction can delete.
            return sum([await self.delete_items([item]) for item in items])
        retry = Retry("emptying the trash: too many concurrent changes")
        while retry.attempt():
            items = [trash_rows.unpack(item.key, row) for item in items if (row := self._store.get(item.key))]
            count = sum(trash_rows.inode_of(self._store, item) is not None for item in items)
            change = self._deleting(items, next_version)
            items_by_file = Counter(item.ino for item in items if not item.directory_row)
            orphaned = [ino for ino, ended in items_by_file.items() if self._release(change, ino, ended)]
            if not items or await change.apply(self._volume, is_maintenance=True):
                self.orphans.to_delete.update(dict.fromkeys(orphaned))
                return count

    def _deleting(self, items: Sequence[TrashItem], next_version: TrashItem | None) -> Transaction:
        """Returns a transaction that deletes the rows of these items."""
        change = Transaction()
        for item in items:
            change.require_unchanged(self._volume, item.key)
            change.then.append(delete(item.key))
            if _has_attribute_rows(item):
                change.then.append(delete_range(xattr_key(item.ino, b""), xattr_key(item.ino + 1, b"")))
        if next_version is not None and self._store.get(next_version.key):
            # In the same transaction, since a full disk takes only those that delete.
            change.require_unchanged(self._volume, next_version.key)
            change.then.append(next_version._replace(older_expired=True).written())
        return change

    def _release(self, change: Transaction, ino: int, ended: int) -> bool:
        """Adds to `change` what deleting `ended` of a file's items does to it. True means an orphan."""
        row = self._store.get(inode_key(ino))
        flags = 0 if row is None else layout.unpack_inode(row.value).flags
        if not flags & IN_TRASH:
            change.compares.append(ids.unchanged(self._store, ino))  # the flags too
            return False
        is_last = len(self._store.range(*trash_rows.span(ino), limit=ended + 1)) == ended
        # The row is written in any case, so that two nodes cannot each leave the last item to the other.
        change.require_unchanged(self._volume, inode_key(ino))
        change.then.append(trash_rows.set_flags(ino, flags & ~IN_TRASH if is_last else flags))
        if not is_last or self._store.get(orphan_key(ino)):
            return False
        change.then.append(put(orphan_key(ino), layout.ORPHAN_LIVE))
        return True


def _has_attribute_rows(item: TrashItem) -> bool:
    return bool(item.directory_row and item.directory_row[layout.FLAGS] & layout.HAS_XATTRS)


def _overdue_ns(item: TrashItem) -> int:
    """Returns when an item triggers a scan. That is after its expiry, so that one scan deletes several."""
    return item.expires_ns + (item.expires_ns - item.removed_ns) // TRASH_LATE_SHARE
