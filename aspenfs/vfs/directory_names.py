"""Invalidates the former name of a directory that another host has moved without this kernel being told.

That happens at a takeover, at a state transfer, and when a client connects again. The kernel has one entry
for a directory, and moves it when a lookup finds it under another parent. It only tries the locks for that,
so during any rename between directories the lookup fails with ESTALE (`__d_unalias` in fs/dcache.c). Once
the former name is invalidated, there is nothing to move, unless a process uses the directory.
"""

from contextlib import AbstractContextManager, nullcontext

from aspenfs.vfs.directory_moves import DirectoryMoves, Name
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.tasks import Tasks


class DirectoryNames:
    """The name under which the kernel has each directory, for as long as it knows the inode."""

    def __init__(self, inodes: MountInodes) -> None:
        self._inodes = inodes
        self._names: dict[int, Name] = inodes.table("paths.directories")
        self._directories = {name: inode for inode, name in self._names.items()}
        self._pruned_size = 0
        self.moves = DirectoryMoves(inodes)

    def given(self, name: Name, inode: int | None, *, is_directory: bool) -> None:
        """Records an entry that is sent to the kernel."""
        self.moves.given(name)
        if (former := self._directories.get(name)) == inode:
            return
        if former is not None:  # an invalidation would now hit the new entry, and detach the mounts in it
            self._drop(former)
        if inode is not None and is_directory and name[1] not in (b".", b".."):
            self.invalidate_former(name, inode)
            self._drop(inode)
            self._names[inode], self._directories[name] = name, inode

    def renaming(self, name: Name, tasks: Tasks) -> AbstractContextManager[None]:
        """Encloses a rename of a name by this kernel."""
        if name not in self._directories:
            return nullcontext()
        return self.moves.moving(name, self._directories[name], tasks.event())

    def renamed(self, entries: dict[Name, Name]) -> None:
        """Records that the kernel itself moves its entries from the keys to the values."""
        moved = {target: self._directories.get(source) for source, target in entries.items()}
        for inode in filter(None, moved.values()):
            self._drop(inode)
        for target, found in moved.items():
            self.given(target, found, is_directory=True)

    def invalidate_former(self, name: Name, inode: int) -> bool:
        """Queues the invalidation of the inode's name under another parent. Returns whether it had one."""
        former = self._names.get(inode, name)
        if former[0] == name[0] or name[1] in (b".", b"..") or not self._inodes.knows(inode):
            return False
        self._drop(inode)
        self._inodes.coherence.kernel.invalidate_entry(*former)
        return True

    def prune(self) -> None:
        """Drops the forgotten directories, or all on a single node, which records no names. Call it often."""
        is_alone = self._inodes.coherence.alone
        if is_alone or len(self._names) > 2 * min(self._pruned_size, len(self._inodes.known)):
            for inode in [one for one in self._names if is_alone or not self._inodes.knows(one)]:
                self._drop(inode)
            self._pruned_size = len(self._names)

    def _drop(self, inode: int) -> None:
        if inode in self._names:
            del self._directories[self._names[inode]], self._names[inode]
