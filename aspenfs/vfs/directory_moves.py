"""Keeps a local rename of a directory from detaching the mounts inside it.

The kernel revalidates an expired name without the parent's lock, so its LOOKUP can arrive after a RENAME of
that name. ENOENT would make it drop the entry that it has just moved, and every mount below. Such a walk
began before the rename returned, so the directory is the right answer.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.processes import is_revalidating

Name = tuple[int, bytes]  # a directory, and a name in it


class DirectoryMoves:
    """The names from which this kernel is moving a directory, or has just moved one."""

    def __init__(self, inodes: MountInodes) -> None:
        self._running: dict[Name, Signal] = {}
        self._left: dict[Name, int] = inodes.table("paths.left")
        self._old: set[Name] = set()

    @contextmanager
    def moving(self, name: Name, inode: int, done: Signal) -> Iterator[None]:
        """Encloses the rename of the directory `inode` away from a name. `done` is a new event."""
        self._running[name] = done
        try:
            yield
            self._left[name] = inode
            self._old.discard(name)
        finally:
            self._running.pop(name, None)
            done.set()

    def given(self, name: Name) -> None:
        """Records that the kernel has a new entry for a name."""
        if name in self._left:
            del self._left[name]

    def left(self, name: Name) -> int | None:
        """Returns the directory that has just left a name."""
        return self._left.get(name)

    async def revalidated(self, name: Name, thread: int, left_before: int | None) -> int | None:
        """Returns the moved directory if a thread's LOOKUP of an absent name revalidates its entry.
        `left_before` is what `left` returned when the LOOKUP began.
        """
        if (done := self._running.get(name)) is not None:  # the parent's lock excludes any other LOOKUP
            await done.wait()
            return self._left.get(name)
        inode = self._left.get(name)
        return inode if inode and (inode != left_before or is_revalidating(thread)) else None

    def tick(self) -> None:
        """Drops the names that were left before the previous call."""
        for name in self._old:
            self.given(name)
        self._old = set(self._left)
