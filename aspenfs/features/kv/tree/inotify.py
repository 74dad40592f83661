"""Reports the changes of kv/ for inotify."""

import zlib
from collections.abc import AsyncIterator, Container, Hashable, Iterable, Iterator, Sequence
from typing import Final

from aspenfs.features.kv.tree import attributes
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode, creation
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.features.kv.tree.listing import kept_names, list_names
from aspenfs.lru import Lru
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Event, Record
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, Change, ChangeSource, Entry, Place
from aspenfs.vfs.values.paths import VALUE_NAME, levels, place_of

_REPORTED_MAX: Final = 1024  # directories whose creation or removal is reported only once


class KeyChanges(ChangeSource):
    def __init__(self, space: KeySpace) -> None:
        self._space = space
        self._inodes = space.inodes
        self._reported: Lru[bytes, int] = Lru(_REPORTED_MAX)  # by prefix: the store's revision then

    def _file(self, record: Record | None) -> Entry | None:
        if record is None:
            return None
        mode, uid, gid = attributes.file_ownership(record.attributes, self._space.uid, self._space.gid)
        _, mtime_ns, _ = attributes.times(record)
        checksum = zlib.crc32(record.value)
        content = mtime_ns, len(record.value), checksum
        # A symbolic link with another target is another file.
        number = creation(record) + (checksum if attributes.is_symlink(record) else 0)
        return Entry(number, mode, content, (uid, gid))

    def _directory(self, marker: Record | None) -> Entry:
        stored = {} if marker is None else marker.attributes
        mode, uid, gid = attributes.directory_ownership(stored, self._space.uid, self._space.gid)
        return Entry(0, mode, (), (uid, gid))

    def _target(self, ino: int, name: bytes) -> tuple[bytes | None, bytes | None]:
        """Returns the key in the store, and the prefix, that a place may stand for."""
        inode = self._inodes.by_ino.get(ino)
        if isinstance(inode, FileInode):
            return inode.key if self._space.record(inode) else None, None
        if inode is None or inode.removed:
            return None, None
        key, prefix = (self._space.try_child(inode, name) or (None, None)) if name else (None, inode.prefix)
        return None if key is None else KEYS + key, prefix

    def _at(self, ino: int, name: bytes) -> Entry | None:
        key, prefix = self._target(ino, name)
        if prefix is not None and self._space.is_directory(prefix):
            return self._directory(self._space.marker(prefix))
        return None if key is None else self._file(self._space.store.get(key))

    async def entry(self, ino: int, name: bytes) -> Entry | None:
        inode = self._inodes.by_ino.get(ino)
        return (
            self._file(inode.orphan) if isinstance(inode, FileInode) and inode.plan else self._at(ino, name)
        )

    async def names(self, ino: int) -> AsyncIterator[Sequence[bytes]]:
        position = None
        yield kept_names(self._space, self._space.directory(ino))
        while True:
            names, position = list_names(self._space, self._space.directory(ino), position, PAGE_NAMES)
            yield names
            if position is None:
                return

    def is_directory(self, ino: int) -> bool:
        return isinstance(self._inodes.by_ino.get(ino), DirectoryInode)

    def count_watch(self, ino: int, change: int) -> None:
        watched = self._space.watched
        if isinstance(inode := watched.inodes.get(ino) or self._inodes.by_ino.get(ino), DirectoryInode):
            self._space.count_watch(inode, change)

    def path_of(self, ino: int) -> Sequence[bytes]:
        return [level.name for level in levels(self._space.directory(ino).prefix)]

    def shared_name(self, ino: int, name: bytes) -> bytes:
        return self._target(ino, name)[0] or b""

    def places_of(self, ino: int) -> Iterable[Place]:
        key = self._target(ino, ITSELF)[0]
        return () if key is None else [self._place(key[len(KEYS) :])]

    def opening(self) -> Iterable[int]:
        return (inode.ino for inode in +self._inodes.writers)  # `+` drops the counts of zero

    def for_another_reader(self) -> ChangeSource:
        return KeyChanges(self._space)

    def rename_key(self, entry: Entry) -> Hashable:
        return entry.content or None

    def _ino(self, prefix: bytes) -> int:
        """Returns the inode number of a directory, or 0 if it is not in the inode table."""
        return inode.ino if (inode := self._inodes.directories.get(prefix)) else 0

    def _place(self, path: bytes) -> Place:
        """Returns a key's directory and name. A key that is a directory too is that one's `%value`."""
        prefix, name = (path + b"/", VALUE_NAME) if self._space.is_directory(path + b"/") else place_of(path)
        return self._ino(prefix), name

    def changes(self, revision: int, event: Event, watched: Container[int]) -> Iterator[Change]:
        key, record, previous = event
        if key.startswith(KEYS):
            path = key[len(KEYS) :]
            old = self._file(previous)
            new = self._file(record)
            prefix = place_of(path)[0]
            yield Change(*self._place(path), old, new)
            if record and (inode := self._inodes.files.get(key)) and inode.matches(record):
                yield Change(inode.ino, ITSELF, old, new)
        elif key.startswith(MARKERS):
            prefix = key[len(MARKERS) :]
            old = self._directory(previous)
            new = self._directory(record)
            yield Change(self._ino(prefix), ITSELF, old, record and new)
            # The directory's entry in its parent changes too. The root has no such entry.
            for parent, name, _ in list(levels(prefix))[-1:] if record else ():
                yield Change(self._ino(parent), name, old, new)
        else:
            return
        # A creation or deletion may also make the directories above it appear or vanish.
        for parent, name, below in levels(prefix) if record is None or previous is None else ():
            if (ino := self._ino(parent)) in watched and revision > (self._reported.get(below) or 0):
                is_there = self._space.is_directory(below)
                if (is_there and self._space.is_new(below, revision)) if record else not is_there:
                    self._reported.keep(below, self._space.store.revision)
                    yield Change(ino, name, None if record else self._directory(None), self._at(ino, name))
