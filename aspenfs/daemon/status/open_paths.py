"""Names the open files of a mount in its status, by the paths through which they were opened."""

from typing import Final

from aspenfs.daemon.status.requests import InodePaths
from aspenfs.lru import Lru
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.handles import Handle

_REMEMBERED_MAX: Final = 4096


class OpenPaths:
    def __init__(self, filesystem: FileSystem) -> None:
        self._filesystem = filesystem
        # Maps a handle to its path as first found, before other hosts' renames of its directories.
        self._paths: Lru[Handle, bytes] = Lru(_REMEMBERED_MAX)

    def of(self, handle: Handle) -> bytes:
        """Returns the path below the mountpoint, which has #INODE where a name is unknown."""
        return self._paths.get(handle) or self._paths.keep(handle, self._find(handle))

    def remember(self, handle: Handle, path: bytes) -> None:
        """Takes the path that the previous daemon has found, which had more names."""
        self._paths.keep(handle, path)

    def _find(self, handle: Handle) -> bytes:
        secret_names = self._filesystem.lookups.secret_names.items() if handle.tree.has_values else ()
        return InodePaths(self._filesystem.inodes, secret_names).of(*handle.name or (handle.inode, b""))
