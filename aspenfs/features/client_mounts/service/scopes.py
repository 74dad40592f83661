"""What a member must know of each tree in order to export a part of it.

A *description* names an inode in the same way on every member, so that a ticket that holds it works on all of
them. The boundary of a subtree is checked against the present state at each use.
"""

import hashlib
import stat
from contextlib import suppress
from typing import Final, Protocol

import msgpack

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import Export, ExportPath
from aspenfs.features.files.core import layout
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.features.kv.tree import provisional
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode, Plan
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.features.secrets.tree.tree import SecretsTree, UserPath
from aspenfs.features.snapshots.tree.tree import STEM, TOP, SnapshotsTree, Window
from aspenfs.state_machine.keys import KEYS
from aspenfs.vfs.fronts import Fronts
from aspenfs.vfs.tree import Attr, Caller, Invalidation, Step, Tree

_DEPTH_MAX: Final = 4096  # of directories below an exported one; each call walks them


class Scope(Protocol):
    @property
    def tree(self) -> Tree: ...

    async def root(self, path: ExportPath) -> int:
        """Returns the inode that an exported path leads to now. It follows no symbolic link."""

    def steps(self, path: ExportPath) -> list[Step]:
        """Returns the names of an exported path for a barrier, if the tree's barriers are narrow."""

    def contains(self, path: ExportPath, ino: int) -> bool:
        """Whether an inode that was once found below an exported path may still be used."""

    def describe(self, ino: int) -> bytes:
        """Returns the description of an inode; empty if it has none, because it is removed."""

    def resolve(self, description: bytes) -> int:
        """Returns the inode of a description. Raises Stale if it is gone."""


class FilesScope:
    """An inode of files/ is described by its number. Only a directory records its parent, so a file that is
    moved out of an export stays within reach of the clients that have its ticket, like an open file.
    """

    def __init__(self, tree: FilesTree) -> None:
        self.tree, self._store = tree, tree.store
        self._last_walk: tuple[object, dict[ExportPath, bool]] = None, {}

    async def root(self, path: ExportPath) -> int:
        await self.tree.before_path(self.steps(path), ())
        ino = self._root(path)
        if ino is None:
            raise errors.NotFound(f"{path} is not a directory")
        return ino

    def _root(self, path: ExportPath) -> int | None:
        steps = self.steps(path)
        if len(steps) < len(path.names):
            return None
        return steps[-1][2] if steps else layout.ROOT

    def steps(self, path: ExportPath) -> list[Step]:
        steps, parent = list[Step](), layout.ROOT
        for name in path.names:
            row = self._store.get(layout.dirent_key(parent, name))
            ino, kind = (0, 0) if row is None else layout.DIRENT.unpack(row.value)
            if kind != layout.DIRECTORY:
                break
            steps.append((parent, name, ino))
            parent = ino
        return steps

    def contains(self, path: ExportPath, ino: int) -> bool:
        try:
            inode = self.tree.volume.inode(ino)
        except errors.NotFound:
            return True  # nothing is left of it but its last attributes
        if not stat.S_ISDIR(inode.mode) or not inode.nlink:
            return True
        root = self._root(path)
        for _ in range(_DEPTH_MAX):
            if ino in (root, layout.ROOT):
                return ino == root
            try:
                ino, inode = inode.parent, self.tree.volume.inode(inode.parent)
            except errors.NotFound:
                return False
        raise errors.NameTooLong(f"a client reaches {_DEPTH_MAX} levels of directories")

    def contains_at(self, change: Invalidation, path: ExportPath, ino: int) -> bool:
        """Like `contains`, for the directory of a change. It walks once for all clients that are told."""
        if self._last_walk[0] is not change:
            self._last_walk = change, {}
        found = self._last_walk[1]
        if path not in found:
            found[path] = False
            with suppress(errors.AspenError):
                found[path] = self.contains(path, ino)
        return found[path]

    def describe(self, ino: int) -> bytes:
        return ino.to_bytes(6, "big")

    def resolve(self, description: bytes) -> int:
        return int.from_bytes(description, "big")


