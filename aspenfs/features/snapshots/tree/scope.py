"""The `Scope` by which client mounts reach a part of .snapshots."""

import hashlib

import msgpack

from aspenfs import errors
from aspenfs.features.snapshots.tree.tree import STEM, TOP, SnapshotsTree, Window
from aspenfs.vfs.scopes import Exported, ExportedPath
from aspenfs.vfs.tree import Step


class SnapshotsScope:
    """An inode of .snapshots is described by its place, and by a digest of the export's window: nothing in a
    snapshot moves, so only a change of the window can put an inode outside the export.
    """

    def __init__(self, tree: SnapshotsTree, export: Exported) -> None:
        self.tree = tree
        read_only = tuple(path.path for path in export.paths if not path.is_writable)
        self._window = Window(export.in_snapshots, after=export.snapshots_after, read_only=read_only)
        shown = *export.in_snapshots, *(b"%d" % revision for revision in export.snapshots_after)
        self._digest = hashlib.sha256(b"\0".join(shown)).digest()[:16]

    async def root(self, path: ExportedPath) -> int:
        return self.tree.top(self._window)

    def steps(self, path: ExportedPath) -> list[Step]:
        return []

    def contains(self, path: ExportedPath, ino: int) -> bool:
        return True

    def describe(self, ino: int) -> bytes:
        if (place := self.tree.describe(ino)) is None:
            return b""
        revision, kind, key = place
        key = None if kind == TOP else key[1] if kind == STEM else key  # without the window
        return self._digest + bytes(msgpack.packb((revision, kind, key)))

    def resolve(self, description: bytes) -> int:
        if not description.startswith(self._digest):
            raise errors.Stale("the export's paths have changed")
        revision, kind, key = msgpack.unpackb(description[len(self._digest) :])
        key = self._window.key if kind == TOP else (self._window.key, key) if kind == STEM else key
        return self.tree.number((revision, kind, key))
