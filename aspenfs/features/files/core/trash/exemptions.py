"""The directories whose contents skip the trash, such as caches.

An exemption names a path and not an inode. So it outlasts `rm -r cache; mkdir cache`, and a directory that is
moved away is protected again. All paths are in one row, which each removal reads.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from aspenfs.features.files.core import layout
from aspenfs.state_machine.types import Operation, RowLookup, delete, put

PATHS_MAX: Final = 100  # each can cost every removal a lookup


def exempt_paths(rows: RowLookup) -> list[bytes]:
    """Returns the paths in order. Each begins with `files/`."""
    row = rows.get(layout.EXEMPT_KEY)
    return [] if row is None else row.value.split(b"\0")


def written(paths: Iterable[bytes]) -> Operation:
    """Returns the operation that makes `paths` the exempt ones."""
    value = b"\0".join(sorted(paths))
    return put(layout.EXEMPT_KEY, value) if value else delete(layout.EXEMPT_KEY)


def is_exempt(rows: RowLookup, directory: int) -> bool:
    """Whether a directory is at or below an exempt path."""
    paths = exempt_paths(rows)
    if not paths:
        return False
    way = way_to(rows, directory)
    return any(_begins_with(rows, way, path.split(b"/")[1:]) for path in paths)


def way_to(rows: RowLookup, directory: int) -> list[int]:
    """Returns the directories from the root down to this one, or none if it is not below the root."""
    upwards = {directory: None}  # an ordered set, so that a damaged row cannot lead in a circle
    while directory != layout.ROOT:
        row = rows.get(layout.inode_key(directory))
        if row is None:
            return []
        directory = layout.unpack_inode(row.value).parent
        if directory in upwards:
            return []
        upwards[directory] = None
    return list(reversed(upwards))


def _begins_with(rows: RowLookup, way: Sequence[int], names: Sequence[bytes]) -> bool:
    """Whether the path `names` leads from the root through the first directories of `way`."""
    if len(way) <= len(names):
        return False
    for depth in reversed(range(len(names))):  # the last name is the likeliest to differ
        entry = rows.get(layout.dirent_key(way[depth], names[depth]))
        if entry is None or entry.value != layout.DIRENT.pack(way[depth + 1], layout.DIRECTORY):
            return False
    return True
