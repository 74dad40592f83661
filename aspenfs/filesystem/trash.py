"""Trash: the retention, listing, and the end of items (docs/design/trash.md).

A file whose last item ends becomes an orphan again, and `orphans.py` deletes it. Not here: how items are made
(`Namespace.drop_name`), restoring (`trash_restoring.py`).
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aspenfs.filesystem import layout, marks, trash_rows
from aspenfs.filesystem.directory_paths import DirectoryPaths, is_within
from aspenfs.filesystem.layout import IN_TRASH, RETENTION_KEY, TRASH_PREFIX, inode_key, orphan_key, xattr_key
from aspenfs.filesystem.namespace import Namespace
from aspenfs.filesystem.orphans import Orphans
from aspenfs.filesystem.transaction import Transaction
from aspenfs.filesystem.trash_rows import Item
from aspenfs.filesystem.volume import ATTEMPTS, conflict
from aspenfs.kv import levels
from aspenfs.kv.types import delete, delete_range, prefix_end, put
from aspenfs.limits import TRASH_LATE_MS, TRASH_LATE_SHARE, TXN_OPS_MAX

_ITEMS_A_STEP: Final = TXN_OPS_MAX // 4  # each takes three operations at most
_LATE_NS: Final = TRASH_LATE_MS * 1_000_000

Listing = list[tuple[bytes, Item]]  # with their paths


class Trash:
    """The trash of one volume."""

    def __init__(self, names: Namespace, orphans: Orphans) -> None:
        self.names, self.orphans, self._volume, self._store = names, orphans, names.volume, names.store
        self._due_ns = 0  # of the next search for expired items
        self._retention_ns = 0  # at the last search

    async def keep(self, retention_ns: int) -> None:
        """Sets the retention of names that are removed from now on; 0 turns the trash off."""
        if retention_ns:
            await self._store.require_level(levels.TRASH)
        setting = put(RETENTION_KEY, layout.I64(retention_ns)) if retention_ns else delete(RETENTION_KEY)
        await self._volume.txn([], [setting])

    async def search(self, top: bytes, visit: Callable[[Listing], Awaitable[None]]) -> None:
        """Passes the items at and below a path to `visit`, in steps, some of which are empty."""
        paths, items = DirectoryPaths(self.names), list[Item]()
        while items := await self._after(items):
            found = [(await paths.path(item.parent) + b"/" + item.name, item) for item in items]
            await visit([(path, item) for path, item in found if is_within(path, top)])

    async def empty(
        self, top: bytes, before_ns: int | None, progress: Callable[[int], Awaitable[None]]
    ) -> None:
        """Ends the items within a path that were removed before a time. `progress` gets each step's count."""
        directories: list[Item] = []  # they go last, because the paths of other items depend on them

        async def visit(found: Listing) -> None:
            items = [item for _, item in found if before_ns is None or item.removed_ns < before_ns]
            directories.extend(item for item in items if item.directory_row)
            await progress(await self._end([item for item in items if not item.directory_row]))

        await self.search(top, visit)
        for at in range(0, len(directories), _ITEMS_A_STEP):
            await progress(await self._end(directories[at : at + _ITEMS_A_STEP]))
            await self._volume.yield_to_loop()

    async def expire(self) -> None:
        """Ends the items whose time is over. Call it often: it searches only when one is overdue."""
        now, retention_ns = self._volume.now(), trash_rows.retention_ns(self._store)
        if now < self._due_ns and retention_ns == self._retention_ns:
            return
        due_ns, items = now + min(retention_ns or _LATE_NS, _LATE_NS), list[Item]()
        while items := await self._after(items):
            await self._end([item for item in items if item.expires_ns <= now])
            due_ns = min([due_ns, *(_overdue_ns(item) for item in items if item.expires_ns > now)])
        self._due_ns, self._retention_ns = due_ns, retention_ns

    async def _after(self, items: Sequence[Item]) -> list[Item]:
        """The next step's items; the first ones if there are none before."""
        await self._volume.yield_to_loop()
        start = items[-1].key + b"\0" if items else TRASH_PREFIX
        rows = self._store.range(start, prefix_end(TRASH_PREFIX), limit=_ITEMS_A_STEP)
        return [trash_rows.unpack(*row) for row in rows]

    async def _end(self, items: Sequence[Item]) -> int:
        """Returns how many of them could have been restored."""
        if len(items) > 1 and sum(map(_has_attribute_rows, items)) > 1:
            # Together they may have more attributes than one transaction can delete.
            return sum([await self._end([item]) for item in items])
        for _ in range(ATTEMPTS):
            items = [trash_rows.unpack(item.key, row) for item in items if (row := self._store.get(item.key))]
            count = sum(trash_rows.inode_of(self._store, item) is not None for item in items)
            change = Transaction()
            for item in items:
                change.require_unchanged(self._volume, item.key)
                change.then.append(delete(item.key))
                if _has_attribute_rows(item):
                    change.then.append(delete_range(xattr_key(item.ino, b""), xattr_key(item.ino + 1, b"")))
            files = Counter(item.ino for item in items if not item.directory_row)
            orphaned = [ino for ino, ended in files.items() if self._release(change, ino, ended)]
            if not items or await change.apply(self._volume, is_upkeep=True):
                self.orphans.to_delete.update(dict.fromkeys(orphaned))
                return count
        raise conflict("emptying the trash")

    def _release(self, change: Transaction, ino: int, ended: int) -> bool:
        """Adds what the end of that many items does to a file. True if it becomes an orphan."""
        row = self._store.get(inode_key(ino))
        flags = 0 if row is None else layout.unpack_inode(row.value).flags
        if not flags & IN_TRASH:
            change.compares.append(marks.unchanged(self._store, ino))  # the flags too
            return False
        is_last = len(self._store.range(*trash_rows.span(ino), limit=ended + 1)) == ended
        # The row is written in any case, so that two nodes cannot each leave the last item to the other.
        change.require_unchanged(self._volume, inode_key(ino))
        change.then.append(trash_rows.flagged(ino, flags & ~IN_TRASH if is_last else flags))
        if not is_last or self._store.get(orphan_key(ino)):
            return False
        change.then.append(put(orphan_key(ino), layout.ORPHAN_LIVE))
        return True


def _has_attribute_rows(item: Item) -> bool:
    return bool(item.directory_row and item.directory_row[layout.FLAGS] & layout.HAS_XATTRS)


def _overdue_ns(item: Item) -> int:
    """A search reads all items, so it waits until several have expired."""
    return item.expires_ns + (item.expires_ns - item.removed_ns) // TRASH_LATE_SHARE
