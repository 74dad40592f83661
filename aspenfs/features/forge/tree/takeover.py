"""Describes the nodes of forge/ for the daemon's successor, and makes them again from those descriptions.

A description is a plain tuple: the fields of `NodeRecord`, and what its kind needs. The successor numbers
an `InheritedNode` with that key, so a lookup gives the old number at once. The real node is made only when it
is used: below forge/NAME/ that may read git objects. It is never made from a repository's name, which may
belong to another repository by then.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, override

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.pijul.tree import browse_root
from aspenfs.features.forge.tree.bare.files import (
    BareDirectory,
    BareNode,
    CommonConfigFile,
    FixedContentFile,
    GitDirectory,
    LfsObjectFile,
    OwnConfigFile,
    QuarantineDirectory,
    StoredObjectFile,
    UpdateHookFile,
)
from aspenfs.features.forge.tree.browse.base import BrowseNode, BrowseSymlink
from aspenfs.features.forge.tree.browse.editable_directory import EditorDraftFile
from aspenfs.features.forge.tree.browse.field_file import OpenFieldFile
from aspenfs.features.forge.tree.browse.issues import ItemListDirectory
from aspenfs.features.forge.tree.folders import RepositoryFolder
from aspenfs.features.forge.tree.mounted_repository import MountedRepository
from aspenfs.features.forge.tree.nodes import ForgeCacheTimeouts, ForgeNode
from aspenfs.features.forge.tree.records import ContentRecord, FixedFileRecord, NodeRecord, StoredFileRecord
from aspenfs.limits import KIB
from aspenfs.vfs.records import decode
from aspenfs.vfs.tree import Attr, Caller, OpenFile
from aspenfs.vfs.values.files import Value, ValueFile

CONTENT_BYTES_MAX: Final = 8 * KIB  # in a description; a larger packed-refs lasts while the refs are the same


def describe(node: ForgeNode) -> tuple[Any, ...]:
    """Returns the description of a node, for `InheritedNode`."""
    match node:
        case BrowseNode():
            if node.route is None or isinstance(node, EditorDraftFile):
                return None, node.view.mounted.id, "lost"
            return node.key, node.view.mounted.id, "route", node.route
        case BareNode():
            details = _describe_bare(node)
            return (node.key, node.mounted.id, *details) if details else (None, node.mounted.id, "lost")
        case InheritedNode():
            return node.description
    assert isinstance(node, RepositoryFolder)
    return node.key, b"", "folder", node.path


def _describe_bare(node: BareNode) -> tuple[Any, ...]:
    match node:
        case StoredObjectFile():
            return "stored", *StoredFileRecord(node.path, node.name, node.checksum, node.cache_timeouts)
        case OwnConfigFile():
            return ("config", node.uid, node.content) if node.is_stored else ()
        case FixedContentFile() if len(node.content) <= CONTENT_BYTES_MAX:
            return "fixed", *FixedFileRecord(node.content, node.cache_timeouts)
        case FixedContentFile():
            return "name", b"packed-refs"
        case GitDirectory():
            return "git", node.name
        case QuarantineDirectory() | LfsObjectFile():
            return "name", node.path
        case BareDirectory():
            return "directory", node.path
        case UpdateHookFile():
            return ("hook",)
    return ()


class InheritedNode(ForgeNode):
    """Stands for a node of the previous daemon until its first use."""

    def __init__(self, description: tuple[Any, ...]) -> None:
        self.description = description
        record = decode(NodeRecord, description)
        self.key = record.key or object()
        self.repository = record.repository
        self._kind = record.kind

    @override
    def attr(self, ino: int) -> Attr:
        raise errors.Stale(f"inode {ino} was not restored after the daemon restarted")

    async def restore(
        self,
        mounted_of: Callable[[bytes], MountedRepository],
        folder: Callable[[str], ForgeNode],
        caller: Caller | None,
    ) -> ForgeNode:
        """Returns the real node. Raises Stale if it exists no more, and Lost if it was only in memory."""
        kind = self._kind
        details = self.description[len(NodeRecord._fields) :]
        if kind == "lost":
            raise errors.Lost("this file was lost when the daemon restarted")
        if kind == "folder":
            return folder(*details)
        with suppress(errors.NotFound):
            mounted = mounted_of(self.repository)
            if node := _from_description(mounted, kind, details):
                node.key = self.key  # which may have a former version or time
                return node
            match kind, details:
                case "route", [route]:
                    node = await _follow(mounted, route, caller)
                case "name", [path]:
                    node = await BareDirectory(mounted, b"").find(path, None)
            if node and node.key == self.key:
                return node
        raise errors.Stale("the file was changed or removed during the daemon's restart: open it again")


def _from_description(mounted: MountedRepository, kind: str, details: tuple[Any, ...]) -> ForgeNode | None:
    """Makes a node of a bare repository without a lookup. Returns None if it needs one, or is gone."""
    match kind:
        case "git":
            return GitDirectory(mounted, *details)
        case "directory":
            return BareDirectory(mounted, *details)
        case "fixed":
            fixed = FixedFileRecord(*details)
            timeouts = ForgeCacheTimeouts(*fixed.cache_timeouts)
            if timeouts == CommonConfigFile.cache_timeouts:
                return CommonConfigFile(mounted, fixed.content)
            return FixedContentFile(mounted, None, fixed.content, timeouts)
        case "config":
            return OwnConfigFile(mounted, *details)
        case "hook":
            return UpdateHookFile(mounted)
        case "stored":
            stored = StoredFileRecord(*details)
            timeouts = ForgeCacheTimeouts(*stored.cache_timeouts)
            for row in (rows.PACK, rows.LOOSE):  # a retired loose object has the row of a pack
                with suppress(errors.NotFound):
                    content = mounted.repository.content(row, stored.name)
                    file = StoredObjectFile(mounted, stored.path, stored.name, content, timeouts)
                    if file.checksum == stored.checksum:
                        return file
    return None


async def _follow(mounted: MountedRepository, route: bytes, caller: Caller | None) -> ForgeNode:
    """Looks up a `ForgeNode.route`. It checks no access: each call on the node does."""
    node: ForgeNode = browse_root(mounted)
    for name in route.split(b"/")[1:]:
        above = node
        node = await above.find(name, caller)
        if isinstance(above, ItemListDirectory) and isinstance(node, BrowseSymlink):
            # The issue or patch has got another title, and its former name is now a link.
            node = await above.find(node.content, caller)
    node.route = route
    return node


class Opener(NamedTuple):
    uid: int = 0
    gid: int = 0
    pid: int = 0
    umask: int = 0


class ReopenedFile(OpenFile):
    """A file that was open for reading under the previous daemon.

    Its first read opens the node again, and gives EIO unless the content is the same.
    """

    def __init__(self, node: Callable[[], Awaitable[ForgeNode]], description: tuple[Any, ...]) -> None:
        self._node = node
        self._description = description
        self._file: OpenFile | None = None

    @override
    def describe(self) -> tuple[Any, ...]:
        return self._description

    async def _open(self) -> None:
        record = decode(ContentRecord, self._description)
        with suppress(errors.Stale, errors.NotFound):
            file = await (await self._node()).open(os.O_RDONLY, Opener(record.uid, record.gid))
            if self._file is None and file.describe() == self._description:  # another read may be faster
                self._file = file
            else:
                await file.release()

    @override
    async def read(self, offset: int, size: int) -> bytes:
        if self._file is None:
            await self._open()
        if self._file is None:
            raise errors.Lost("the open file's content was lost when the daemon restarted: open it again")
        return await self._file.read(offset, size)

    @override
    async def release(self) -> None:
        if self._file is not None:
            await self._file.release()


class ReopenedEdit(ValueFile):
    """A field that was open for writing at a restart. Its first use reopens it, with its user's rights."""

    direct_io = needs_flush = True
    keep_cache = False

    def __init__(self, node: Callable[[Caller], Awaitable[ForgeNode]], description: dict[str, Any]) -> None:
        self._node = node
        self._description = description
        self._opener = Opener(*description["opener"])
        self._file: OpenFieldFile | None = None

    @override
    def describe(self) -> tuple[int]:
        return (self._opener.uid,)

    @override
    def describe_privately(self) -> dict[str, Any] | None:
        return self._file.describe_privately() if self._file else self._description

    async def _opened(self) -> OpenFieldFile:
        if self._file is None:
            node = await self._node(self._opener)
            await node.enter(self._opener)
            if self._file is None:  # another call may be faster; opening a field does not suspend
                if self._description["content"] is None:
                    raise errors.Lost("a write to this file has failed: write it again")
                file = await node.open(os.O_WRONLY, self._opener)
                assert isinstance(file, OpenFieldFile)
                file.resume(self._description)
                self._file = file
        self._file.appends = self.appends
        return self._file

    @property
    def draft_size(self) -> int | None:
        return self._file.draft_size if self._file else self._description["draft_size"]

    @override
    def discard(self) -> None:
        self._description["draft_size"] = None
        if self._file:
            self._file.discard()

    @override
    async def load(self) -> Value:
        return await (await self._opened()).load()

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return await (await self._opened()).read(offset, size)

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        return await (await self._changed()).write(offset, data)

    async def truncate(self, size: int) -> None:
        await (await self._changed()).truncate(size)

    async def _changed(self) -> OpenFieldFile:
        """Opens the field for a change. If that fails, the text has a gap and must never be stored."""
        try:
            return await self._opened()
        except errors.AspenError:
            self._description.update(content=None, draft_size=None)
            raise

    async def commit(self) -> None:
        if self.draft_size is not None:
            await (await self._changed()).commit()

    @override
    async def sync(self, data_only: bool) -> None:
        await (await self._changed()).sync(data_only)

    @override
    async def release(self) -> None:
        with suppress(errors.AspenError):  # nobody is left to get it
            await self.commit()
        if self._file:
            await self._file.release()
