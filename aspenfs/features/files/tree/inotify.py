"""Reports the changes of files/ for inotify."""

import stat
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from typing import Final, override

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.namespace import DirectoryEntry
from aspenfs.features.files.tree.open_files import OpenFiles
from aspenfs.lru import Lru
from aspenfs.state_machine.types import Event, Record
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, Change, ChangeSource, Entry

_NAMES_MAX: Final = 16_384  # of directories, each of which takes a search of its parent to find


class FileChanges(ChangeSource):
    has_links = True

    def __init__(self, files: OpenFiles) -> None:
        self._files = files
        self._store = files.store
        self._names: Lru[int, bytes] = Lru(_NAMES_MAX)

    @override
    async def entry(self, ino: int, name: bytes) -> Entry | None:
        return self._named(self._store.get(layout.dirent_key(ino, name))) if name else self._current(ino)

    def _current(self, ino: int) -> Entry | None:
        return _entry(ino, self._store.get(layout.inode_key(ino)))

    def _named(self, row: Record | None) -> Entry | None:
        """Returns the entry for the inode to which a directory's row leads; only its type if that inode is
        gone.
        """
        if row is None:
            return None
        ino, kind = layout.DIRENT.unpack(row.value)
        return self._current(ino) or Entry(ino, kind << 12)

    def _child(self, parent: int, name: bytes) -> int:
        row = self._store.get(layout.dirent_key(parent, name))
        return 0 if row is None else int(layout.DIRENT.unpack(row.value)[0])

    def _pages(self, ino: int) -> Iterator[list[DirectoryEntry]]:
        """Yields a directory's entries in pages, and caches the names of its subdirectories for `path_of`."""
        after = None
        while page := self._files.names.entries(ino, after, PAGE_NAMES):
            for name, child, kind in page:
                if stat.S_ISDIR(kind << 12):
                    self._names.keep(child, name)
            yield page
            after = page[-1].name

    @override
    async def names(self, ino: int) -> AsyncIterator[Sequence[bytes]]:
        for page in self._pages(ino):
            yield [name for name, _, _ in page]

    @override
    def is_directory(self, ino: int) -> bool:
        try:
            return stat.S_ISDIR(self._files.stats.current(ino).mode)
        except errors.AspenError:
            return False

    @override
    def path_of(self, ino: int) -> Sequence[bytes]:
        path = []
        while ino != layout.ROOT:
            parent = self._files.volume.directory(ino).parent
            name = self._names.get(ino)
            if name is None or self._child(parent, name) != ino:
                entries = (entry for page in self._pages(parent) for entry in page)
                name = next((entry.name for entry in entries if entry.ino == ino), None)
                if name is None:
                    raise errors.NotFound(f"cannot find the name of directory inode {ino}")
            path.append(name)
            ino = parent
        return path[::-1]

    @override
    def shared_name(self, ino: int, name: bytes) -> bytes:
        return b"%d" % (self._child(ino, name) if name else ino)

    @override
    def opening(self) -> Iterable[int]:
        return (ino for ino, _ in self._files.writers)

    @override
    def changes(self, revision: int, event: Event, watched: Container[int]) -> Iterator[Change]:
        key, record, previous = event
        kind = key[:3]
        ino = int.from_bytes(key[3:11], "big")
        if kind == layout.DIRENT_PREFIX:
            yield Change(ino, key[11:], self._named(previous), self._named(record))
        elif kind == layout.INODE_PREFIX:
            yield Change(ino, ITSELF, _entry(ino, previous), _entry(ino, record))
        elif kind == layout.XATTR_PREFIX and (entry := self._current(ino)):
            yield Change(ino, ITSELF, entry._replace(attributes=()), entry)
        elif kind == layout.EXTENT_PREFIX and (
            entry := self._current(ino)
        ):  # the time may have been set back
            yield Change(ino, ITSELF, entry._replace(content=()), entry)


def _entry(ino: int, row: Record | None) -> Entry | None:
    if row is None or not (inode := layout.unpack_inode(row.value)).nlink:
        return None
    if stat.S_ISDIR(inode.mode):
        return Entry(ino, inode.mode, (), (inode.uid, inode.gid))
    return Entry(ino, inode.mode, (inode.size, inode.mtime), (inode.uid, inode.gid, inode.nlink))
