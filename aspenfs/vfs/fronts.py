"""The caches of a mount's trees besides its own kernel's: those of the clients that this member serves.

When one client removes `a`, this member's kernel and its other clients must drop that name.
Each user of the trees is a *front*. A change by another node reaches all fronts from the store's events. A
change through one front has the tree as its origin, like those of all the others, so the call that makes it
announces it before it returns (`MountChanges.announce`). docs/dev/design/clients.md has the protocol.
"""

from collections.abc import Callable
from typing import Protocol

from aspenfs.vfs.tree import Invalidation, Tree


class Front(Protocol):
    """A client's cache. Its methods only queue messages, and are called for the inodes that it holds."""

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        """Drops a cached item. `invalidation` has an inode or a name, not both."""

    def invalidate_all(self) -> None: ...

    def inode_changed(self, tree: Tree, ino: int) -> None:
        """Called when an inode stands for something else, as after a rename (`Mount.inode_changed`)."""


class Fronts:
    """Records which fronts hold which inodes, and passes invalidations to them. A tree keeps its state for a
    held inode, as for one that the kernel knows. `are_used` is whether any front has ever held one.

    For inotify, `observers` receive what each front changes, with None for the kernel, and `gaps` are called
    when the state has changed without events.
    """

    def __init__(self) -> None:
        # Maps a tree and its inode to the fronts that hold it, from the first `hold` to the last `release`.
        self.holders: dict[tuple[Tree, int], set[Front]] = {}
        self.are_used = False
        self.observers: list[Callable[[Tree, Invalidation, Front | None], None]] = []
        self.gaps: list[Callable[[], None]] = []

    def changed(self, tree: Tree, change: Invalidation, by: Front | None) -> None:
        for observer in self.observers:
            observer(tree, change, by)

    def report_gap(self, cause: object = None) -> None:
        for callback in self.gaps:
            callback()

    def hold(self, front: Front, tree: Tree, ino: int) -> None:
        self.holders.setdefault((tree, ino), set()).add(front)
        self.are_used = True

    def release(self, front: Front, tree: Tree, ino: int) -> None:
        """Undoes `hold`. Call `MountInodes.drop_if_unused` next."""
        if (holders := self.holders.get((tree, ino))) is not None:
            holders.discard(front)
            if not holders:
                del self.holders[tree, ino]

    def invalidate(self, tree: Tree, invalidation: Invalidation, but: Front | None = None) -> None:
        """Passes an invalidation to the fronts that hold its inode, or the directory of its name."""
        ino, data, parent, name, child, permissions, _ = invalidation
        if ino is not None:
            self._pass(tree, ino, Invalidation(ino, data, permissions=permissions), but)
        if parent is not None:
            self._pass(tree, parent, Invalidation(parent=parent, name=name, child=child), but)

    def _pass(self, tree: Tree, ino: int, invalidation: Invalidation, but: Front | None) -> None:
        for front in tuple(self.holders.get((tree, ino), ())):
            if front is not but:
                front.invalidate(tree, invalidation)

    def invalidate_all(self) -> None:
        for front in set[Front]().union(*self.holders.values()):
            front.invalidate_all()

    def inode_changed(self, tree: Tree, ino: int) -> None:
        for front in list(self.holders.get((tree, ino), ())):
            front.inode_changed(tree, ino)
