"""Reads files/ from a stored state. A snapshot hides set-ID bits, capabilities and the numbers of devices."""

import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.attributes import CAPABILITY
from aspenfs.features.files.core.content import FileContent
from aspenfs.features.files.core.namespace import check_name_length
from aspenfs.features.files.core.ranges import FileRanges
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.core.writer import FileWriter
from aspenfs.features.files.tree.inode_stats import to_attr
from aspenfs.features.files.tree.open_files import OpenInode
from aspenfs.state_machine.history.as_of import PAGE_ROWS, AsOf, Span
from aspenfs.state_machine.types import prefix_end
from aspenfs.stored.hidden_attributes import HIDDEN_XATTR, HiddenAttributes
from aspenfs.stored.nodes import Node
from aspenfs.stored.reader import Entry
from aspenfs.vfs.permissions import SET_IDS
from aspenfs.vfs.tree import Attr, Caller, OpenFile

KIND: Final = b"files"
_LOST: Final = "`aspen check` has the details; take the file from another snapshot or a backup"


def span_of(prefix: bytes) -> Span:
    return prefix, prefix_end(prefix)


class FilesReader:
    """Reads the inodes of a volume, which may be the live one, exactly as they are stored."""

    def __init__(self, volume: Volume) -> None:
        self.volume = volume
        self.store = volume.store
        self.inode = volume.inode
        self.content = FileContent(volume)

    def child(self, parent: int, name: bytes) -> int:
        """Returns the inode that a name leads to, or 0."""
        row = self.store.get(layout.dirent_key(parent, name))
        return 0 if row is None else int(layout.DIRENT.unpack(row.value)[0])

    def walk(self, names: Sequence[bytes]) -> int:
        """Returns the inode at a path below files/, or 0. It follows no symbolic link."""
        ino = layout.ROOT
        for name in names:
            ino = ino and self.child(ino, name)
        return ino

    def target(self, ino: int) -> bytes:
        row = self.store.get(layout.inode_key(ino))
        if row is None or not stat.S_ISLNK(layout.unpack_inode(row.value).mode):
            return b""
        return row.value[layout.TARGET :]

    def xattrs(self, ino: int, inode: layout.Inode) -> dict[bytes, bytes]:
        if not inode.flags & layout.HAS_XATTRS:
            return {}
        # The name follows 3 bytes of prefix and 8 of the inode number.
        return {key[11:]: row.value for key, row in self.store.range(*span_of(layout.xattr_key(ino, b"")))}

    def entry(self, name: bytes = KIND, ino: int = layout.ROOT) -> Entry:
        try:
            inode = self.inode(ino)
        except errors.NotFound:
            raise errors.NotFound(f"the backup has no inode for {os.fsdecode(name)}") from None
        attr = to_attr(ino, inode)
        xattrs = list(self.xattrs(ino, inode).items())
        extents = partial(self.content.extents, ino, 0, attr.size)
        return Entry(name, attr, partial(self._entries, ino), extents, self.target(ino), xattrs)

    def _entries(self, parent: int) -> Iterator[Entry]:
        start, end = span_of(layout.dirent_key(parent, b""))
        while page := self.store.range(start, end, limit=PAGE_ROWS):
            yield from (self.entry(key[11:], layout.DIRENT.unpack(row.value)[0]) for key, row in page)
            start = page[-1][0] + b"\0"

    async def read(self, ino: int, offset: int, size: int, file_size: int) -> bytes:
        try:
            data = self.content.read(ino, offset, size, file_size)
        except errors.Corrupt as problem:
            data = await self.content.read_through(ino, offset, size, problem)
        return data  # type: ignore[return-value]  # any buffer will do


class OldFiles(FilesReader):
    """The `Part` for files/. A node's key is its inode's number."""

    def __init__(self, rows: AsOf, live: Volume) -> None:
        super().__init__(live.reading(rows.as_store))
        self.rows = rows
        self.ranges = FileRanges(self.volume, self.content, FileWriter(self.volume, self.content))

    async def root(self) -> Node:
        return FileNode(self, layout.ROOT)

    async def node(self, key: int) -> Node:
        return FileNode(self, key)

    async def check_whole(self, ino: int, inode: layout.Inode) -> None:
        """Checks that a file's extents add up to its allocated bytes, and raises Corrupt if they do not.

        A repair may have given up an extent, which would otherwise read as zeros.
        """
        if (missing := await self.missing_bytes(ino, inode)) > 0:
            raise errors.Corrupt("snapshot", 0, f"{missing} bytes of inode {ino} are lost", _LOST)

    async def missing_bytes(self, ino: int, inode: layout.Inode) -> int:
        span: Span | None = layout.extent_key(ino, 0), layout.extent_key(ino, inode.size)
        missing = inode.allocated
        while span is not None and missing > 0:
            rows, span = self.rows.page(span, 32)
            missing -= sum(layout.unpack_extent(key, row.value).length for key, row in rows)
            if span is not None and missing > 0:
                await self.volume.yield_to_loop()
        return missing


