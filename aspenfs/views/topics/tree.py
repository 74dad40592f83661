"""TopicsTree: the directory topics/, which holds the node's `Topics`."""

import stat
from collections.abc import Sequence
from typing import Any

from aspenfs import errors
from aspenfs.events.topics.service import Topics
from aspenfs.vfs.tree import Attr, Tree
from aspenfs.views import Resources


class TopicsTree(Tree):
    name = "topics"

    def __init__(self, topics: Topics, resources: Resources) -> None:
        self.topics, self._owner = topics, (resources.uid, resources.gid)

    async def lookup(self, parent: int, name: bytes) -> Attr:
        raise errors.NotFound(name)

    async def getattr(self, ino: int) -> Attr:
        return Attr(ino, stat.S_IFDIR | 0o555, 2, *self._owner, 0, 0, 0, 0, 0, 0)

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        return [], None
