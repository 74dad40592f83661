"""The unlisted tree `.kv-history/`: `kv/`, with a directory in place of each key and a file for each value.

    .kv-history/app/port/1207    the value that `aspen kv history app/port` lists under revision 1207

Directories list the names of `kv/`; deleted keys and directories are found by name. The kernel checks all
rights, by three kinds of modes. A directory has its mode in `kv/`. A key's directory admits those who can
read the key now, or its last value. A value's file has the mode that the key had with it, unless the
directories above may have been narrower then, or it has left by a rename or is an editor's copy: such a file
is the daemon's user's alone.

An inode stands for all the modes on its path, and is stale once any of them changes. So a descriptor or a
working directory keeps no right.
"""

import os
import stat
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, override

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import directory_ownership, file_ownership, times
from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.features.kv.tree.listing import list_names
from aspenfs.features.kv.tree.rights import KeyRights, directories_of, is_for_root
from aspenfs.host.local_user import Ownership
from aspenfs.state_machine.history.attribution import time_of_write
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import NO_ATTRIBUTES, prefix_end
from aspenfs.vfs.bytes_file import BytesFile
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Attr, Caller, OpenFile, Tree
from aspenfs.vfs.values.paths import child, name_bytes_min

_DIRECTORY, _KEY, _VALUE = range(3)
_SEARCHABLE: Final = 0o111


class _Node(NamedTuple):
    """What an inode stands for. `path` is a prefix or a key, and `owners` ends with its own mode."""

    kind: int
    path: bytes
    owners: tuple[Ownership, ...]
    revision: int = 0
    size: int = 0
    mtime_ns: int = 0


class _ValueFile(BytesFile):
    @override
    def describe(self) -> tuple[()]:
        return ()  # the inode names the content


