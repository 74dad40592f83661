"""Directories above repositories: forge/ itself, and forge/team/ for team/demo."""

import os
from collections.abc import Awaitable, Callable, Sequence

from aspenfs import errors
from aspenfs.features.forge.core.names import SUFFIX
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.tree.bare.files import GitDirectory
from aspenfs.features.forge.tree.browse.root import BrowseRoot
from aspenfs.features.forge.tree.mounted_repository import MountedRepository
from aspenfs.features.forge.tree.nodes import LASTING, ForgeNode, directory_attr
from aspenfs.vfs.tree import Attr, Caller


class RepositoryFolder(ForgeNode):
    """A directory that lists repositories. `area` returns a `MountedRepository` by name; `fresh` is a
    barrier.
    """

    def __init__(
        self,
        forge: Forge,
        area: Callable[[str], MountedRepository],
        fresh: Callable[[], Awaitable[None]],
        path: str = "",
    ) -> None:
        self._forge, self._area, self._fresh, self.path = forge, area, fresh, path
        self.key = "folder", path
        self._made_ns = forge.clock.time_ns()
        if not path:
            self.kept = LASTING

    def attr(self, ino: int) -> Attr:
        return directory_attr(ino, 0o555, 0, 0, self._made_ns)

    def refusal(self) -> errors.AspenError:
        return errors.NotPermitted("`aspen forge` makes, renames and deletes repositories")

    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        """Looks up a repository or folder, with the same result for all users.

        After an error for one user, the kernel would drop the name from its cache for all of them.
        """
        try:
            return self._find(os.fsdecode(name))
        except errors.NotFound:
            await self._fresh()  # it may have been made on another host a moment ago
            return self._find(os.fsdecode(name))

    def _find(self, name: str) -> ForgeNode:
        if not name.isascii():
            raise errors.NotFound(name)
        path = f"{self.path}/{name}" if self.path else name
        if name.endswith(SUFFIX):
            return GitDirectory(self._area(path), path.removesuffix(SUFFIX))
        if self._forge.names(path):
            return RepositoryFolder(self._forge, self._area, self._fresh, path)
        return BrowseRoot(self._area(path))

    async def names(self) -> Sequence[bytes]:
        await self._fresh()
        start = len(self.path) + 1 if self.path else 0
        found: set[str] = set()
        for name in self._forge.names(self.path):
            first, _, rest = name[start:].partition("/")
            found.update((first,) if rest else (first, first + SUFFIX))
        return [name.encode() for name in sorted(found)]
