"""ForgeTree: the directory forge/ of a mount. It passes each call to a method of a node (`nodes.py`)."""

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.tree.bare.files import BareDirectory, directory_key, top_key
from aspenfs.features.forge.tree.bare.layout import LASTING_DIRECTORIES
from aspenfs.features.forge.tree.bare.local_files import ForgeHost
from aspenfs.features.forge.tree.folders import RepositoryFolder
from aspenfs.features.forge.tree.mounted_repository import ApparentOwner, MountedRepository
from aspenfs.features.forge.tree.nodes import ForgeCacheTimeouts, ForgeNode
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.kv.types import Event
from aspenfs.vfs.inode_table import ROOT_INO, InodeTable
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr, Tree, Usage


class ForgeTree(Tree):
    """The tree forge/. The kernel looks names up on every use, unless a node sets longer timeouts
    (`nodes.py`).
    """

    name = "forge"
    root = ROOT_INO
    entry_timeout_s = 0.0
    attr_timeout_s = 0.05
    writable = True
    keyspaces = (rows.KEYSPACE,)
    shows_store = False  # it waits for a barrier itself, before it reports refs

    def __init__(
        self,
        forge: Forge,
        host: ForgeHost,
        people: PrincipalResolver,
        usage: Callable[[], Usage],
        mount: Mount,
    ) -> None:
        self.forge, self.host, self.people, self._usage, self._mount = forge, host, people, usage, mount
        self._listings: dict[int, Sequence[bytes]] = {}  # of directories that are read
        self._opened: dict[int, Sequence[bytes]] = {}  # the names at the last OPENDIR
        self._areas: dict[bytes, MountedRepository] = {}
        self._inodes = InodeTable[ForgeNode](
            RepositoryFolder(forge, self.area, mount.barrier), attrgetter("key")
        )

    def area(self, name: str) -> MountedRepository:
        """Returns this mount's state for the named repository. Raises NotFound if there is no such
        repository.
        """
        identity = self.forge.find(name).id
        area = self._areas.get(identity)
        if area is None:
            owner = ApparentOwner(self.forge.clock.monotonic_ns, partial(self._owner_changed, identity))
            area = MountedRepository(self.forge, identity, self.host, self.people, self._mount.barrier, owner)
            self._areas[identity] = area
        return area

    def _owner_changed(self, identity: bytes) -> None:
        self._drop_attributes(top_key(identity, self.forge.by_id(identity).settings.name))
        for path in LASTING_DIRECTORIES:
            self._drop_attributes(directory_key(identity, path))

    def _drop_attributes(self, key: Hashable) -> None:
        if (ino := self._inodes.known(key)) is not None:
            self._mount.drop_attributes(ino)

    def timeouts_of(self, ino: int) -> ForgeCacheTimeouts:
        return self._inodes.item(ino).timeouts()

    # --- looking ---

    def _attr(self, node: ForgeNode) -> Attr:
        return node.attr(self._inodes.number(node))

    async def lookup_by(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        above = self._inodes.item(parent)
        await above.enter(caller)
        return self._attr(await above.find(name, caller))

    async def lookup(self, parent: int, name: bytes) -> Attr:
        return await self.lookup_by(parent, name, None)

    async def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None]:
        found = await self._inodes.item(ino).find_all(names)
        # Numbered after the last await: until then the kernel may forget any of them.
        return [self._attr(node) if node else None for node in found]

    async def getattr_by(self, ino: int, caller: Caller | None) -> Attr:
        node = self._inodes.item(ino)
        await node.refresh(caller)
        return node.attr(ino)

    async def getattr(self, ino: int) -> Attr:
        return self._inodes.item(ino).attr(ino)

    async def prepare_listing(self, ino: int) -> None:
        node = self._inodes.item(ino)
        await node.enter()
        self._listings[ino] = await node.names()

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        names, start = behind or (self._listings[ino], 0)
        end = start + limit
        return names[start:end], (names, end) if end < len(names) else None

    def listing_version(self, ino: int) -> int | None:
        return self._inodes.item(ino).version_of_names()

    async def compare_listing(self, ino: int) -> bool | None:
        """Returns whether the kernel's cached listing of a directory in refs/ is still valid; None elsewhere.

        Every git process lists refs/, which rarely changes: it shows only symbolic refs and locks.
        """
        node = self._inodes.item(ino)
        if not isinstance(node, BareDirectory) or not node.path.startswith(b"refs"):
            return None
        former, self._opened[ino] = self._opened.get(ino), await node.names()
        # The names may have differed while the kernel read them.
        return self._opened[ino] == former == self._listings.get(ino)

    def parent_of(self, ino: int) -> int:
        return ROOT_INO  # only d_ino of `..` shows it: the kernel knows the directories above

    async def statfs(self) -> Usage:
        return self._usage()

    async def readlink(self, ino: int) -> bytes:
        return await self._inodes.item(ino).readlink()

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        found = self._inodes.item(ino).xattrs().get(name)
        if found is None:
            raise errors.NoAttribute(name)
        return found

    async def listxattr(self, ino: int) -> Sequence[bytes]:
        return list(self._inodes.item(ino).xattrs())

    # --- files ---

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        node = self._inodes.item(ino)
        await node.enter(caller)
        return await node.open(flags, caller)

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        node, opened = await self._inodes.item(parent).create(name, mode, flags, caller)
        return self._attr(node), opened

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        node = self._inodes.item(ino)
        await node.setattr(wanted, caller)
        return node.attr(ino)

    async def sync(self) -> None:
        await self.forge.store.committed(self.forge.store.revision)

    # --- names ---

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Attr:
        return self._attr(await self._inodes.item(parent).mkdir(name, caller))

    async def unlink_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        await self._inodes.item(parent).unlink(name, _known(caller))

    async def rmdir_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        await self._inodes.item(parent).rmdir(name, _known(caller))

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        target = self._inodes.item(new_parent)
        await self._inodes.item(parent).rename(name, target, new_name, flags, _known(caller))

    async def link_by(self, ino: int, parent: int, name: bytes, caller: Caller | None) -> Attr:
        node = self._inodes.item(ino)
        return self._attr(await self._inodes.item(parent).link(node, name, _known(caller)))

    # --- life ---

    def on_change(self, event: Event, own: bool) -> None:
        if event.record is None and event.previous is not None:
            if event.key.startswith(rows.NAME):
                self._drop_attributes(
                    top_key(event.previous.value, event.key.removeprefix(rows.NAME).decode())
                )
            elif event.key.startswith(rows.SETTINGS):
                area = self._areas.pop(event.key.removeprefix(rows.SETTINGS), None)
                if area is not None:
                    area.local.drop_all()

    def drop_abandoned(self) -> None:
        """Frees the host-local files of processes that have exited. Call it periodically."""
        for area in self._areas.values():
            area.drop_abandoned()

    def forgotten(self, ino: int) -> None:
        self._inodes.forget(ino)
        self._listings.pop(ino, None)
        self._opened.pop(ino, None)

    def replaced(self) -> None:
        self.forge.forget()


def _known(caller: Caller | None) -> Caller:
    if caller is None:
        raise errors.AccessDenied("a change needs a user")
    return caller
