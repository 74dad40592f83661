"""The stored rows of the trash: its retention, and one *item* per removed name (docs/dev/design/files.md).

Listing and expiry are in `manager.py`, restoring in `restore.py`.
"""

import struct
from typing import Final, NamedTuple

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.layout import IN_TRASH, TRASH_PREFIX, Inode
from aspenfs.features.files.core.trash.exemptions import is_exempt
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, Record, RowLookup, merge, patch, put

# The prefix, the inode, the time of the removal and the parent.
_KEY: Final = struct.Struct(">3sQqQ")  # then the name
# The expiry, the flags, and then `restored_as` of a directory or the remover of a file.
_VALUE: Final = struct.Struct("<qBQ")  # then, of a directory, its row and its remover
_REMOVER: Final = struct.Struct("<Q")
# The remover's uid comes last, from feature level 11 on: older releases would take it for a directory.
_UID: Final = struct.Struct("<I")
_REPLACED: Final = 1
_OLDER_EXPIRED: Final = 2  # only with _REPLACED: releases up to 0.7.0 read any flags as that one


class Remover(NamedTuple):
    """The process that removed a name. All `rm` processes started by one `find` or `xargs` share one `id`."""

    id: int  # 0: not known
    is_command: bool  # `rm`, `find` or the like, whose whole run is one removal
    is_writer: bool  # it had created the inode, or opened it for writing
    uid: int | None = None  # None: not recorded

    @property
    def packed(self) -> int:
        return self.id << 8 | self.is_command << 1 | self.is_writer

    @classmethod
    def unpack(cls, packed: int, uid: int | None = None) -> Remover:
        return cls(packed >> 8, bool(packed & 2), bool(packed & 1), uid)


UNKNOWN_REMOVER: Final = Remover(0, False, False)


class TrashItem(NamedTuple):
    """A removed name in the trash. A file's inode stays in the store; a directory's is copied into
    the item.
    """

    ino: int
    removed_ns: int
    parent: int
    name: bytes
    expires_ns: int
    is_replaced: bool  # by a rename
    restored_as: int  # the new number of a restored directory, else 0
    directory_row: bytes
    remover: Remover
    older_expired: bool = False  # earlier versions of its name have expired before their time

    @property
    def key(self) -> bytes:
        return _KEY.pack(TRASH_PREFIX, self.ino, self.removed_ns, self.parent) + self.name

    @property
    def id(self) -> str:
        """The id by which a user chooses among several items of one path."""
        return f"{self.removed_ns:x}"

    def written(self) -> Operation:
        """Returns the operation that stores this item."""
        flags = self.is_replaced * _REPLACED | self.older_expired * _OLDER_EXPIRED
        uid = b"" if self.remover.uid is None else _UID.pack(self.remover.uid)
        # The remover lies in bytes that release 0.2.0 ignores, so its nodes read the item.
        if not self.directory_row:
            return put(self.key, _VALUE.pack(self.expires_ns, flags, self.remover.packed) + uid)
        value = _VALUE.pack(self.expires_ns, flags, self.restored_as)
        return put(self.key, value + self.directory_row + _REMOVER.pack(self.remover.packed) + uid)


def unpack(key: bytes, row: Record) -> TrashItem:
    head = *_KEY.unpack_from(key)[1:], key[_KEY.size :]
    expires_ns, flags, number = _VALUE.unpack_from(row.value)
    is_replaced = bool(flags & _REPLACED)
    older_expired = bool(flags & _OLDER_EXPIRED)
    end = _VALUE.size + layout.INODE.size
    if len(row.value) >= end:
        directory_row = row.value[_VALUE.size : end]
        restored_as = number
        process = int.from_bytes(row.value[end : end + _REMOVER.size], "little")
        rest = row.value[end + _REMOVER.size :]
    else:
        directory_row = b""
        restored_as = 0
        process = number
        rest = row.value[_VALUE.size :]
    remover = Remover.unpack(process, _UID.unpack_from(rest)[0] if rest else None)
    return TrashItem._make(
        (*head, expires_ns, is_replaced, restored_as, directory_row, remover, older_expired)
    )


def span(ino: int) -> tuple[bytes, bytes]:
    """Returns the key range that holds an inode's trash items."""
    return TRASH_PREFIX + pack_u64(ino), TRASH_PREFIX + pack_u64(ino + 1)


def retention_ns(rows: RowLookup) -> int:
    """Returns how long removed names are kept; 0 while the trash is off."""
    row = rows.get(layout.RETENTION_KEY)
    return 0 if row is None else int.from_bytes(row.value[:8], "little")


def retention_for(store: Store, parent: int, ino: int) -> int:
    """Returns how long a name of this inode is kept if it is removed from `parent` now; 0 if it is not."""
    kept_ns = retention_ns(store)
    if not kept_ns or not is_exempt(store, parent):
        return kept_ns
    # Package caches have hard links to files elsewhere. The last one must not take a file from the trash.
    has_other_item = bool(store.range(*span(ino), limit=1, keys_only=True))
    return kept_ns if has_other_item else 0


def expires_early(rows: RowLookup) -> bool:
    """Whether replaced versions may go before their time (`tree/trash_space.py`)."""
    return rows.get(layout.EXPIRE_EARLY_KEY) is not None


def set_flags(ino: int, flags: int) -> Operation:
    return merge(layout.inode_key(ino), patch(layout.FLAGS, bytes([flags])))


def inode_of(rows: RowLookup, item: TrashItem) -> Inode | None:
    """Returns the inode that an item would restore. Returns None if it is already restored, or if its file
    lost its last name while the trash was off.
    """
    if item.directory_row:
        return None if item.restored_as else layout.unpack_inode(item.directory_row)
    row = rows.get(layout.inode_key(item.ino))
    inode = None if row is None else layout.unpack_inode(row.value)
    return inode if inode and (inode.nlink or inode.flags & IN_TRASH) else None


def successor(store: Store, directory: int) -> tuple[int, TrashItem | None]:
    """Returns a directory's current inode number, and its item if it is in the trash.

    A directory gets a new number each time it is restored.
    """
    while item_rows := store.range(*span(directory), limit=1):
        item = unpack(*item_rows[0])
        if not item.restored_as:
            return directory, item
        directory = item.restored_as
    return directory, None
