"""Reads kv/ from a stored state, by the rules of `features/kv/tree/`."""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import no_pause
from aspenfs.features.kv.tree import attributes, listing
from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.state_machine.history.as_of import PAGE_ROWS, AsOf, Unfinished
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Record
from aspenfs.stored.nodes import Node
from aspenfs.stored.reader import Entry, inline_extent
from aspenfs.vfs.bytes_file import BytesFile
from aspenfs.vfs.tree import Caller, OpenFile
from aspenfs.vfs.values.paths import name_bytes_min

KIND: Final = b"kv"
_LARGE_BYTES: Final = 32 * 1024  # other tasks run after such a value: a listing looks up hundreds


class KeysReader:
    def __init__(self, space: KeySpace, pause: Callable[[], Awaitable[None]] = no_pause) -> None:
        self.space = space
        self.rows = space.store
        self._pause = pause

    async def whole(self, read: Callable[[], Node]) -> Node:
        """Repeats a read of a snapshot's rows until it finishes."""
        while True:
            try:
                node = read()
            except Unfinished:
                await self._pause()
            else:
                if node.attr.size > _LARGE_BYTES:
                    await self._pause()
                return node


class _PastSpace(KeySpace):
    """The keys of a snapshot, which has no rows with the times of folders."""

    def __init__(self, rows: AsOf, live: KeySpace, time_ns: int) -> None:
        super().__init__(rows.as_store, live.clock, live.uid, live.gid)
        self._time_ns = time_ns

    def stores_times(self, inode: DirectoryInode) -> bool:
        return False

    def shows_marker_time(self, inode: DirectoryInode) -> bool:
        return True

    def unstored_time_ns(self, inode: DirectoryInode, first_row: Record | None = None) -> int:
        """Returns the mtime of a directory's first row, or else the time of the snapshot."""
        return self._time_ns if first_row is None else attributes.times(first_row)[1]


class OldKeys(KeysReader):
    """The `Part` for kv/. A node's key is that of its row; for a directory, that which its marker would have.
    `rows` must pause, and `time_ns` is the snapshot's time.
    """

    def __init__(
        self, rows: AsOf, live: KeySpace, time_ns: int, pause: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(_PastSpace(rows, live, time_ns), pause)

    async def root(self) -> Node:
        return await self.node(MARKERS)

    async def node(self, key: bytes) -> Node:
        """Raises NotFound if there is no such key or directory."""
        if key.startswith(KEYS):
            return KeyFile(self, key)
        return await self.whole(lambda: KeyDirectory(self, key.removeprefix(MARKERS)))


def _xattrs(record: Record | None) -> Mapping[bytes, bytes]:
    if record is None or attributes.is_symlink(record):
        return {}
    return {name: attributes.xattr_value(record, name) for name in attributes.xattr_names(record)}


def _xattr(record: Record | None, name: bytes) -> bytes | None:
    if record is not None:
        with suppress(errors.NoAttribute):
            return attributes.xattr_value(record, name)
    return None


class KeyFile(Node):
    def __init__(self, keys: KeysReader, key: bytes) -> None:
        self._rows = keys.rows
        self._key = key
        self.place = (keys.rows.revision, KIND, key)
        self.attr = attributes.file_attr(0, self._record(), keys.space.uid, keys.space.gid)

    def _record(self) -> Record:
        if (record := self._rows.get(self._key)) is None:
            raise errors.NotFound(self._key)
        return record

    async def open(self, caller: Caller | None) -> OpenFile:
        return BytesFile(self._record().value)

    async def readlink(self) -> bytes:
        return self._record().value

    def xattrs(self) -> Mapping[bytes, bytes]:
        return _xattrs(self._record())

    def xattr(self, name: bytes) -> bytes | None:
        return _xattr(self._record(), name)

    def entry(self, name: bytes) -> Entry:
        record = self._record()
        xattrs = list(_xattrs(record).items())
        target = record.value if attributes.is_symlink(record) else b""
        return Entry(name, self.attr, tuple, lambda: [inline_extent(record.value)], target, xattrs)


class KeyDirectory(Node):
    def __init__(self, keys: KeysReader, prefix: bytes) -> None:
        self._keys = keys
        self.place = (keys.rows.revision, KIND, MARKERS + prefix)
        self._inode = DirectoryInode(0, prefix, name_bytes_min(prefix))
        self.attr = keys.space.directory_attr(self._inode)

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        return await self._keys.whole(lambda: self._child(name))

    def _child(self, name: bytes) -> KeyDirectory | KeyFile:
        key, prefix = self._keys.space.try_child(self._inode, name) or (None, None)
        if prefix is not None:
            with suppress(errors.NotFound):
                return KeyDirectory(self._keys, prefix)
        if key is None:
            raise errors.NotFound(name)
        return KeyFile(self._keys, KEYS + key)

    def list_names(self, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        # The cursor wraps the position in a tuple, since None is both the start of a listing and its end.
        (position,) = behind or (None,)
        try:
            names, position = listing.list_names(self._keys.space, self._inode, position, limit)
        except Unfinished:
            return (), (position,)
        return names, position and (position,)

    def xattrs(self) -> Mapping[bytes, bytes]:
        return _xattrs(self._keys.space.marker(self._inode.prefix))

    def xattr(self, name: bytes) -> bytes | None:
        return _xattr(self._keys.space.marker(self._inode.prefix), name)

    def entry(self, name: bytes = KIND) -> Entry:
        return Entry(name, self.attr, self._entries)

    def _entries(self) -> Iterator[Entry]:
        behind = (None,)
        while behind:
            names, behind = self.list_names(behind, PAGE_ROWS)
            yield from (self._child(name).entry(name) for name in names)
