"""The directories that inotify watches, on this member or on its clients.

An implicit directory would vanish with its last key, and its watcher would never get the next one. So it
lasts as long as it is watched, and so do those above it. A watcher only reads, so nothing is stored for that.
"""

from collections import Counter

from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.vfs.values.paths import levels


class WatchedDirectories:
    """`below` has, by prefix, the watched directories at or below it. `inodes` has them by number."""

    def __init__(self) -> None:
        self.inodes: dict[int, DirectoryInode] = {}  # the kernel forgets one before its watch is missed
        self._counts = Counter[DirectoryInode]()
        self.below: dict[bytes, set[DirectoryInode]] = {}
        self._prefixes: dict[DirectoryInode, list[bytes]] = {}

    def count(self, inode: DirectoryInode, change: int) -> None:
        """Adds or removes a watch. With a `change` of 0, it follows a rename."""
        for prefix in self._prefixes.pop(inode, ()):
            self.below[prefix].remove(inode)
            if not self.below[prefix]:
                del self.below[prefix]
        self.inodes.pop(inode.ino, None)
        if (count := self._counts.pop(inode, 0) + change) > 0:
            self.inodes[inode.ino] = inode
            self._counts[inode] = count
            self._prefixes[inode] = [level.directory for level in levels(inode.prefix)]
            for prefix in self._prefixes[inode]:
                self.below.setdefault(prefix, set()).add(inode)

    def keep(self, prefix: bytes) -> bool:
        """Whether a directory at or below a prefix is watched, and nobody has removed it."""
        return any(not (inode.removed or inode.has_lost_marker) for inode in self.below.get(prefix, ()))
