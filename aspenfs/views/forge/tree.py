"""ForgeTree: the directory forge/ of a mount.

Calls for anything below forge/demo/ go to the methods of its node (`shown.py`).
"""

import os
from collections.abc import Callable, Sequence
from typing import Any

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.forge import Forge
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr, Tree, Usage
from aspenfs.views.forge.area import Area, Directory, OwnFile, User
from aspenfs.views.forge.arrivals import Arrivals
from aspenfs.views.forge.folders import Folder
from aspenfs.views.forge.local import Host, LocalOpen
from aspenfs.views.forge.nodes import ROOT, Kept, Node, Numbers
from aspenfs.views.forge.people import People
from aspenfs.views.forge.shown import Shown


class ForgeTree(Tree):
    """Names are looked up anew each time, unless a node says otherwise; see `nodes.py`."""

    name = "forge"
    root = ROOT
    entry_timeout_s = 0.0
    attr_timeout_s = 0.05
    writable = True
    keyspaces = (rows.KEYSPACE,)
    shows_store = False  # it waits for other hosts where that matters: before it tells of refs

    def __init__(
        self, forge: Forge, host: Host, people: People, usage: Callable[[], Usage], mount: Mount
    ) -> None:
        self.forge, self.host, self.people, self._usage, self._mount = forge, host, people, usage, mount
        self._listings: dict[int, Sequence[bytes]] = {}  # of directories that are read
        self._areas: dict[bytes, Area] = {}
        self._numbers = Numbers(Folder(forge, self.area))

    def area(self, name: str) -> Area:
        """That of a repository. NotFound."""
        identity = self.forge.find(name).id
        area = self._areas.get(identity)
        if area is None:
            area = self._areas[identity] = Area(
                self.forge, identity, self.host, self.people, self._mount.barrier
            )
        return area

    def timeouts_of(self, ino: int) -> Kept:
        node = self._numbers.node(ino)
        return node.timeouts() if isinstance(node, Shown) else node.kept

    # --- looking ---

    def _attr(self, node: Node) -> Attr:
        return node.attr(self._numbers.number(node))

    def _directory(self, ino: int) -> Directory:
        node = self._numbers.node(ino)
        if isinstance(node, Folder):
            raise errors.NotPermitted("`aspen forge create` makes a repository")
        if isinstance(node, Shown):
            raise errors.ReadOnly("commits do not change: clone the repository, and push")
        if not isinstance(node, Directory):
            raise errors.NotADirectory(ino)
        return node

    async def lookup_by(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        above = self._numbers.node(parent)
        if isinstance(above, Folder):
            user = User(caller.uid, caller.gid) if caller is not None else User(0, 0)
            text = os.fsdecode(name)
            try:
                return self._attr(above.find(text, user))
            except errors.NotFound:
                await self._mount.barrier()  # it may have been made on another host a moment ago
                return self._attr(above.find(text, user))
        if isinstance(above, Shown):
            await above.enter(caller)
            return self._attr(await above.find(name, caller))
        directory = self._directory(parent)
        pid = caller.pid if caller is not None else 0
        return self._attr(await directory.area.find(_below(directory, name), directory.user, pid))

    async def lookup(self, parent: int, name: bytes) -> Attr:
        return await self.lookup_by(parent, name, None)

    async def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None]:
        above = self._numbers.node(ino)
        if not isinstance(above, Shown):
            return await super().lookup_all(ino, names)
        # Numbered after the last await: until then the kernel may forget any of them.
        return [self._attr(node) if node else None for node in await above.find_all(names)]

    async def getattr_by(self, ino: int, caller: Caller | None) -> Attr:
        node = self._numbers.node(ino)
        if isinstance(node, Shown):
            await node.refresh(caller)
        return node.attr(ino)

    async def getattr(self, ino: int) -> Attr:
        return self._numbers.node(ino).attr(ino)

    async def prepare_listing(self, ino: int) -> None:
        node = self._numbers.node(ino)
        if isinstance(node, Folder):
            await self._mount.barrier()
        elif isinstance(node, Shown):
            await node.enter()
            self._listings[ino] = await node.names()

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        node = self._numbers.node(ino)
        if isinstance(node, Folder):
            return node.names(), None
        if isinstance(node, Shown):
            names, start = behind or (self._listings[ino], 0)
            end = start + limit
            return names[start:end], (names, end) if end < len(names) else None
        directory = self._directory(ino)
        return directory.area.names(directory.path), None

    def listing_version(self, ino: int) -> int | None:
        node = self._numbers.node(ino)
        if isinstance(node, Shown):
            return node.listing_version
        return node.area.listing_version(node.path) if isinstance(node, Directory) else None

    def parent_of(self, ino: int) -> int:
        node = self._numbers.node(ino)
        if isinstance(node, Directory):
            if node.path:
                return self._numbers.number(Directory(node.area, node.path.rpartition(b"/")[0], node.user))
            path = node.area.repository.settings.name
        elif isinstance(node, Folder):
            path = node.path
        elif isinstance(node, Shown):
            return ROOT  # nobody asks: the kernel knows the directories above it
        else:
            raise errors.NotADirectory(ino)
        return self._numbers.number(Folder(self.forge, self.area, path.rpartition("/")[0]))

    async def statfs(self) -> Usage:
        return self._usage()

    async def readlink(self, ino: int) -> bytes:
        node = self._numbers.node(ino)
        if not isinstance(node, Shown):
            raise errors.InvalidArgument("not a symbolic link")
        return await node.readlink()

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        node = self._numbers.node(ino)
        if not isinstance(node, Shown) or name not in node.xattrs():
            raise errors.NoAttribute(name)
        return node.xattrs()[name]

    async def listxattr(self, ino: int) -> Sequence[bytes]:
        node = self._numbers.node(ino)
        return list(node.xattrs()) if isinstance(node, Shown) else ()

    # --- files ---

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        node = self._numbers.node(ino)
        if isinstance(node, Shown):
            await node.enter(caller)
        elif flags & os.O_ACCMODE != os.O_RDONLY and not isinstance(node, OwnFile):
            raise errors.NotPermitted("what is stored changes by git alone")
        file = await node.open(flags, caller)
        if flags & os.O_TRUNC and isinstance(node, OwnFile):
            node.local.spool.truncate(0)
        return file

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        if isinstance(above := self._numbers.node(parent), Shown):
            node, opened = await above.create(name, mode, flags, caller)
            return self._attr(node), opened
        directory = self._directory(parent)
        user = User(caller.uid, caller.gid)
        path = _below(directory, name)
        file = await Arrivals(directory.area).create(path, mode, flags, user, caller.pid)
        return self._attr(OwnFile(file)), LocalOpen(file)

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        """Git marks objects as used by setting their times: they are kept by other means."""
        node = self._numbers.node(ino)
        if isinstance(node, Shown):
            await node.setattr(wanted, caller)
        elif isinstance(node, OwnFile):
            if wanted.size is not None:
                node.local.spool.truncate(wanted.size)
            if wanted.mode is not None:
                node.local.mode = wanted.mode & 0o777
        elif wanted.size is not None or wanted.mode is not None:
            raise errors.NotPermitted("what is stored changes by git alone")
        return node.attr(ino)

    # --- names ---

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Attr:
        if isinstance(above := self._numbers.node(parent), Shown):
            return self._attr(await above.mkdir(name, caller))
        directory = self._directory(parent)
        path, user = _below(directory, name), User(caller.uid, caller.gid)
        await Arrivals(directory.area).make_directory(path, mode, user, caller.pid)
        return self._attr(await directory.area.find(path, directory.user, caller.pid))

    async def unlink_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        if isinstance(above := self._numbers.node(parent), Shown) and caller is not None:
            await above.unlink(name, caller)
        else:
            await self.unlink(parent, name)

    async def unlink(self, parent: int, name: bytes) -> None:
        directory = self._directory(parent)
        await Arrivals(directory.area).remove(_below(directory, name), directory.user)

    async def rmdir(self, parent: int, name: bytes) -> None:
        directory = self._directory(parent)
        Arrivals(directory.area).remove_directory(_below(directory, name))

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        if isinstance(above := self._numbers.node(parent), Shown) and caller is not None:
            await above.rename(name, self._numbers.node(new_parent), new_name, flags, caller)
            return
        directory, target = self._directory(parent), self._directory(new_parent)
        if target.area is not directory.area:
            raise errors.CrossTree("a rename cannot cross repositories")
        if flags & ~1:  # RENAME_NOREPLACE is how it is anyway
            raise errors.InvalidArgument("flags of renameat2(2)")
        user = directory.user if caller is None else User(caller.uid, caller.gid)
        await Arrivals(directory.area).rename(_below(directory, name), _below(target, new_name), user)

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        node, directory = self._numbers.node(ino), self._directory(parent)
        if not isinstance(node, OwnFile):
            raise errors.NotPermitted("what is stored has one name")
        path = _below(directory, name)
        await Arrivals(directory.area).link(node.local, path, directory.user)
        try:
            return self._attr(await directory.area.find(path, directory.user))
        except errors.NotFound:
            return node.attr(ino)  # it brought nothing new

    # --- life ---

    def forgotten(self, ino: int) -> None:
        self._numbers.forget(ino)
        self._listings.pop(ino, None)

    def replaced(self) -> None:
        self.forge.forget()


def _below(directory: Directory, name: bytes) -> bytes:
    return directory.path + b"/" + name if directory.path else name
