"""Directories above repositories: forge/ itself, and forge/team/ for team/demo."""

import os
from collections.abc import Awaitable, Callable, Sequence

from aspenfs import errors
from aspenfs.forge.forge import Forge
from aspenfs.forge.names import SUFFIX
from aspenfs.vfs.tree import Attr, Caller
from aspenfs.views.forge.area import Area
from aspenfs.views.forge.bare import GitDirectory
from aspenfs.views.forge.browse import Top
from aspenfs.views.forge.nodes import LASTING, Node, directory_attr


class Folder(Node):
    """`area` gives that of a repository; `fresh` as in `Area`."""

    def __init__(
        self, forge: Forge, area: Callable[[str], Area], fresh: Callable[[], Awaitable[None]], path: str = ""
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

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        """The same for all users: after an error the kernel would drop the name for all of them."""
        try:
            return self._find(os.fsdecode(name))
        except errors.NotFound:
            await self._fresh()  # it may have been made on another host a moment ago
            return self._find(os.fsdecode(name))

    def _find(self, name: str) -> Node:
        if not name.isascii():
            raise errors.NotFound(name)
        path = f"{self.path}/{name}" if self.path else name
        if name.endswith(SUFFIX):
            return GitDirectory(self._area(path), path.removesuffix(SUFFIX))
        if self._forge.names(path):
            return Folder(self._forge, self._area, self._fresh, path)
        return Top(self._area(path))

    async def names(self) -> Sequence[bytes]:
        await self._fresh()
        start = len(self.path) + 1 if self.path else 0
        found: set[str] = set()
        for name in self._forge.names(self.path):
            first, _, rest = name[start:].partition("/")
            found.update((first,) if rest else (first, first + SUFFIX))
        return [name.encode() for name in sorted(found)]
