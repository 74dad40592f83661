"""Reads files/ at a moment of the history, where a file is a *version*.

It differs from a snapshot's file in two ways. Fewer users may open it (`version_rights.py`), and its contents
may be forgotten at any time, after which it gives ENODATA.
"""

from typing import Final, override

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.namespace import check_name_length
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.stored.reader import FileNode, OldFile, OldFiles
from aspenfs.features.files.stored.version_rights import Name, VersionRights
from aspenfs.host.local_user import MountView
from aspenfs.state_machine.history.as_of import AsOf
from aspenfs.state_machine.history.snapshots import FORGOTTEN, KEPT_AT, kept_key, list_key, unpack_list
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end
from aspenfs.stored.nodes import Node
from aspenfs.vfs.tree import Caller, OpenFile

_LISTS_MAX: Final = 16  # that `has_changed` examines: 1,000 rows, in some 10 ms


def has_changed(store: Store, revision: int) -> bool:
    """Whether files/ has changed since the moment at `revision`, apart from access times and delegations.

    Each change replaces a row that the moment has, if only that of a directory, and so keeps it. If there are
    too many kept rows to look at, this returns True.
    """
    lists = store.range(list_key(revision + 1), prefix_end(KEPT_AT), limit=_LISTS_MAX)
    for key, row in lists:
        death, entries = unpack_list(key, row)
        for entry in entries:
            if not entry.key.startswith(layout.INODE_PREFIX[:2]):
                continue  # a named snapshot has kept it
            kept = store.get(kept_key(entry.key, death))
            live = store.get(entry.key)
            is_inode = entry.key.startswith(layout.INODE_PREFIX)
            if not (
                is_inode and kept and live and layout.is_same_but_for_maintenance(kept.value, live.value)
            ):
                return True
    return len(lists) == _LISTS_MAX


class Versions(OldFiles):
    """The `Part` for files/ of a moment. `view` is how this member's own mount shows owners and modes."""

    def __init__(self, rows: AsOf, live: Volume, view: MountView) -> None:
        super().__init__(rows, live)
        self.rights = VersionRights(rows, view)

    @override
    async def root(self) -> Node:
        return await self.node(layout.ROOT)

    @override
    async def node(self, key: int) -> Node:
        return _VersionNode(self, key, None)


class _VersionNode(FileNode):
    """`name` is the one by which it was looked up. A node that comes from a takeover or a ticket has none."""

    files: Versions

    def __init__(self, files: Versions, ino: int, name: Name | None) -> None:
        super().__init__(files, ino)
        self._name = name
        self._whole_at: int | None = None  # the revision of the last forgetting that it has survived

    @override
    async def find(self, name: bytes, caller: Caller | None) -> Node:
        if not (ino := self.files.child(self.ino, name)):
            check_name_length(name)
            raise errors.NotFound(name)
        return _VersionNode(self.files, ino, Name(self.ino, name))

    @override
    async def open(self, caller: Caller | None) -> OpenFile:
        if caller is not None:
            self.files.rights.check(caller, self.ino, self._name)
        await self.check_remembered()
        return _VersionFile(self)

    async def check_remembered(self) -> None:
        """Raises NoAttribute, which is ENODATA, if some of the contents were forgotten."""
        while self._whole_at != (revision := self._last_forgetting()):
            if await self.files.missing_bytes(self.ino, self.inode) > 0:
                raise errors.NoAttribute("the contents of this version have been purged")
            self._whole_at = revision

    def _last_forgetting(self) -> int:
        row = self.files.rows.live.get(FORGOTTEN)
        return 0 if row is None else row.mod_revision


class _VersionFile(OldFile):
    """A forgotten extent would read as a hole, so each call ends with a check that none is missing."""

    def __init__(self, node: _VersionNode) -> None:
        super().__init__(node.files, node.ino, node.inode.size)
        self._check = node.check_remembered

    @override
    async def read(self, offset: int, size: int) -> bytes:
        try:
            return await super().read(offset, size)
        finally:
            await self._check()

    @override
    async def seek(self, offset: int, whence: int) -> int:
        try:
            return await super().seek(offset, whence)
        finally:
            await self._check()

    @override
    async def copy(
        self, offset: int, target: OpenFile, target_offset: int, length: int, unprivileged: bool
    ) -> int:
        await self._check()  # so that the target stays as it is, unless the forgetting falls into the copy
        try:
            return await super().copy(offset, target, target_offset, length, unprivileged)
        finally:
            await self._check()
