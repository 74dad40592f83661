"""Finds the files that have had a path at any time which the history or a snapshot covers.

It reads the live and the kept rows of each name, and so none of the moments themselves.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.trash.exemptions import exempt_paths
from aspenfs.formats.editor_names import is_scratch_of
from aspenfs.state_machine.history.snapshots import kept_bound, kept_span, split_kept_key
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Record, prefix_end

_ROWS_A_STEP: Final = 256


class _Child(NamedTuple):
    ino: int
    is_directory: bool


def inode_at(store: Store, ino: int, revision: int) -> layout.Inode | None:
    """Returns the first row of an inode that was alive after a revision, among the kept and the live ones."""
    key = layout.inode_key(ino)
    later_rows = store.range(*kept_span(key, revision), limit=1)
    row = later_rows[0][1] if later_rows else store.get(key)
    return None if row is None else layout.unpack_inode(row.value)


def has_lived_on(store: Store, ino: int, unlinked_at: int) -> bool:
    """Whether an inode still had a name after it had lost one at a revision, as it has after a rename."""
    inode = inode_at(store, ino, unlinked_at)
    return inode is not None and inode.nlink > 0


class FormerFiles:
    """Searches the names of all times. `pause` lets other tasks run."""

    def __init__(self, store: Store, pause: Callable[[], Awaitable[None]]) -> None:
        self._store = store
        self._pause = pause

    def owner_at(self, ino: int, revision: int) -> int:
        """Returns the uid that owned an inode at the revision of a moment."""
        inode = inode_at(self._store, ino, revision)
        return 0 if inode is None else inode.uid

    def has_name(self, ino: int) -> bool:
        row = self._store.get(layout.inode_key(ino))
        return row is not None and layout.unpack_inode(row.value).nlink > 0

    def has_name_between(self, ino: int, first: int, last: int) -> bool:
        """Whether an inode has a name in any moment from one revision to another.

        It has none while it is in the trash, or removed and still open. If it has changed too often to tell,
        this returns True.
        """
        key = layout.inode_key(ino)
        span = kept_span(key, first)
        for limit in 1, _ROWS_A_STEP:  # nearly always the first row has a name
            rows = [row for _, row in self._store.range(*span, limit=limit)]
            if any(_has_name(row, last) for row in rows):
                return True
        # The revision passes over speculative writes, which have kept no rows yet.
        live = self._store.get(key, revision=self._store.revision)
        return len(rows) == _ROWS_A_STEP or (live is not None and _has_name(live, last))

    async def at(self, path: bytes) -> set[int]:
        """Returns the inodes that have had a path such as `files/a`, or one below it, even if they have
        another now.
        """
        return await self._walk(path.split(b"/")[1:], includes_moved=True)

    async def scratch_paths(self, path: bytes) -> dict[bytes, bool]:
        """Maps the paths that editors' swap files and backups of a file have had to whether each exists."""
        above, _, name = path.rpartition(b"/")
        paths: dict[bytes, bool] = {}
        for parent in await self._find(above.split(b"/")[1:], includes_moved=True) if above else ():
            for lead in b"", b".", b"#":
                start = layout.dirent_key(parent.ino, lead + name)
                kept_rows = self._rows(kept_bound(start), kept_bound(prefix_end(start)))
                is_live = {split_kept_key(stored)[0]: False async for stored, _ in kept_rows}
                is_live |= {key: True async for key, _ in self._rows(start, prefix_end(start))}
                for key, exists in is_live.items():
                    other = key.removeprefix(layout.dirent_key(parent.ino, b""))
                    if is_scratch_of(other, name):
                        paths[above + b"/" + other] = exists or paths.get(above + b"/" + other, False)
        return paths

    async def orphans(self) -> list[int]:
        """Returns the files that have lost their last name, and are not deleted yet."""
        rows = self._rows(layout.ORPHAN_PREFIX, prefix_end(layout.ORPHAN_PREFIX))
        return [int.from_bytes(key.removeprefix(layout.ORPHAN_PREFIX), "big") async for key, _ in rows]

    async def has_cut_chunk(self, ino: int, length_of: Callable[[bytes], int]) -> bool:
        """Whether a file uses only a part of a chunk, whose rest it has overwritten or cut off."""
        async for key, row in self._rows(layout.extent_key(ino, 0), layout.extent_key(ino + 1, 0)):
            extent = layout.unpack_extent(key, row.value)
            if extent.data is None and extent.length < length_of(extent.digest):
                return True
        return False

    async def exempt(self) -> set[int]:
        """Returns the inodes that lie in a directory that is exempt from the trash, or were deleted there."""
        inodes = set[int]()
        for path in exempt_paths(self._store):
            inodes |= await self._walk(path.split(b"/")[1:], includes_moved=False)
        return inodes

    async def _find(self, names: Sequence[bytes], *, includes_moved: bool) -> set[_Child]:
        found = {_Child(layout.ROOT, True)}
        for name in names:
            keys = [layout.dirent_key(parent.ino, name) for parent in found if parent.is_directory]
            found = set()
            for key in keys:
                found |= {child async for child in self._children(key, key + b"\0", includes_moved)}
        return found

    async def _walk(self, names: Sequence[bytes], *, includes_moved: bool) -> set[int]:
        found = await self._find(names, includes_moved=includes_moved)
        inodes = {child.ino for child in found}
        directories = [child.ino for child in found if child.is_directory]
        while directories:
            prefix = layout.dirent_key(directories.pop(), b"")
            async for child in self._children(prefix, prefix_end(prefix), includes_moved):
                if child.is_directory and child.ino not in inodes:
                    directories.append(child.ino)
                inodes.add(child.ino)
        return inodes

    async def _children(self, start: bytes, end: bytes, includes_moved: bool) -> AsyncIterator[_Child]:
        """Yields the inodes of the entries in a range of keys. An entry that is removed meanwhile is kept,
        so the live ones come first.
        """
        async for _, row in self._rows(start, end):
            yield _child_in(row)
        async for stored, row in self._rows(kept_bound(start), kept_bound(end)):
            child = _child_in(row)
            _, unlinked_at = split_kept_key(stored)
            if includes_moved or not has_lived_on(self._store, child.ino, unlinked_at):
                yield child

    async def _rows(self, start: bytes, end: bytes) -> AsyncIterator[tuple[bytes, Record]]:
        while page := self._store.range(start, end, limit=_ROWS_A_STEP):
            for row in page:
                yield row
            start = page[-1][0] + b"\0"
            await self._pause()


def _has_name(inode_row: Record, born_by: int) -> bool:
    return inode_row.mod_revision <= born_by and layout.unpack_inode(inode_row.value).nlink > 0


def _child_in(row: Record) -> _Child:
    ino, kind = layout.DIRENT.unpack(row.value)
    return _Child(ino, kind == layout.DIRECTORY)
