"""The `Scope` by which client mounts reach a part of kv/."""

import hashlib

import msgpack

from aspenfs import errors
from aspenfs.features.kv.tree import generations, provisional
from aspenfs.features.kv.tree.attributes import MAKER, directory_ownership
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode, Plan
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Record, put
from aspenfs.vfs.fronts import Fronts
from aspenfs.vfs.scopes import ExportedPath
from aspenfs.vfs.tree import Attr, Invalidation, Step, Tree


class KvScope:
    """A directory of kv/ is described by its prefix, a file by its key and the creation of that key. A
    provisional file is described by its plan and its owner, so that another member can create the key. An
    unlinked file has no description, unless it is *parked*: then a row with a lease has its content.

    It is also a `Front` that holds the directories above the exported ones, since the tree finds the
    invalidations of a key by a walk from its root.
    """

    def __init__(self, tree: KVTree, fronts: Fronts) -> None:
        self.tree = tree
        self._space = tree.space
        self._fronts = fronts
        self._prefixes: dict[bytes, bytes] = {}  # by exported path
        self._unparked: dict[int, tuple[bytes, Record]] = {}  # by inode: its description, and that content

    async def root(self, path: ExportedPath) -> int:
        """Returns the inode number of an exported directory, or raises NotFound.

        A prefix without keys counts as an empty directory, unless a key has one of its names.
        """
        space = self._space
        directory = self._space.inodes.root
        for name in path.names:
            self._fronts.hold(self, self.tree, directory.ino)
            key, prefix = space.try_child(directory, name) or (None, None)
            is_absent = prefix is None or not space.is_stored(prefix)
            if prefix is None or (is_absent and key and space.store.get(KEYS + key)):
                raise errors.NotFound(f"{path} is not a directory")
            directory = space.directory_inode(prefix)
            directory.absent = is_absent
        return directory.ino

    def empty_attr(self, ino: int) -> Attr:
        """Returns the attributes of an exported prefix without keys."""
        space = self._space
        mode, uid, gid = directory_ownership({}, space.uid, space.gid)
        time_ns = space.unstored_time_ns(space.directory(ino))
        return Attr(ino, mode, 1, uid, gid, 0, 0, 0, time_ns, time_ns, time_ns)

    async def make_if_empty(self, path: ExportedPath, ino: int) -> None:
        """Makes the directory `ino` if it is that of `path`, and has vanished with its last key."""
        space = self._space
        prefix = self._prefix(path)
        if space.directory_inode(prefix).ino == ino and not space.is_stored(prefix):
            await space.make_marker(prefix)

    def steps(self, path: ExportedPath) -> list[Step]:
        return []

    def _prefix(self, path: ExportedPath) -> bytes:
        if path.path not in self._prefixes:
            directory = self._space.inodes.root
            for name in path.names:
                prefix = self._space.child(directory, name).directory
                if prefix is None:
                    raise errors.NotFound(f"{path} is not a directory")
                directory = self._space.directory_inode(prefix)
            self._prefixes[path.path] = directory.prefix
        return self._prefixes[path.path]

    def contains(self, path: ExportedPath, ino: int) -> bool:
        inode = self._space.inodes.by_ino.get(ino)
        prefix = self._prefix(path)
        if isinstance(inode, DirectoryInode):
            return inode.prefix.startswith(prefix)
        if inode is None:
            return False
        key = inode.key if inode.plan is None else inode.plan.key
        # The key `a` is the file %value in the directory a/.
        return key is None or (key + b"/").startswith(KEYS + prefix)

    def is_removed(self, ino: int) -> bool:
        inode = self._space.inodes.by_ino.get(ino)
        return (
            isinstance(inode, FileInode) and inode.local_record is not None and not (inode.key or inode.plan)
        )

    def removed_content(self, ino: int) -> Record | None:
        return self._space.file(ino).local_record if self.is_removed(ino) else None

    def removed_bytes(self, ino: int) -> int:
        """Returns the size of a removed key, whose last content stays in memory while its inode is used."""
        inode = self._space.inodes.by_ino.get(ino)
        if not isinstance(inode, FileInode) or inode.local_record is None:
            return 0
        parts = inode.local_record.value, *inode.local_record.attributes.values()
        return sum(len(part) for part in parts if not isinstance(part, int))

    def maker_of(self, ino: int) -> bytes:
        """Returns the record of the client's user who has made an inode, or nothing."""
        space = self._space
        inode = self._space.inodes.by_ino.get(ino)
        if isinstance(inode, FileInode):
            record = space.record(inode) or inode.local_record
        else:
            record = None if inode is None else space.marker(inode.prefix)
        maker = record and record.attributes.get(MAKER)
        return maker if isinstance(maker, bytes) else b""

    def describe(self, ino: int) -> bytes:
        """Returns the bytes by which `resolve` finds an inode on any member, or nothing.

        The first byte is the kind: "d" for a directory, "f" for a file, "p" for a provisional file, and "u"
        for an unlinked file that is parked. If its folder has a generation, "g" and that come before it.
        """
        inodes = self._space.inodes
        inode = inodes.by_ino.get(ino)
        if isinstance(inode, DirectoryInode) and inodes.directories.get(inode.prefix) is inode:
            return self._generation(inode.prefix) + b"d" + inode.prefix
        if isinstance(inode, FileInode) and inode.key is not None and inodes.files.get(inode.key) is inode:
            target = b"" if inode.target is None else b"l" + inode.target
            file = inode.created.to_bytes(8, "big") + hashlib.sha256(target).digest()[:8] + inode.key
            return self._generation(inode.key[len(KEYS) :]) + b"f" + file
        if isinstance(inode, FileInode) and inode.plan is not None and inode.local_record is not None:
            plan = inode.plan
            attributes = inode.local_record.attributes.items()
            settings = {name: value for name, value in attributes if isinstance(value, int) or name == MAKER}
            fields = bytes(msgpack.packb((plan[1:], settings)))  # its place gives the key
            return self._generation(plan.prefix) + b"p" + fields
        description, record = self._unparked.get(ino, (b"", None))
        return description if isinstance(inode, FileInode) and inode.local_record is record else b""

    def _generation(self, path: bytes) -> bytes:
        """Returns the beginning of the description of a key or a prefix."""
        generation = self._space.generation(generations.folder_of(path))
        return b"g" + generation.to_bytes(8, "big") if generation else b""

    def _require_generation(self, path: bytes, generation: bytes) -> None:
        if generation != self._generation(path):
            raise errors.Stale("a folder on this path was renamed")

    async def park(self, ino: int, row: bytes, ttl_ms: int) -> bytes:
        """Keeps an unlinked file for `ttl_ms` under the new key `row`, so that another member can open it.
        Returns its description, or nothing for any other inode.
        """
        if (record := self.removed_content(ino)) is None:
            return b""
        lease = await self._space.store.lease_grant(ttl_ms)
        await self._space.store.txn([], [put(row, record.value, lease, dict(record.attributes))])
        return self.describe_parked(row)

    def describe_parked(self, row: bytes) -> bytes:
        return b"u" + row

    def _unpark(self, description: bytes) -> int:
        """Returns the same inode to all open files, until its content changes."""
        for ino in list(self._unparked):
            if not (current := self.describe(ino)):
                del self._unparked[ino]
            elif current == description:
                return ino
        if (record := self._space.store.get(description[1:])) is None:
            raise errors.Stale("this unlinked key is no longer kept")
        ino = self._space.inodes.removed_file(record).ino
        self._unparked[ino] = description, record
        return ino

    def resolve(self, description: bytes) -> int:
        generation = description[:9] if description.startswith(b"g") else b""
        description = description.removeprefix(generation)
        if description.startswith(b"d"):
            self._require_generation(description[1:], generation)
            return self._space.directory_inode(description[1:]).ino
        if description.startswith(b"p"):
            fields, attributes = msgpack.unpackb(description[1:])
            plan = Plan(b"", *fields)
            self._require_generation(plan.prefix, generation)
            return provisional.plan_again(self._space, plan, attributes).ino
        if description.startswith(b"u"):
            return self._unpark(description)
        key = description[17:]  # after "f", 8 bytes of the creation, and 8 of the link target's digest
        if (record := self._space.store.get(key)) is not None:
            is_new = key not in self._space.inodes.files
            ino = self._space.inodes.file(key, record).ino
            if self.describe(ino) == generation + description:
                return ino
            if is_new:
                self.tree.forgotten(ino)
        raise errors.Stale("this key was deleted or renamed")

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        """Invalidates the exported directories at or below a new or renamed directory.

        That directory may take the place of an empty exported prefix.
        """
        if invalidation.parent is None or invalidation.child != 0:
            return
        space = self._space
        child = space.try_child(space.directory(invalidation.parent), invalidation.name)
        _, new_prefix = child or (None, None)
        for prefix in list(self._prefixes.values()):
            if new_prefix and prefix.startswith(new_prefix) and prefix in space.inodes.directories:
                self._fronts.invalidate(tree, Invalidation(space.inodes.directories[prefix].ino, True))

    def invalidate_all(self) -> None:
        pass

    def inode_changed(self, tree: Tree, ino: int) -> None:
        pass
