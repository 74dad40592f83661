"""Extends the tree `cluster/` by its one writable directory, `hooks/` (`features/files/tree/tree.py`).

The directory can be entered but is not listed. Release 0.1.0 lists only files that everybody may read, and
`cat cluster/*` or `grep -r` must not begin to fail when somebody declares a hook.
"""

from collections.abc import Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.hooks.tree.files import DIRECTORY, HookFiles
from aspenfs.features.status.tree.tree import ROOT, ClusterTree
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr

NAME: Final = b"hooks"


class HookedClusterTree(ClusterTree):
    def __init__(self, files: HookFiles, *of_cluster: Any) -> None:
        super().__init__(*of_cluster)
        self._files = files

    def _writable(self, *inos: int) -> HookFiles:
        if min(inos) < DIRECTORY:
            raise errors.ReadOnly("read-only tree")
        return self._files

    def timeouts_of(self, ino: int) -> tuple[float, float] | None:
        return (0.0, 0.0) if ino > DIRECTORY else None

    def parent_of(self, ino: int) -> int:
        return ROOT

    async def lookup(self, parent: int, name: bytes) -> Attr:
        if (parent, name) == (ROOT, NAME):
            return self._files.getattr(DIRECTORY)
        return await (self._files.lookup(name) if parent == DIRECTORY else super().lookup(parent, name))

    async def getattr(self, ino: int) -> Attr:
        return self._files.getattr(ino) if ino >= DIRECTORY else await super().getattr(ino)

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        if ino >= DIRECTORY:
            return self._files.open(ino, flags, caller)
        return await super().open(ino, flags, caller)

    async def prepare_listing(self, ino: int) -> None:
        if ino == DIRECTORY:
            await self._files.refresh()

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        if ino == DIRECTORY:
            return self._files.names(), None
        return super().list_names(ino, behind, limit)

    def listing_version(self, ino: int) -> int | None:
        return None

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        return self._writable(parent).create(name, flags, caller)

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        return self._writable(ino).setattr(ino, wanted, caller)

    async def unlink_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        await self._writable(parent).unlink(name, caller)

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        await self._writable(parent, new_parent).rename(name, new_name, flags, caller)

    def forgotten(self, ino: int) -> None:
        self._files.forgotten(ino)
