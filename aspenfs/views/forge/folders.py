"""Directories above repositories: forge/ itself, and forge/team/ for team/demo."""

from collections.abc import Callable

from aspenfs import errors
from aspenfs.forge.forge import Forge
from aspenfs.forge.names import SUFFIX
from aspenfs.vfs.tree import Attr
from aspenfs.views.forge.area import Area, Directory, User
from aspenfs.views.forge.browse import Top
from aspenfs.views.forge.nodes import LASTING, Node, directory_attr


class Folder(Node):
    """`area` gives that of a repository."""

    def __init__(self, forge: Forge, area: Callable[[str], Area], path: str = "") -> None:
        self._forge, self._area, self.path = forge, area, path
        self.key = "folder", path
        self._made_ns = forge.clock.time_ns()
        if not path:
            self.kept = LASTING

    def attr(self, ino: int) -> Attr:
        return directory_attr(ino, 0o555, 0, 0, self._made_ns)

    def find(self, name: str, user: User) -> Node:
        """NotFound, AccessDenied."""
        path = f"{self.path}/{name}" if self.path else name
        if not name.endswith(SUFFIX) and self._forge.names(path):
            return Folder(self._forge, self._area, path)
        area = self._area(path)
        if not name.endswith(SUFFIX):
            return Top(area)  # it checks its readers itself
        if not area.repository.settings.may_read(area.who(user)):
            raise errors.AccessDenied(f"{path}: not a reader")
        return Directory(area, b"", user)

    def names(self) -> list[bytes]:
        start = len(self.path) + 1 if self.path else 0
        found: set[str] = set()
        for name in self._forge.names(self.path):
            first, _, rest = name[start:].partition("/")
            found.update((first,) if rest else (first, first + SUFFIX))
        return [name.encode() for name in sorted(found)]
