"""The `Scope` by which client mounts reach a part of secrets/."""

from contextlib import suppress

from aspenfs import errors
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.features.secrets.tree.views import UserPath
from aspenfs.vfs.scopes import Exported, ExportedPath
from aspenfs.vfs.tree import Attr, Caller, Step


class SecretsScope:
    """An inode of secrets/ is described by its path. `tree` belongs to one session, and has its token."""

    def __init__(self, tree: SecretsTree, export: Exported, caller: Caller) -> None:
        self.tree = tree
        self._export = export
        self._caller = caller

    async def root(self, path: ExportedPath) -> int:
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
            attr = await self.tree.show_directory(parent, name, self._caller)
        return attr.ino

    def steps(self, path: ExportedPath) -> list[Step]:
        return []

    def contains(self, path: ExportedPath, ino: int) -> bool:
        return (self.describe(ino) + b"/").startswith(b"/".join(path.names) + b"/")

    def describe(self, ino: int) -> bytes:
        place = self.tree.describe(ino)
        return b"" if place is None else place.path.encode()

    def resolve(self, description: bytes) -> int:
        with suppress(UnicodeDecodeError):
            return self.tree.inodes.number(UserPath(description.decode(), self._export.uid, self._export.gid))
        raise errors.Stale("invalid secret path")
