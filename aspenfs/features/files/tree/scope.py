"""The `Scope` by which client mounts reach a part of files/."""

import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.tree.tree import FilesTree, is_atime_only
from aspenfs.state_machine.types import Event
from aspenfs.vfs import acl
from aspenfs.vfs.scopes import ExportedPath
from aspenfs.vfs.tree import Invalidation, Step

_DEPTH_MAX: Final = 4096  # of directories below an exported one; each call walks them


class FilesScope:
    """An inode of files/ is described by its number. Only a directory records its parent, so a file that is
    moved out of an export stays within reach of the clients that have its ticket, like an open file.
    """

    def __init__(self, tree: FilesTree) -> None:
        self.tree = tree
        self._store = tree.store
        self._last_walk: tuple[object, dict[ExportedPath, bool]] = None, {}

    async def root(self, path: ExportedPath) -> int:
        await self.tree.before_path(self.steps(path), ())
        ino = self._root(path)
        if ino is None:
            raise errors.NotFound(f"{path} is not a directory")
        return ino

    def _root(self, path: ExportedPath) -> int | None:
        steps = self.steps(path)
        if len(steps) < len(path.names):
            return None
        return steps[-1][2] if steps else layout.ROOT

    def steps(self, path: ExportedPath) -> list[Step]:
        """Returns (parent, name, inode) for each name of a path, up to the first that is no directory."""
        steps = list[Step]()
        parent = layout.ROOT
        for name in path.names:
            row = self._store.get(layout.dirent_key(parent, name))
            ino, kind = (0, 0) if row is None else layout.DIRENT.unpack(row.value)
            if kind != layout.DIRECTORY:
                break
            steps.append((parent, name, ino))
            parent = ino
        return steps

    def contains(self, path: ExportedPath, ino: int) -> bool:
        """Whether an inode is within the exported path. Anything but a linked directory counts as within."""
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
                ino = inode.parent
                inode = self.tree.volume.inode(ino)
            except errors.NotFound:
                return False
        raise errors.NameTooLong(
            f"directories are nested too deeply for a client: the limit is {_DEPTH_MAX} levels"
        )

    def contains_at(self, change: Invalidation, path: ExportedPath, ino: int) -> bool:
        """Like `contains`, for the directory of a change. It caches the answer for the other clients."""
        if self._last_walk[0] is not change:
            self._last_walk = change, {}
        answers = self._last_walk[1]
        if path not in answers:
            answers[path] = False
            with suppress(errors.AspenError):
                answers[path] = self.contains(path, ino)
        return answers[path]

    def is_removed(self, ino: int) -> bool:
        return self._store.get(layout.orphan_key(ino)) is not None

    def maker_of(self, ino: int) -> bytes:
        """Returns the record of the client's user who has made an inode, or nothing."""
        return self.xattr_of(ino, layout.MAKER)

    def xattr_of(self, ino: int, name: bytes) -> bytes:
        """Returns an extended attribute, or nothing."""
        row = self._store.get(layout.xattr_key(ino, name))
        return b"" if row is None else row.value

    @property
    def enforces_acls(self) -> bool:
        """Whether the cluster's mounts enforce ACLs. If not, they would take an ACL's mask for the group's
        bits.
        """
        return self._store.get(acl.ENFORCED_KEY) is not None

    async def is_all_committed(self) -> bool:
        """Whether no other node has `nowsync` and a delegation, and so changes that are not in the log."""
        delegations = self.tree.volume.delegations
        await delegations.ask(())  # it begins to follow their grants
        return not delegations.has_nowsync_peers()

    def access_times(self, events: Iterable[Event]) -> Iterator[tuple[int, tuple[int, int]]]:
        """Yields the inodes of which only the access time has changed, each with its atime and ctime."""
        for event in events:
            if event.record and event.key.startswith(layout.INODE_PREFIX) and is_atime_only(event):
                inode = layout.unpack_inode(event.record.value)
                yield int.from_bytes(event.key[3:], "big"), (inode.atime, inode.ctime)

    def describe(self, ino: int) -> bytes:
        return ino.to_bytes(6, "big")

    def resolve(self, description: bytes) -> int:
        return int.from_bytes(description, "big")
