"""Restoration: brings one file or one tree back from the trash (docs/design/trash.md).

An item returns to the directory that it was removed from, never to another one of the same name, whose
permissions may be wider. Nothing is overwritten. Each name is one transaction.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.filesystem import layout, quota_rows, trash_rows
from aspenfs.filesystem.directory_paths import find_directory, shown
from aspenfs.filesystem.layout import DIRECTORY, DIRENT, IN_TRASH, Inode, dirent_key, inode_key, xattr_key
from aspenfs.filesystem.namespace import check_name_length, parent_edits
from aspenfs.filesystem.transaction import Transaction
from aspenfs.filesystem.trash import Listing, Trash
from aspenfs.filesystem.trash_rows import Item
from aspenfs.filesystem.volume import ATTEMPTS, conflict
from aspenfs.kv.types import Operation, absent, delete, exists, merge, put
from aspenfs.limits import TRASH_PAUSE_S, VALUE_BYTES_MAX, XATTR_VALUE_BYTES_MAX

_NS_PER_S: Final = 10**9
_ATTRIBUTES_A_STEP: Final = VALUE_BYTES_MAX // XATTR_VALUE_BYTES_MAX
_OF_ONE_NAME: Final = (errors.AlreadyExists, errors.NotFound, errors.CrossTree, errors.TooManyLinks)

Report = Callable[[bytes, str], Awaitable[None]]


class Restoration:
    """One command. `invalidate(parent, name, ino)` is called for each new name. `report(path, reason)` is
    called for each skipped item, and with an empty reason after each step."""

    def __init__(self, trash: Trash, invalidate: Callable[[int, bytes, int], None], report: Report) -> None:
        self._trash, self._invalidate, self._report = trash, invalidate, report
        self._names, self._volume, self._store = trash.names, trash.names.volume, trash.names.store
        self._top: Item | None = None  # the chosen item of the path itself
        self._below: dict[int, dict[bytes, Item]] = {}  # by directory: the newest item of each name
        self._paths: dict[int, bytes] = {}  # of those directories
        self._seconds: set[int] = set()  # in which something below the path was removed
        self.restored = 0
        self.left = 0  # items at or below the path that are still in the trash

    async def run(self, path: bytes, *, to: bytes = b"", id: str = "", since_ns: int | None = None) -> None:
        """Restores the item `id` of a path, by default its newest, and what was removed from below it.

        If the path is an existing directory, only the latter. Without `since_ns` that is the last removal:
        it reaches back to a pause of TRASH_PAUSE_S. NotFound, AlreadyExists, QuotaExceeded.
        """
        await self._trash.search(path, lambda found: self._collect(found, path, id))
        existing = []
        for directory in () if to or id else self._below:
            if self._store.get(inode_key(directory)):
                existing.append((directory, directory))
            await self._volume.yield_to_loop()
        if existing:
            last_s = max(self._seconds)
        elif top := self._top:
            last_s, existing = (
                top.removed_ns // _NS_PER_S,
                [(top.ino, await self._restore_top(top, path, to))],
            )
        else:
            raise errors.NotFound(f"the trash has no {shown(path)}" + (f" with the id {id}" if id else ""))
        await self._restore_below(existing, self._start_ns(last_s) if since_ns is None else since_ns)

    async def _collect(self, found: Listing, top: bytes, id: str) -> None:
        for path, item in found:
            if trash_rows.inode_of(self._store, item) is None:
                continue
            self.left += 1
            if path == top:
                if id in ("", item.id):
                    self._top = _newer(item, self._top)
            elif not item.is_replaced:
                parent = trash_rows.successor(self._store, item.parent)[0]
                newest = self._below.setdefault(parent, {})
                newest[item.name] = _newer(item, newest.get(item.name))
                self._paths[parent] = path.rpartition(b"/")[0]
                self._seconds.add(item.removed_ns // _NS_PER_S)
        await self._report(top, "")

    def _start_ns(self, second: int) -> int:
        """When the removal began that was under way in this second."""
        while earlier := self._seconds.intersection(range(second - TRASH_PAUSE_S, second)):
            second = min(earlier)
        return second * _NS_PER_S

    async def _restore_top(self, item: Item, path: bytes, to: bytes) -> int:
        """Without `to`, restores the removed directories above the item first. Returns its inode."""
        try:
            if to:
                above, _, name = to.rpartition(b"/")
                check_name_length(name)
                ino = await self._restore(item, find_directory(self._names, above), name)
            else:
                way = [item]
                while (found := trash_rows.successor(self._store, way[-1].parent))[1] is not None:
                    way.append(found[1])
                ino = found[0]
                for each in reversed(way):
                    ino = await self._restore(each, ino, each.name)
                    await self._report(path, "")
                    await self._volume.yield_to_loop()
        except (errors.AlreadyExists, errors.NotFound) as error:
            raise type(error)(
                f"{shown(path)} stays in the trash: {error}; choose a place with --to"
            ) from None
        self.left -= 1
        return ino

    async def _restore_below(self, directories: list[tuple[int, int]], since_ns: int) -> None:
        """`directories`: their numbers at the time of the search, and now."""
        while directories:
            old, new = directories.pop()
            for name, item in self._below.get(old, {}).items():
                reason = ""
                if item.removed_ns >= since_ns:
                    try:
                        ino = await self._restore(item, new, name)
                        self.left -= 1
                        if item.directory_row:
                            directories.append((item.ino, ino))
                    except _OF_ONE_NAME as error:
                        reason = str(error)
                await self._report(self._paths[old] + b"/" + name, reason)
                await self._volume.yield_to_loop()

    async def _restore(self, item: Item, parent: int, name: bytes) -> int:
        # A kernel refuses a removed directory's number for as long as any process still refers to it.
        ino = await self._volume.new_id() if item.directory_row else item.ino
        await self._names.refresh(parent, name)
        for _ in range(ATTEMPTS):
            row = self._store.get(item.key)
            inode = (
                None if row is None else trash_rows.inode_of(self._store, trash_rows.unpack(item.key, row))
            )
            if inode is None:
                raise errors.NotFound("it has left the trash meanwhile")
            if self._store.get(inode_key(parent)) is None:
                raise errors.NotFound("its directory is gone")
            if self._store.get(dirent_key(parent, name)):
                raise errors.AlreadyExists(f"the name {shown(name)!r} is in use")
            change, attributes = Transaction(), self._attributes(item, ino)
            change.require_unchanged(self._volume, item.key)
            if item.directory_row:
                self._add_directory(change, ino, inode, parent, name)
                change.then += item._replace(restored_as=ino).written(), *attributes[:_ATTRIBUTES_A_STEP]
            else:
                inode = inode._replace(flags=inode.flags & ~IN_TRASH)
                change.then += delete(item.key), trash_rows.flagged(ino, inode.flags)
                self._names.add_name(change, parent, name, ino, inode, self._volume.now())
            try:
                succeeded = await change.apply(self._volume)
            finally:
                self._invalidate(parent, name, ino)
            if succeeded:
                if self._store.get(layout.orphan_key(ino)) is None:
                    self._trash.orphans.over(ino)
                self.restored += 1
                await self._add_attributes(ino, attributes[_ATTRIBUTES_A_STEP:])
                return ino
        raise conflict("restoring")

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

    def _attributes(self, item: Item, ino: int) -> list[Operation]:
        """Copies a directory's extended attributes. ACLs come first, to be in force from its first moment."""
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


def _newer(item: Item, other: Item | None) -> Item:
    return item if other is None or item.removed_ns > other.removed_ns else other