class KvScope:
    """A directory of kv/ is described by its prefix, a file by its key and the creation of that key. A
    provisional file is described by its plan and its owner, so that another member can create the key.

    It is also a `Front` that holds the directories above the exported ones, since the tree finds the
    invalidations of a key by a walk from its root.
    """

    def __init__(self, tree: KVTree, fronts: Fronts) -> None:
        self.tree, self._space, self._fronts = tree, tree.space, fronts
        self._prefixes: dict[bytes, bytes] = {}  # by exported path

    async def root(self, path: ExportPath) -> int:
        ino = self.tree.root
        for name in path.names:
            self._fronts.hold(self, self.tree, ino)
            attr = await self.tree.lookup(ino, name)
            if not stat.S_ISDIR(attr.mode):
                raise errors.NotFound(f"{path} is not a directory")
            ino = attr.ino
        return ino

    def steps(self, path: ExportPath) -> list[Step]:
        return []

    def _prefix(self, path: ExportPath) -> bytes:
        if path.path not in self._prefixes:
            directory = self._space.inodes.root
            for name in path.names:
                prefix = self._space.child(directory, name).directory
                if prefix is None:
                    raise errors.NotFound(f"{path} is not a directory")
                directory = self._space.directory_inode(prefix)
            self._prefixes[path.path] = directory.prefix
        return self._prefixes[path.path]

    def contains(self, path: ExportPath, ino: int) -> bool:
        inode, prefix = self._space.inodes.by_ino.get(ino), self._prefix(path)
        if isinstance(inode, DirectoryInode):
            return inode.prefix.startswith(prefix)
        # The key `a` is the file %value in the directory a/.
        return inode is not None and (inode.key is None or (inode.key + b"/").startswith(KEYS + prefix))

    def removed_bytes(self, ino: int) -> int:
        """Returns the size of a removed key, whose last content stays in memory while its inode is used."""
        inode = self._space.inodes.by_ino.get(ino)
        if not isinstance(inode, FileInode) or inode.orphan is None:
            return 0
        parts = inode.orphan.value, *inode.orphan.attributes.values()
        return sum(len(part) for part in parts if not isinstance(part, int))

    def describe(self, ino: int) -> bytes:
        inodes = self._space.inodes
        inode = inodes.by_ino.get(ino)
        if isinstance(inode, DirectoryInode) and inodes.directories.get(inode.prefix) is inode:
            return b"d" + inode.prefix
        if isinstance(inode, FileInode) and inode.key is not None and inodes.files.get(inode.key) is inode:
            target = b"" if inode.target is None else b"l" + inode.target
            return b"f" + inode.created.to_bytes(8, "big") + hashlib.sha256(target).digest()[:8] + inode.key
        if isinstance(inode, FileInode) and inode.plan is not None and inode.orphan is not None:
            plan, attributes = inode.plan, inode.orphan.attributes.items()
            numbers = {name: value for name, value in attributes if isinstance(value, int)}
            return b"p" + bytes(msgpack.packb((plan[1:], numbers)))  # its place gives the key
        return b""

    def resolve(self, description: bytes) -> int:
        if description.startswith(b"d"):
            return self._space.directory_inode(description[1:]).ino
        if description.startswith(b"p"):
            fields, attributes = msgpack.unpackb(description[1:])
            return provisional.plan_again(self._space, Plan(b"", *fields), attributes).ino
        key = description[17:]
        if (record := self._space.store.get(key)) is not None:
            is_new = key not in self._space.inodes.files
            ino = self._space.inodes.file(key, record).ino
            if self.describe(ino) == description:
                return ino
            if is_new:
                self.tree.forgotten(ino)
        raise errors.Stale("this key was deleted or renamed")

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        pass

    def invalidate_all(self) -> None:
        pass

    def inode_changed(self, tree: Tree, ino: int) -> None:
        pass


class SecretsScope:
    """An inode of secrets/ is described by its path. `tree` belongs to one session, and has its token."""

    def __init__(self, tree: SecretsTree, export: Export, caller: Caller) -> None:
        self.tree, self._export, self._caller = tree, export, caller

    async def root(self, path: ExportPath) -> int:
        """An exported path may be a single secret. If it is writable and has no secret yet, it is shown as an
        empty directory.
        """
        *above, name = path.names
        parent = self.resolve(b"/".join(above))
        try:
            attr: Attr = await self.tree.lookup_by(parent, name, self._caller)
        except errors.NotFound:
            if not path.is_writable:
                raise
            attr = await self.tree.mkdir(parent, name, 0o700, self._caller)
        return attr.ino

    def steps(self, path: ExportPath) -> list[Step]:
        return []

    def contains(self, path: ExportPath, ino: int) -> bool:
        return (self.describe(ino) + b"/").startswith(b"/".join(path.names) + b"/")

    def describe(self, ino: int) -> bytes:
        place = self.tree.describe(ino)
        return b"" if place is None else place.path.encode()

    def resolve(self, description: bytes) -> int:
        with suppress(UnicodeDecodeError):
            return self.tree.inode_at(UserPath(description.decode(), self._export.uid, self._export.gid))
        raise errors.Stale("not the path of a secret")


class SnapshotsScope:
    """An inode of .snapshots is described by its place, and by a digest of the export's paths: nothing in a
    snapshot moves, so only a change of those can put it outside the export.
    """

    def __init__(self, tree: SnapshotsTree, export: Export) -> None:
        self.tree, self._window = tree, Window(export.in_snapshots)
        self._digest = hashlib.sha256(b"\0".join(export.in_snapshots)).digest()[:16]

    async def root(self, path: ExportPath) -> int:
        return self.tree.top(self._window)

    def steps(self, path: ExportPath) -> list[Step]:
        return []

    def contains(self, path: ExportPath, ino: int) -> bool:
        return True

    def describe(self, ino: int) -> bytes:
        if (place := self.tree.describe(ino)) is None:
            return b""
        revision, kind, key = place
        key = None if kind == TOP else key[1] if kind == STEM else key  # without the window
        return self._digest + bytes(msgpack.packb((revision, kind, key)))

    def resolve(self, description: bytes) -> int:
        if not description.startswith(self._digest):
            raise errors.Stale("the export has other paths now")
        revision, kind, key = msgpack.unpackb(description[len(self._digest) :])
        key = tuple(self._window) if kind == TOP else (tuple(self._window), key) if kind == STEM else key
        return self.tree.number((revision, kind, key))