class FileNode(Node):
    """The tree keeps one for each inode that the kernel has, which after a walk is each file of a snapshot.

    So it holds the inode's row packed, at a quarter of the size of the decoded row and its attributes.
    """

    def __init__(self, files: OldFiles, ino: int) -> None:
        self.files = files
        self.ino = ino
        self.place = (files.rows.revision, KIND, ino)
        inode = files.inode(ino)
        self._row = layout.INODE.pack(*inode)
        self.birth_time_ns = inode.birth_time
        self._is_whole = False

    @property
    def inode(self) -> layout.Inode:
        return layout.unpack_inode(self._row)

    @property
    @override
    def attr(self) -> Attr:  # type: ignore[override]  # only a node sets its own attributes
        inode = self.inode
        attr = to_attr(self.ino, inode)
        if inode.rdev or (inode.mode & SET_IDS and not stat.S_ISDIR(inode.mode)):
            return attr._replace(mode=inode.mode & ~SET_IDS, rdev=0)
        return attr

    @override
    async def find(self, name: bytes, caller: Caller | None) -> Node:
        if not (ino := self.files.child(self.ino, name)):
            check_name_length(name)
            raise errors.NotFound(name)
        return FileNode(self.files, ino)

    @override
    def list_names(self, behind: Span | bytes | None, limit: int) -> tuple[Sequence[bytes], Any]:
        """As in the live tree, `behind` may also be the name after which the listing begins."""
        span = span_of(layout.dirent_key(self.ino, b""))
        if isinstance(behind, bytes):
            span = layout.dirent_key(self.ino, behind) + b"\0", span[1]
        elif behind is not None:
            span = behind
        rows, rest = self.files.rows.page(span, limit)
        if len(rows) > limit:
            rest = rows[limit][0], span[1]
        return [key[11:] for key, _ in rows[:limit]], rest

    @override
    async def open(self, caller: Caller | None) -> OpenFile:
        if not self._is_whole:
            await self.files.check_whole(self.ino, self.inode)
            self._is_whole = True
        return OldFile(self.files, self.ino, self.inode.size)

    @override
    async def readlink(self) -> bytes:
        return self.files.target(self.ino)

    @override
    def xattrs(self) -> Mapping[bytes, bytes]:
        xattrs = self.files.xattrs(self.ino, self.inode)
        xattrs.pop(CAPABILITY, None)
        return xattrs

    @override
    def xattr(self, name: bytes) -> bytes | None:
        if name != HIDDEN_XATTR:
            return super().xattr(name)
        capability = self.files.xattrs(self.ino, self.inode).get(CAPABILITY, b"")
        hidden = HiddenAttributes(self.inode.mode, self.inode.rdev, capability)
        return None if hidden == (self.attr.mode, 0, b"") else hidden.packed


class OldFile(OpenFile):
    def __init__(self, files: OldFiles, ino: int, size: int) -> None:
        self._files = files
        self._ino = ino
        self._size = size

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return await self._files.read(self._ino, offset, size, self._size)

    @override
    async def seek(self, offset: int, whence: int) -> int:
        ranges = self._files.ranges
        ino = self._ino
        size = self._size
        if offset < size and whence == os.SEEK_HOLE:
            return await ranges.seek_hole(ino, offset, size)
        if offset < size and (data_offset := ranges.seek_data(ino, offset, size)) < size:
            return data_offset
        raise errors.NoDevice(f"inode {ino} has no data after offset {offset}")

    @override
    async def copy(
        self, offset: int, target: OpenFile, target_offset: int, length: int, unprivileged: bool
    ) -> int:
        if not isinstance(target, OpenInode):
            return await super().copy(offset, target, target_offset, length, unprivileged)
        return await target.copy_from(
            self._files.content, self._ino, offset, target_offset, length, unprivileged
        )
