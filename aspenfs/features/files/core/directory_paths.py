"""Translates between directory inodes and their paths, for the quota and trash commands.

A path begins with `files`. The store maps only names to inodes, so finding a directory's name takes a scan of
its parent's entries.
"""

from typing import Final

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.namespace import Namespace
from aspenfs.features.files.core.trash import rows as trash_rows

TOP: Final = b"files"
_PATH_BYTES_MAX: Final = 4096  # PATH_MAX; without a bound, memory grows with the square of the depth
_CUT: Final = b"/..."
_ENTRIES_A_STEP: Final = 500


def path_text(path: bytes) -> str:
    return path.decode("utf-8", "backslashreplace")


def is_within(path: bytes, top: bytes) -> bool:
    """Whether `path` is `top` or lies below it. Every path is within the empty one."""
    return not top or path == top or path.startswith(top + b"/")


def subdirectory_path(path: bytes, name: bytes) -> bytes:
    """Returns the path of a subdirectory, with `...` for the rest of a very long one."""
    if len(path) < _PATH_BYTES_MAX:
        return path + b"/" + name
    return path if path.endswith(_CUT) else path + _CUT


def find_directory(names: Namespace, path: bytes) -> int:
    """Returns the inode number of the directory at `path`, following no symbolic links. Raises NotFound or
    NotADirectory.
    """
    top, *parts = path.split(b"/")
    if top != TOP:
        raise errors.NotFound(f"{path_text(path)} is not in files/")
    ino = layout.ROOT
    for part in parts:
        try:
            ino, kind = names.find(ino, part)
        except errors.NotFound:
            raise errors.NotFound(f"{path_text(path)} does not exist") from None
        if kind != layout.DIRECTORY:
            raise errors.NotADirectory(f"{path_text(path)} is not a directory")
    return ino


class DirectoryPaths:
    """Finds the paths of directories, including those in the trash. It caches them, so use an instance for
    one command only.
    """

    def __init__(self, names: Namespace) -> None:
        self._names = names
        self._store = names.store
        self._paths = {layout.ROOT: TOP}
        self._subdirectories: dict[int, dict[int, bytes]] = {}

    async def path(self, directory: int) -> bytes:
        """Returns a directory's path. `#` and a number stand for a directory that neither exists nor is in
        the trash; `...` replaces the rest of a very long path.
        """
        way: dict[int, bytes] = {}
        while directory not in self._paths:
            # Renames during this call can lead back to a directory on the way.
            place = None if directory in way else await self._place(directory)
            if place is None:
                self._paths[directory] = b"#%d" % directory
            else:
                way[directory], directory = place
            await self._names.volume.yield_to_loop()
        path = self._paths[directory]
        for below, name in reversed(way.items()):
            path = self._paths[below] = subdirectory_path(path, name)
        return path

    async def _place(self, directory: int) -> tuple[bytes, int] | None:
        """Returns a directory's name and parent, or None if it neither exists nor is in the trash."""
        directory, item = trash_rows.successor(self._store, directory)
        row = self._store.get(layout.inode_key(directory))
        if row is None:
            return None if item is None else (item.name, item.parent)
        parent = layout.unpack_inode(row.value).parent
        if directory not in self._subdirectories.get(parent, ()):
            names = self._subdirectories.setdefault(parent, {})
            after = None
            while entries := self._names.entries(parent, after, _ENTRIES_A_STEP):
                names.update((entry.ino, entry.name) for entry in entries if entry.kind == layout.DIRECTORY)
                after = entries[-1].name
                await self._names.volume.yield_to_loop()
        return self._subdirectories[parent].get(directory, b"#%d" % directory), parent
