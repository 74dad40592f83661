"""Finds the paths that belong to changed rows of files/.

The store maps only names to inodes. A directory's name is found among its parent's entries, but a file's name
takes a scan of all entries. So use this only for rare reports, such as that of lost changes.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.volume import Volume
from aspenfs.state_machine.types import Event, prefix_end

_ROWS_A_STEP: Final = 500
_DEPTH_MAX: Final = 100  # directories of a path; a deeper one begins with an inode number


def file_of(event: Event) -> int | None:
    """Returns the inode whose row or name an event changes, or None for any other row."""
    if event.key.startswith(layout.INODE_PREFIX):
        return _inode(event.key)
    entry = event.previous or event.record
    return _child(entry.value) if entry and event.key.startswith(layout.DIRENT_PREFIX) else None


async def paths_of(volume: Volume, events: Sequence[Event], limit: int) -> list[bytes]:
    """Returns up to `limit` paths below files/ for these events: changed names, then other inodes.

    The rows need not exist any more. `#` and a number stand for an inode without a name.
    """
    entries = [event for event in events if event.key.startswith(layout.DIRENT_PREFIX)]
    # Maps an inode to the key of a directory entry that names it, or has named it.
    names = {_child(row.value): key for key, *rows in entries for row in rows if row is not None}
    implied = names.keys() | {_inode(event.key) for event in entries}
    changed = (_inode(event.key) for event in events if event.key.startswith(layout.INODE_PREFIX))
    others = [ino for ino in changed if ino not in implied][: max(0, limit - len(entries))]
    await _search(volume, layout.DIRENT_PREFIX, set(others) - {layout.ROOT}, names)
    paths = [await _path(volume, _inode(key), [key[11:]], names) for key, _, _ in entries[:limit]]
    return paths + [await _path(volume, ino, [], names) for ino in others]


async def _path(volume: Volume, ino: int, below: list[bytes], names: dict[int, bytes]) -> bytes:
    """Returns the path of an inode, with the components `below` appended."""
    while ino != layout.ROOT:
        if ino not in names and (row := volume.store.get(layout.inode_key(ino))):
            await _search(volume, layout.dirent_key(layout.unpack_inode(row.value).parent, b""), {ino}, names)
        if ino not in names or len(below) > _DEPTH_MAX:
            return b"/".join([b"#%d" % ino, *below])
        below = [names[ino][11:], *below]
        ino = _inode(names[ino])
    return b"/".join(below)


async def _search(volume: Volume, prefix: bytes, wanted: set[int], names: dict[int, bytes]) -> None:
    """Adds to `names` the key of one entry for each of the `wanted` inodes, from the keys with `prefix`."""
    start = prefix
    while wanted and (rows := volume.store.range(start, prefix_end(prefix), limit=_ROWS_A_STEP)):
        for key, row in rows:
            if (child := _child(row.value)) in wanted:
                wanted.remove(child)
                names[child] = key
        start = rows[-1][0] + b"\0"
        await volume.yield_to_loop()


def _inode(key: bytes) -> int:
    """Returns the inode number in a key. In a directory entry's, it is the parent, before the name."""
    return int.from_bytes(key[3:11], "big")


def _child(entry: bytes) -> int:
    return int(layout.DIRENT.unpack(entry)[0])
