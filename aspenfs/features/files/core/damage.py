"""Describes the damaged rows of a state, reads the rest around them, and builds rows to replace them.

Detecting the damage and deciding on a repair happen elsewhere.
"""

import stat
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from aspenfs.errors import Corrupt
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.check import DIRECTORY
from aspenfs.state_machine import keys
from aspenfs.state_machine.history import snapshots, spared
from aspenfs.state_machine.keys import KEYS, pack_u64
from aspenfs.state_machine.state import Scannable
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record, prefix_end

_DEPTH_MAX: Final = 4096
_NO_CHUNK: Final = bytes(32)
_LOST_BYTES_MAX: Final = 1 << 31  # in one extent, whose length has 32 bits
_RECREATABLE_KINDS: Final = frozenset(
    kind >> 12 for kind in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO, stat.S_IFSOCK)
)
_TREES: Final = {
    b"f/": "files/",
    b"g/": "forge/",
    KEYS: "kv/",
    b"q/": "topics/",
    b"s/": "secrets/",
    snapshots.KEYSPACE: ".snapshots/",
}
_OF_INODES: Final = {
    layout.INODE_PREFIX: "owner, mode, size and times",
    layout.XATTR_PREFIX: "an extended attribute",
    layout.EXTENT_PREFIX: "bytes",
    layout.ORPHAN_PREFIX: "a note that it has no name",
    layout.HOLD_PREFIX: "a note of who has it open",
}


class RowDescription(NamedTuple):
    """Describes a row for a user."""

    where: str  # a path below the mountpoint, or empty
    what: str  # the affected part of that path, or of the store

    def __str__(self) -> str:
        return f"{self.where} ({self.what})" if self.where else self.what


class UndamagedRows:
    """A view of a state that skips damaged rows instead of raising Corrupt."""

    def __init__(self, state: Scannable) -> None:
        self._state = state

    def get(self, key: bytes) -> Record | None:
        try:
            return self._state.get(key)
        except Corrupt as error:
            if not error.key:
                raise
            return None

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        while True:
            try:
                yield from self._state.scan(start, end)
                return
            except Corrupt as error:
                if not error.key:
                    raise
                start = error.key + b"\0"
                if end and start >= end:
                    return


def describe_rows(state: Scannable, damaged: Collection[bytes]) -> dict[bytes, RowDescription]:
    """Describes each damaged key by the readable rest of `state`. It scans all entries of files/."""
    rows = UndamagedRows(state)
    inodes = {_inode(key) for key in damaged if key[:3] in _OF_INODES or key[:3] == layout.DIRENT_PREFIX}
    paths = _paths(rows, inodes) if inodes else {}
    return {key: _place(key, paths) for key in damaged}


def key_range(low: bytes, high: bytes | None) -> str:
    """Describes the key range [low, high) for a user. `high` is None for an unbounded range."""
    if not low and high is None:
        return f"anywhere; this concerns {', '.join(_TREES.values())}"
    first = _bound(low) if low else "the first row"
    last = _bound(high) if high else "the last row"
    span = f"from {first} to {last}"
    trees = []
    for prefix, name in _TREES.items():
        overlaps = low < prefix_end(prefix) and (not high or prefix < high)
        if overlaps:
            trees.append(name)
    return f"{span}; this concerns {', '.join(trees)}" if trees else span


def _bound(key: bytes) -> str:
    if key[:3] == layout.DIRENT_PREFIX:
        return f"the name {_text(key[11:])!r} in inode {_inode(key)} of files/"
    if key[:3] in _OF_INODES:
        return f"{_OF_INODES[key[:3]]} of inode {_inode(key)} of files/"
    if key.startswith(KEYS):
        return f"kv/{_text(key[2:80])}"
    return f"a row of {_TREES.get(key[:2], 'the store itself')}"


def _inode(key: bytes) -> int:
    return int.from_bytes(key[3:11], "big")


def _place(key: bytes, paths: dict[int, str]) -> RowDescription:
    kind = key[:3]
    if kind == layout.DIRENT_PREFIX:
        return RowDescription(f"{paths[_inode(key)]}/{_text(key[11:])}", "the name")
    if kind in _OF_INODES:
        what = _OF_INODES[kind]
        if kind == layout.EXTENT_PREFIX:
            what = f"bytes from {int.from_bytes(key[11:19], 'big')} on"
        elif kind == layout.XATTR_PREFIX:
            what = f"the attribute {_text(key[11:])}"
        return RowDescription(paths[_inode(key)], what)
    if key.startswith(KEYS):
        return RowDescription(f"kv/{_text(key[2:])}", "the key")
    if key.startswith(snapshots.KEPT):
        return RowDescription(
            "", f"a row that only snapshots have, {_bound(snapshots.split_kept_key(key)[0])}"
        )
    if key.startswith(keys.VERSION_OF):
        return RowDescription("", f"an old version of the key {_text(key[2:-10])}")
    if key.startswith(keys.SPARED):
        return RowDescription("", f"an old version of the key {_text(spared.key_of(key))}")
    return RowDescription("", f"a row of the store's own, {key[:40].hex()}")


def _paths(rows: UndamagedRows, inodes: set[int]) -> dict[int, str]:
    """Returns a path for each of these inodes; for a file with several hard links, any one of them."""
    names: dict[int, tuple[int, bytes]] = {}  # parent, name
    for key, record in rows.scan(layout.DIRENT_PREFIX, prefix_end(layout.DIRENT_PREFIX)):
        child = int.from_bytes(record.value[:8], "little")
        if child in inodes:
            names[child] = _inode(key), key[11:]
    return {inode: _path(rows, inode, names) for inode in inodes}


