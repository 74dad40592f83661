"""Restores one file or one tree from the trash (docs/dev/design/trash.md).

An item returns to the directory that it was removed from, never to another one of the same name, whose
permissions may be wider. Nothing is overwritten. Each name is one transaction. `removals.py`
decides which items form one removal.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.directory_paths import find_directory, path_text, subdirectory_path
from aspenfs.features.files.core.layout import (
    DIRECTORY,
    DIRENT,
    IN_TRASH,
    Inode,
    dirent_key,
    inode_key,
    xattr_key,
)
from aspenfs.features.files.core.namespace import check_name_length, parent_edits
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.core.trash.manager import Trash, TrashListing
from aspenfs.features.files.core.trash.removals import Removals, RestorableItem
from aspenfs.features.files.core.trash.rows import TrashItem
from aspenfs.kv.retry import Retry
from aspenfs.kv.types import Operation, absent, delete, exists, merge, put
from aspenfs.limits import VALUE_BYTES_MAX, XATTR_VALUE_BYTES_MAX

_ATTRIBUTES_A_STEP: Final = VALUE_BYTES_MAX // XATTR_VALUE_BYTES_MAX
_NOT_MADE: Final = 0  # no inode has this number
_OF_ONE_NAME: Final = (errors.AlreadyExists, errors.NotFound, errors.CrossTree, errors.TooManyLinks)

Report = Callable[[bytes, str], Awaitable[None]]


class Restoration:
    """One run of `aspen trash restore`.

    `invalidate(parent, name, ino)` is called for each new name. `report(path, reason)` is called for each
    skipped item, with an empty reason for each restored one, and with an empty path after each batch of the
    search. A dry run reports the same, and changes nothing.
    """

    def __init__(
        self,
        trash: Trash,
        invalidate: Callable[[int, bytes, int], None],
        report: Report,
        *,
        is_dry_run: bool = False,
    ) -> None:
        self._trash, self._invalidate, self._report, self._is_dry_run = trash, invalidate, report, is_dry_run
        self._names, self._volume, self._store = trash.names, trash.names.volume, trash.names.store
        self._top: TrashItem | None = None  # the chosen item of the path itself
        self._below = Removals(self._volume.yield_to_loop)
        self._paths: dict[int, bytes] = {}  # of the directories that those items were removed from
        self.restored = 0
        self.left = 0  # items at or below the path that are still in the trash

    async def run(self, path: bytes, *, to: bytes = b"", id: str = "", since_ns: int | None = None) -> None:
        """Restores the item `id` of a path, by default its newest, and what was removed from below it.

        If the path is an existing directory, only its removed contents are restored. These are the items
        since `since_ns`, by default those of one removal. Raises NotFound, AlreadyExists or QuotaExceeded.
        """
        await self._trash.search(path, lambda found: self._collect(found, path, id))
        existing: dict[int, bytes] = {}
        for directory in () if to or id else self._paths:
            if self._store.get(inode_key(directory)):
                existing[directory] = self._paths[directory]
            await self._volume.yield_to_loop()
        if not existing and self._top is None:
            raise errors.NotFound(
                f"the trash has no {path_text(path)}" + (f" with the id {id}" if id else "")
            )
        if since_ns is not None:
            chosen = await self._below.since(since_ns)
        elif last := await self._below.last_item(existing) if existing else self._top:
            chosen = await self._below.around(last, existing)
        else:
            raise errors.NotFound(
                f"the trash has only journals and lock files from {path_text(path)}; "
                "to restore one of them, give its own path"
            )
        directories = [(ino, ino, at) for ino, at in existing.items()]
        if not existing and self._top is not None:
            directories = [(self._top.ino, await self._restore_top(self._top, path, to), to or path)]
        await self._restore_below(directories, chosen)

    async def _collect(self, found: TrashListing, top: bytes, id: str) -> None:
        for path, item in found:
            if (inode := trash_rows.inode_of(self._store, item)) is None:
                continue
            self.left += 1
            if path == top:
                if id in ("", item.id):
                    self._top = _newer(item, self._top)
            elif not item.is_replaced:
                parent = trash_rows.successor(self._store, item.parent)[0]
                self._below.add(RestorableItem.of(item, parent, inode))
                self._paths[parent] = path.rpartition(b"/")[0]
        await self._report(b"", "")

    async def _restore_top(self, item: TrashItem, path: bytes, to: bytes) -> int:
        """Restores the item of the requested path itself and returns its inode number. Without `to`, restores
        its removed ancestor directories first.
        """
        try:
            if to:
                above, _, name = to.rpartition(b"/")
                check_name_length(name)
                ino = await self._place(item, find_directory(self._names, above), name, to)
            else:
                way = [(item, path)]
                while (found := trash_rows.successor(self._store, way[-1][0].parent))[1] is not None:
                    way.append((found[1], way[-1][1].rpartition(b"/")[0]))
                ino = found[0]
                for each, at in reversed(way):
                    ino = await self._place(each, ino, each.name, at)
                    await self._volume.yield_to_loop()
        except (errors.AlreadyExists, errors.NotFound) as error:
            raise type(error)(
                f"{path_text(path)} stays in the trash: {error}; choose a place with --to"
            ) from None
        self.left -= 1
        return ino

    async def _restore_below(
        self, directories: list[tuple[int, int, bytes]], chosen: list[RestorableItem]
    ) -> None:
        """Restores the chosen items into `directories`, recursively. Each directory is given as its inode
        number during the search, its number now, and its path.
        """
        newest: dict[int, dict[bytes, TrashItem]] = {}  # by directory and name
        for item, parent, *_ in chosen:
            items = newest.setdefault(parent, {})
            items[item.name] = _newer(item, items.get(item.name))
        while directories:
            old, new, above = directories.pop()
            for name, item in newest.get(old, {}).items():
                path = above + b"/" + name
                try:
                    ino = await self._place(item, new, name, path)
                except _OF_ONE_NAME as error:
                    await self._report(path, str(error))
                else:
                    self.left -= 1
                    if item.directory_row:
                        directories.append((item.ino, ino, subdirectory_path(above, name)))
                await self._volume.yield_to_loop()

    async def _place(self, item: TrashItem, parent: int, name: bytes, path: bytes) -> int:
        """Restores and reports one item. Returns its inode, which is _NOT_MADE in a dry run."""
        ino = _NOT_MADE
        if not self._is_dry_run:
            ino = await self._restore(item, parent, name)
        elif parent != _NOT_MADE:
            self._check_place(parent, name)
        self.restored += 1
        await self._report(path, "")
        return ino

    def _check_place(self, parent: int, name: bytes) -> None:
        if self._store.get(inode_key(parent)) is None:
            raise errors.NotFound("its directory is gone")
        if self._store.get(dirent_key(parent, name)):
            raise errors.AlreadyExists(f"the name {path_text(name)!r} is in use")

    async def _restore(self, item: TrashItem, parent: int, name: bytes) -> int:
        # A kernel refuses a removed directory's number for as long as any process still refers to it.
        ino = await self._volume.new_id() if item.directory_row else item.ino
        await self._names.refresh(parent, name)
        retry = Retry("restoring: changed by others all the time")
        while retry.attempt():
            row = self._store.get(item.key)
            inode = (
                None if row is None else trash_rows.inode_of(self._store, trash_rows.unpack(item.key, row))
            )
            if inode is None:
                raise errors.NotFound("it has left the trash meanwhile")
            self._check_place(parent, name)
            change, attributes = Transaction(), self._attributes(item, ino)
            change.require_unchanged(self._volume, item.key)
            if item.directory_row:
                self._add_directory(change, ino, inode, parent, name)
                change.then += item._replace(restored_as=ino).written(), *attributes[:_ATTRIBUTES_A_STEP]
            else:
                inode = inode._replace(flags=inode.flags & ~IN_TRASH)
                change.then += delete(item.key), trash_rows.set_flags(ino, inode.flags)
                self._names.add_name(change, parent, name, ino, inode, self._volume.now())
            try:
                succeeded = await change.apply(self._volume)
            finally:
                self._invalidate(parent, name, ino)
            if succeeded:
                if self._store.get(layout.orphan_key(ino)) is None:
                    self._trash.orphans.over(ino)
                await self._add_attributes(ino, attributes[_ATTRIBUTES_A_STEP:])
                return ino

    def _add_directory(self, change: Transaction, ino: int, inode: Inode, parent: int, name: bytes) -> None:
        above, now = self._volume.directory(parent), self._volume.now()
        inode = inode._replace(parent=parent, allocated=above.quota, ctime=now)
        change.compares += absent(dirent_key(parent, name)), quota_rows.same_tag(parent, above)
        change.then += (
            put(dirent_key(parent, name), DIRENT.pack(ino, DIRECTORY)),
            put(inode_key(ino), layout.INODE.pack(*inode)),
            merge(inode_key(parent), *parent_edits(1, 1, now)),
        )
        change.count(1)
        change.charge(inode.quota, quota_rows.weight(inode))

    def _attributes(self, item: TrashItem, ino: int) -> list[Operation]:
        """Returns the operations that copy a removed directory's extended attributes to its new inode. ACLs
        come first, so that they apply from its creation.
        """
        if not item.directory_row:
            return []
        rows = self._store.range(xattr_key(item.ino, b""), xattr_key(item.ino + 1, b""))
        rows.sort(key=lambda row: not row[0].startswith(b"system.", 11))
        return [put(xattr_key(ino, key[11:]), row.value) for key, row in rows]

    async def _add_attributes(self, ino: int, attributes: list[Operation]) -> None:
        while attributes and self._store.get(inode_key(ino)):
            if (await self._volume.txn([exists(inode_key(ino))], attributes[:_ATTRIBUTES_A_STEP])).succeeded:
                del attributes[:_ATTRIBUTES_A_STEP]
            await self._volume.yield_to_loop()


def _newer(item: TrashItem, other: TrashItem | None) -> TrashItem:
    return item if other is None or item.removed_ns > other.removed_ns else other
