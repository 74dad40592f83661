"""Mounts for tests: trees exist before their file system, and a test decides what their kernel does."""

from collections.abc import Callable

from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Tree


class TestMount(Mount):
    """Answers by its fields. Once a `FileSystem` shows the tree (`show`), that one answers instead."""

    __test__ = False  # no test, for pytest

    owners_shown = True

    def __init__(self) -> None:
        self._sends_flush: bool | None = None
        self.known: set[int] = set()
        self.invalidated: list[int] = []  # files whose data was
        self._real: Mount | None = None

    def show(self, tree: Tree) -> Callable[[Mount], Tree]:
        """For `FileSystem`: the tree, which has this mount since it was made."""

        def make(mount: Mount) -> Tree:
            self._real = mount
            return tree

        return make

    @property
    def sends_flush(self) -> bool:
        if self._sends_flush is not None:
            return self._sends_flush
        return self._real is not None and self._real.sends_flush

    @sends_flush.setter
    def sends_flush(self, sends: bool) -> None:
        self._sends_flush = sends

    def knows(self, ino: int) -> bool:
        return ino in self.known or (self._real is not None and self._real.knows(ino))

    def invalidate_data(self, ino: int) -> None:
        self.invalidated.append(ino)
        if self._real is not None:
            self._real.invalidate_data(ino)

    async def write_back(self, ino: int, start: int, end: int) -> None:
        if self._real is not None:
            await self._real.write_back(ino, start, end)

    async def barrier(self) -> None:
        if self._real is not None:
            await self._real.barrier()

    async def wait_invalidated(self, ino: int) -> None:
        if self._real is not None:
            await self._real.wait_invalidated(ino)


def shown(tree: Tree) -> Callable[[Mount], Tree]:
    """For `FileSystem`: a tree that does not need its mount."""
    return lambda mount: tree