def _path(rows: UndamagedRows, inode: int, names: dict[int, tuple[int, bytes]]) -> str:
    parts: list[str] = []
    while inode != layout.ROOT and len(parts) < _DEPTH_MAX:
        at = names.get(inode) or _directory(rows, inode)
        if at is None:
            parts.append(f"<inode {inode}>")
            break
        inode, name = at
        parts.append(_text(name))
    return "/".join(["files", *reversed(parts)])


def _directory(rows: UndamagedRows, inode: int) -> tuple[int, bytes] | None:
    """Returns the parent and the name of a directory, or None if they cannot be read."""
    record = rows.get(layout.inode_key(inode))
    if record is None:
        return None
    parent = layout.unpack_inode(record.value).parent
    prefix = layout.DIRENT_PREFIX + pack_u64(parent)
    for key, entry in rows.scan(prefix, prefix_end(prefix)):
        if int.from_bytes(entry.value[:8], "little") == inode:
            return parent, key[11:]
    return None


def _text(name: bytes) -> str:
    return name.decode("utf-8", "backslashreplace")


# --- going on without them ---


def replacement_rows(state: Scannable, lost: Collection[bytes], revision: int) -> list[tuple[bytes, Record]]:
    """Returns rows to write in place of lost ones.

    With them intact data stays reachable, and lost data does not read as zeros. A file that lost its inode
    gets a new one, owned by root with mode 0600. Lost ranges become extents of a chunk that does not exist,
    so reading them gives EIO. `FilesystemCheck` repairs the counts afterwards.
    """
    new_rows = _replacement_inodes(state, lost)
    lost_offsets: dict[int, list[int]] = {}  # by inode, those of the lost extents whose keys are known
    for key in sorted(lost):
        if key.startswith(layout.EXTENT_PREFIX) and state.get(key) is None:
            lost_offsets.setdefault(_inode(key), []).append(int.from_bytes(key[11:19], "big"))
    stored = state.scan(layout.INODE_PREFIX, prefix_end(layout.INODE_PREFIX))
    stored_inodes = ((key, record.value) for key, record in stored)
    for key, value in chain(list(new_rows.items()), stored_inodes):
        if len(value) < layout.INODE.size:
            continue
        ino = _inode(key)
        inode = layout.unpack_inode(value)
        if stat.S_ISREG(inode.mode):
            for start, end in _losses(state, ino, inode, lost_offsets.get(ino, ())):
                new_rows.update(_lost_bytes(ino, start, end))
    return [
        (key, Record(value, revision, revision, 1, 0, 0, NO_ATTRIBUTES)) for key, value in new_rows.items()
    ]


def _replacement_inodes(state: Scannable, lost: Collection[bytes]) -> dict[bytes, bytes]:
    """Returns a new row, by key, for each missing inode that still has a name, and for a missing root."""
    new_rows: dict[bytes, bytes] = {}
    has_names = False
    for key, entry in state.scan(layout.DIRENT_PREFIX, prefix_end(layout.DIRENT_PREFIX)):
        has_names = True
        child, kind = layout.DIRENT.unpack(entry.value)
        if kind in _RECREATABLE_KINDS and state.get(layout.inode_key(child)) is None:
            new_rows[layout.inode_key(child)] = _new_inode(state, child, kind, _inode(key))
    root = layout.inode_key(layout.ROOT)
    if (has_names or root in lost) and state.get(root) is None:
        new_rows[root] = _new_inode(state, layout.ROOT, DIRECTORY, layout.ROOT)
    return new_rows


def _losses(state: Scannable, ino: int, inode: layout.Inode, starts: Sequence[int]) -> list[tuple[int, int]]:
    """Returns the lost byte ranges of a file: from each offset in `starts` to the next extent.

    If the inode counts more bytes than that explains, it returns all holes, since any may be a lost extent.
    """
    prefix = layout.EXTENT_PREFIX + pack_u64(ino)
    holes = []
    end = 0
    missing = inode.allocated
    for key, record in state.scan(prefix, prefix_end(prefix)):
        extent = layout.unpack_extent(key, record.value)
        if end < extent.offset:
            holes.append((end, extent.offset))
        end = max(end, extent.offset + extent.length)
        missing = missing - extent.length
    holes.append((end, inode.size))
    known_losses = []
    for start, stop in holes:
        if inside := [offset for offset in starts if start <= offset < stop]:
            known_losses.append((min(inside), stop))
    explained = sum(stop - start for start, stop in known_losses)
    return known_losses if explained >= missing else holes


def _lost_bytes(ino: int, start: int, end: int) -> Iterator[tuple[bytes, bytes]]:
    for offset in range(start, end, _LOST_BYTES_MAX):
        gone = layout.Extent(offset, min(end - offset, _LOST_BYTES_MAX), None, 0, _NO_CHUNK)
        yield layout.extent_key(ino, offset), layout.pack_extent(gone)


def _new_inode(state: Scannable, inode: int, kind: int, parent: int) -> bytes:
    size = 0
    is_directory = kind == DIRECTORY
    prefix = layout.EXTENT_PREFIX + pack_u64(inode)
    for key, record in state.scan(prefix, prefix_end(prefix)):
        extent = layout.unpack_extent(key, record.value)
        size = extent.offset + extent.length
    mode = kind << 12 | (0o700 if is_directory else 0o600)
    return layout.INODE.pack(
        1, size, 0, 0, 0, 0, 0, mode, 0, 0, 0, parent if is_directory else 0, layout.FORMAT, 0
    )
