"""Translates the store's events into the changes of kv/ that inotify reports.

A directory exists while it has a marker (its own row) or any key below it. So the first key `app/db/port`
also creates `app` and `app/db`, and deleting the last one removes them, without any event of their own.
"""

import zlib
from collections.abc import AsyncIterator, Container, Hashable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, override

from aspenfs.features.kv.tree import attributes
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode, creation
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.features.kv.tree.listing import kept_names, list_names
from aspenfs.lru import Lru
from aspenfs.state_machine.key_files import folder_renames
from aspenfs.state_machine.key_files.folder_renames import FolderRename
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Event, Record
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, Change, ChangeSource, Entry, Place
from aspenfs.vfs.values.paths import VALUE_NAME, levels, place_of

_REPORTED_MAX: Final = 1024  # directories whose creation or removal is reported only once


class _Target(NamedTuple):
    """What a name may stand for. Most names can be a file or a directory, and so have both fields."""

    key: bytes | None = None  # as a file, with the keyspace
    prefix: bytes | None = None  # as a directory


class KeyChanges(ChangeSource):
    def __init__(self, space: KeySpace) -> None:
        self._space = space
        self._inodes = space.inodes
        # Maps a directory's prefix to the store's revision when its creation or removal was last reported.
        # That report has covered all events up to that revision.
        self._reported_until: Lru[bytes, int] = Lru(_REPORTED_MAX)

    def _file_entry(self, record: Record | None) -> Entry | None:
        if record is None:
            return None
        mode, uid, gid = attributes.file_ownership(record.attributes, self._space.uid, self._space.gid)
        _, mtime_ns, _ = attributes.times(record)
        checksum = zlib.crc32(record.value)
        content = mtime_ns, len(record.value), checksum
        # A symbolic link with another target is another file.
        number = creation(record) + (checksum if attributes.is_symlink(record) else 0)
        return Entry(number, mode, content, (uid, gid))

    def _directory_entry(self, marker: Record | None) -> Entry:
        stored = {} if marker is None else marker.attributes
        mode, uid, gid = attributes.directory_ownership(stored, self._space.uid, self._space.gid)
        return Entry(0, mode, (), (uid, gid))

    def _own_entry(self, prefix: bytes, marker: Record | None) -> Entry:
        """Returns a directory's entry for its own watchers. Its number changes when it gets another path."""
        return self._directory_entry(marker)._replace(number=zlib.crc32(prefix) + 1)

    def _resolve(self, ino: int, name: bytes) -> _Target:
        """Returns the key in the store, and the prefix, that a place may stand for."""
        inode = self._inodes.by_ino.get(ino)
        if isinstance(inode, FileInode):
            return _Target(key=inode.key) if self._space.record(inode) else _Target()
        if inode is None or inode.removed:
            return _Target()
        if name == ITSELF:
            return _Target(prefix=inode.prefix)
        child = self._space.try_child(inode, name)
        if child is None:  # the name is invalid
            return _Target()
        key, prefix = child
        return _Target(None if key is None else KEYS + key, prefix)

    def _stored_entry(self, ino: int, name: bytes) -> Entry | None:
        key, prefix = self._resolve(ino, name)
        if prefix is not None and self._space.is_directory(prefix):
            marker = self._space.marker(prefix)
            return self._own_entry(prefix, marker) if name == ITSELF else self._directory_entry(marker)
        return None if key is None else self._file_entry(self._space.store.get(key))

    @override
    async def entry(self, ino: int, name: bytes) -> Entry | None:
        inode = self._inodes.by_ino.get(ino)
        if isinstance(inode, FileInode) and inode.plan:  # a new file that is not stored yet
            return self._file_entry(inode.local_record)
        return self._stored_entry(ino, name)

    @override
    async def names(self, ino: int) -> AsyncIterator[Sequence[bytes]]:
        position = None
        yield kept_names(self._space, self._space.directory(ino))
        while True:
            names, position = list_names(self._space, self._space.directory(ino), position, PAGE_NAMES)
            yield names
            if position is None:
                return

    @override
    def is_directory(self, ino: int) -> bool:
        return isinstance(self._inodes.by_ino.get(ino), DirectoryInode)

    @override
    def count_watch(self, ino: int, change: int) -> None:
        inode = self._space.watched.inodes.get(ino) or self._inodes.by_ino.get(ino)
        if isinstance(inode, DirectoryInode):
            self._space.count_watch(inode, change)

    @override
    def path_of(self, ino: int) -> Sequence[bytes]:
        return [level.name for level in levels(self._space.directory(ino).prefix)]

    @override
    def shared_name(self, ino: int, name: bytes) -> bytes:
        return self._resolve(ino, name).key or b""

    @override
    def places_of(self, ino: int) -> Iterable[Place]:
        key = self._resolve(ino, ITSELF).key
        return () if key is None else [self._place_of_key(key[len(KEYS) :])]

    @override
    def opening(self) -> Iterable[int]:
        return [inode.ino for inode, open_count in self._inodes.writers.items() if open_count > 0]

    @override
    def for_another_reader(self) -> ChangeSource:
        return KeyChanges(self._space)

    @override
    def rename_key(self, entry: Entry) -> Hashable:
        return entry.content or None

    def _directory_ino(self, prefix: bytes) -> int:
        """Returns the inode number of a directory, or 0 if it is not in the inode table."""
        return inode.ino if (inode := self._inodes.directories.get(prefix)) else 0

    def _place_of_key(self, path: bytes) -> Place:
        """Returns a key's directory and name. A key that is a directory too is that one's `%value`."""
        if self._space.is_directory(path + b"/"):
            return self._directory_ino(path + b"/"), VALUE_NAME
        prefix, name = place_of(path)
        return self._directory_ino(prefix), name

    @override
    def changes(self, revision: int, event: Event, watched: Container[int]) -> Iterator[Change]:
        key, record, previous = event
        if key.startswith(KEYS):
            prefix, _ = place_of(key[len(KEYS) :])
            yield from self._key_changes(key, record, previous)
        elif key.startswith(MARKERS):
            prefix = key[len(MARKERS) :]
            yield from self._marker_changes(prefix, record, previous)
        else:
            if key == folder_renames.ROW and record is not None:
                yield from self._moved_directories(FolderRename.unpacked(record.value), watched)
            return
        if record is None or previous is None:
            yield from self._ancestor_changes(prefix, revision, watched, is_creation=record is not None)

    def _moved_directories(self, rename: FolderRename, watched: Container[int]) -> Iterator[Change]:
        """Yields the changes of the directories that have followed a rename."""
        for prefix, inode in self._inodes.directories.items():
            if inode.ino in watched and (former := rename.counterpart(MARKERS + prefix)):
                marker = self._space.marker(prefix)
                old = self._own_entry(former[len(MARKERS) :], marker)
                yield Change(inode.ino, ITSELF, old, self._own_entry(prefix, marker))

    def _key_changes(self, key: bytes, record: Record | None, previous: Record | None) -> Iterator[Change]:
        """Yields the change of a key's name in its directory, and that of its own inode."""
        old = self._file_entry(previous)
        new = self._file_entry(record)
        yield Change(*self._place_of_key(key[len(KEYS) :]), old, new)
        if record is not None and (inode := self._inodes.files.get(key)) and inode.matches(record):
            yield Change(inode.ino, ITSELF, old, new)

    def _marker_changes(
        self, prefix: bytes, marker: Record | None, previous: Record | None
    ) -> Iterator[Change]:
        """Yields the change of a directory's own inode, and that of its name in its parent."""
        own_old = self._own_entry(prefix, previous)
        if marker is None:
            # The directory stays if it has keys, so `_ancestor_changes` decides whether its name goes.
            yield Change(self._directory_ino(prefix), ITSELF, own_old, None)
            for inode in self._space.watched.below.get(prefix, ()):
                if inode.removed:  # `FolderFollower` has taken its prefix from it
                    yield Change(inode.ino, ITSELF, own_old, None)
            return
        yield Change(self._directory_ino(prefix), ITSELF, own_old, self._own_entry(prefix, marker))
        old = self._directory_entry(previous)
        new = self._directory_entry(marker)
        if path := list(levels(prefix)):  # the root has no parent
            last = path[-1]
            yield Change(self._directory_ino(last.parent), last.name, old, new)

    def _ancestor_changes(
        self, prefix: bytes, revision: int, watched: Container[int], *, is_creation: bool
    ) -> Iterator[Change]:
        """Yields the directories down to `prefix` that appear with a new row, or vanish with a deleted one.

        It judges by the present state, which may be newer than the event.
        """
        for parent, name, directory in levels(prefix):
            parent_ino = self._directory_ino(parent)
            if parent_ino not in watched:
                continue
            if revision <= (self._reported_until.get(directory) or 0):
                continue  # for example, one transaction has created several keys in the directory
            exists = self._space.is_directory(directory)
            if is_creation and exists and self._space.is_new(directory, revision):
                old = None
            elif not is_creation and not exists:
                old = self._directory_entry(None)
            else:
                continue
            self._reported_until.keep(directory, self._space.store.revision)
            yield Change(parent_ino, name, old, self._stored_entry(parent_ino, name))
