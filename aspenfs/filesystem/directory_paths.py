"""Between directories and their paths, for the commands on quotas and on the trash.

A path begins with `files`. The store maps names to inodes only, so a directory's name takes a pass over the
entries of its parent.
"""

from typing import Final

from aspenfs import errors
from aspenfs.filesystem import layout, trash_rows
from aspenfs.filesystem.namespace import Namespace

TOP: Final = b"files"
_PATH_BYTES_MAX: Final = 4096  # PATH_MAX; without a bound, memory grows with the square of the depth
_CUT: Final = b"/..."
_ENTRIES_A_STEP: Final = 500


def shown(path: bytes) -> str:
    return path.decode("utf-8", "backslashreplace")


def is_within(path: bytes, top: bytes) -> bool:
    """Whether `path` is `top` or lies below it. Every path is within the empty one."""
    return not top or path == top or path.startswith(top + b"/")


def joined(path: bytes, name: bytes) -> bytes:
    """Returns the path of a subdirectory, with `...` for the rest of a very long one."""
    if len(path) < _PATH_BYTES_MAX:
        return path + b"/" + name
    return path if path.endswith(_CUT) else path + _CUT


def find_directory(names: Namespace, path: bytes) -> int:
    """Follows no symbolic link. NotFound, NotADirectory."""
    top, *parts = path.split(b"/")
    if top != TOP:
        raise errors.NotFound(f"{shown(path)} is not in files/")
    ino = layout.ROOT
    for part in parts:
        try:
            ino, kind = names.find(ino, part)
        except errors.NotFound:
            raise errors.NotFound(f"{shown(path)} does not exist") from None
        if kind != layout.DIRECTORY:
            raise errors.NotADirectory(f"{shown(path)} is not a directory")
    return ino


class DirectoryPaths:
    """The paths of existing directories and of those in the trash. It caches them: use it for one command."""

    def __init__(self, names: Namespace) -> None:
        self._names, self._store = names, names.store
        self._paths = {layout.ROOT: TOP}
        self._subdirectories: dict[int, dict[int, bytes]] = {}

    async def path(self, directory: int) -> bytes:
        """`#` and a number stand for a directory that neither exists nor is in the trash. `...` stands
        for the rest of a very long path."""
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
            path = self._paths[below] = joined(path, name)
        return path

    async def _place(self, directory: int) -> tuple[bytes, int] | None:
        """Its name and its parent."""
        directory, item = trash_rows.successor(self._store, directory)
        row = self._store.get(layout.inode_key(directory))
        if row is None:
            return None if item is None else (item.name, item.parent)
        parent = layout.unpack_inode(row.value).parent
        if directory not in self._subdirectories.get(parent, ()):
            found, after = self._subdirectories.setdefault(parent, {}), None
            while entries := self._names.entries(parent, after, _ENTRIES_A_STEP):
                found.update((entry.ino, entry.name) for entry in entries if entry.kind == layout.DIRECTORY)
                after = entries[-1].name
                await self._names.volume.yield_to_loop()
        return self._subdirectories[parent].get(directory, b"#%d" % directory), parent