class HistoryTree(Tree):
    """Without `rights`, the past of directories is unknown."""

    name = ".kv-history"
    lacks_acls = True
    keeps_numbers = True

    def __init__(self, space: KeySpace, rights: KeyRights | None, mount: Mount) -> None:
        self._space = space
        self._store = space.store
        self._rights = rights
        self._mount = mount
        self._nodes: dict[int, _Node] = {}
        self._numbers: dict[_Node, int] = {}
        self._last_ino = self.root + mount.ino_offset

    # --- nodes ---

    def _owners(self, prefix: bytes) -> dict[bytes, Ownership]:
        space = self._space
        owners = {}
        for directory in directories_of(prefix):
            marker = space.marker(directory)
            attributes = marker.attributes if marker else NO_ATTRIBUTES
            owners[directory] = directory_ownership(attributes, space.uid, space.gid)
        return owners

    def _was_open(self, key: bytes, value: PastValue) -> bool:
        """Whether all who can pass a key's directories now could pass them before `value` has ended."""
        if not value.ended:
            return True
        former = self._rights.directories_at(key, value.ended - 1) if self._rights else None
        present = self._owners(key + b"/")
        return former is not None and all(
            owner.mode & _SEARCHABLE == _SEARCHABLE or owner == present.get(prefix)
            for prefix, owner in former.items()
        )

    def _owner_of(self, key: bytes, value: PastValue) -> Ownership:
        """Returns the mode and owner of a value's file. A symbolic link shows as a file with its target."""
        space = self._space
        mode, uid, gid = file_ownership(value.record.attributes, space.uid, space.gid)
        if is_for_root(key, value) or not self._was_open(key, value):
            mode = 0o600
            uid = space.uid
            gid = space.gid
        return Ownership(stat.S_IFREG | (0o644 if stat.S_ISLNK(mode) else stat.S_IMODE(mode)), uid, gid)

    def _newest(self, key: bytes) -> PastValue | None:
        if (record := self._space.head(KEYS + key)) is not None:
            return PastValue(record, None, 0, False, False)
        return next(iter(self._store.past_values(KEYS + key)), None)

    def _directory(self, prefix: bytes) -> _Node:
        return _Node(_DIRECTORY, prefix, tuple(self._owners(prefix).values()))

    def _key(self, key: bytes, newest: PastValue) -> _Node:
        mode, uid, gid = self._owner_of(key, newest)
        read_bits = mode & 0o444
        search_bits = read_bits >> 2  # whoever may read the key may enter its directory
        directory = Ownership(stat.S_IFDIR | read_bits | search_bits, uid, gid)
        return _Node(_KEY, key, (*self._owners(key + b"/").values(), directory))

    def _values(self, above: _Node) -> dict[bytes, tuple[_Node, bytes]]:
        """Returns the files in a key's directory by name, each with its content."""
        key = above.path
        files = {}
        for value in reversed(self._store.past_values(KEYS + key)):
            record = value.record
            owners = (*above.owners, self._owner_of(key, value))
            written_ns = time_of_write(value.stamp(KEYS + key), times(record)[1])
            node = _Node(_VALUE, key, owners, record.mod_revision, len(record.value), written_ns)
            files[b"%d" % node.revision] = node, record.value
        return files

    def _child(self, parent: bytes, name: bytes, caller: Caller | None) -> _Node:
        """Finds a directory of kv/, or else a key, or else a directory that only deleted keys were in.

        A deleted name that may have been private is shown only to root and the daemon's user.
        """
        key, prefix = child(parent, name) or (None, None)
        if prefix is not None and self._space.is_directory(prefix):
            return self._directory(prefix)
        is_trusted = caller is not None and caller.uid in (0, self._space.uid)
        newest = self._newest(key) if key else None
        if key and newest and (is_trusted or self._was_open(key, newest)):
            return self._key(key, newest)
        if prefix and (below := self._store.first_with_history(KEYS + prefix, prefix_end(KEYS + prefix))):
            key = below[len(KEYS) :]
            if is_trusted or ((newest := self._newest(key)) and self._was_open(key, newest)):
                return self._directory(prefix)
        raise errors.NotFound(name)

    def _node(self, ino: int) -> _Node:
        if ino == self.root:
            return self._directory(b"")
        if (node := self._nodes.get(ino)) is None:
            raise errors.Stale(ino)
        return node

    def _checked(self, node: _Node) -> _Node:
        """Returns a directory's node if the kernel has checked the modes that it has now. Raises Stale."""
        if node.kind == _DIRECTORY:
            present: _Node | None = self._directory(node.path)
        else:
            newest = self._newest(node.path)
            present = self._key(node.path, newest) if newest else None
        if present != node:
            raise errors.Stale("the permissions on this path have changed since it was looked up")
        return node

    def _attr(self, node: _Node, ino: int = 0) -> Attr:
        ino = ino or self._numbers.get(node, 0)
        if not ino:
            self._last_ino += 1
            ino = self._last_ino
            self._nodes[ino] = node
            self._numbers[node] = ino
        mode, uid, gid = node.owners[-1]
        time_ns = node.mtime_ns or self._space.started_ns
        blocks = (node.size + 511) // 512
        return Attr(ino, mode, 1, uid, gid, 0, node.size, blocks, time_ns, time_ns, time_ns)

    # --- the kernel's requests ---

    @override
    def timeouts_of(self, ino: int) -> tuple[float, float]:
        return 0.0, 0.0

    @override
    async def top_of(self, ino: int) -> Attr:
        await self._mount.barrier()
        return await self.getattr(self.root)

    @override
    async def lookup_by(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        above = self._checked(self._node(parent))
        if above.kind == _DIRECTORY:
            return self._attr(self._child(above.path, name, caller))
        file = self._values(above).get(name)
        return self._attr(file[0] if file else self._child(above.path + b"/", name, caller))

    @override
    async def lookup(self, parent: int, name: bytes) -> Attr:
        return await self.lookup_by(parent, name, None)

    @override
    async def getattr(self, ino: int) -> Attr:
        return self._attr(self._node(ino), ino)

    @override
    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        node = self._checked(self._node(ino))
        if node.kind == _KEY:
            return list(self._values(node)), None
        directory = DirectoryInode(0, node.path, name_bytes_min(node.path))
        return list_names(self._space, directory, behind, limit)

    @override
    async def is_immutable(self, ino: int) -> bool:
        return True

    @override
    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            raise errors.ReadOnly("the values in the history are read-only")
        node = self._node(ino)
        above = self._checked(_Node(_KEY, node.path, node.owners[:-1]))
        present, content = self._values(above).get(b"%d" % node.revision, (None, b""))
        if present != node:
            raise errors.Stale("this history entry is no longer available")
        return _ValueFile(content)

    @override
    def forgotten(self, ino: int) -> None:
        if (node := self._nodes.pop(ino, None)) is not None:
            self._numbers.pop(node, None)

    # --- takeover ---

    @override
    def describe(self, ino: int) -> _Node | None:
        return self._nodes.get(ino)

    @override
    def adopt(self, described: Mapping[int, Any], last_ino: int) -> None:
        self._last_ino = max(self._last_ino, last_ino)
        for ino, (kind, path, owners, *rest) in described.items():
            node = _Node(kind, path, tuple(map(Ownership._make, owners)), *rest)
            self._nodes[ino] = node
            self._numbers[node] = ino

    @override
    def reopen(self, ino: int, description: Any) -> OpenFile:
        node = self._node(ino)
        for record, _ in self._store.last_values(KEYS + node.path):
            if record.mod_revision == node.revision:
                return _ValueFile(record.value)
        raise errors.Stale("this value is no longer kept")
