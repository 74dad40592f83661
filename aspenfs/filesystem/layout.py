"""How files/ lies in the store: keys and values, byte by byte (docs/design/key-layout.md).

    f/i <id>            inode     struct INODE, whose last 6 bytes are the mark, then a symbolic link's target
    f/d <parent> name   dirent    child id u64, type u8 (mode >> 12)
    f/x <id> name       xattr     value
    f/e <id> <offset>   extent    kind u8; inline: the bytes; blob: length u32, offset in it u32, digest
    f/o <id>            orphan    inode without a name that may still be open: nothing, or 1 when it goes
    f/h <id> <host>     hold      the host uses this orphan; hangs on the lease of its session
    f/s <host>          session   the host has files/ mounted; the revision up to which it holds what it
                                  holds of orphans by rows, i64
    f/l <id> <host>     locks     what the host has locked of this file, and waits for (`lock_rows.py`)
    f/k <host>          kept      the host keeps its locks elsewhere (`lock_rows.py`)
    f/g <number>        grant     the node that holds the inodes with this mark (`grants.py`)
    f/w <host>          writer    how much of the node's accepted work is committed (`kv/writers.py`)
    f/b digest          blob      number of extents that name it, i64
    f/n                 counter   the last inode id handed out to a host, i64
    f/u                 usage     number of inodes, i64
    f/q, f/v, f/p <id>  quota     a directory's limits, its usage, a pending walk (`quota_rows.py`)
    f/c, f/t <id> ...   trash     the retention, and the removed names of an inode (`trash_rows.py`)

<x> is u64 big-endian, so that byte order is numeric order; numbers inside values are little-endian.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from aspenfs.kv.commands import Command, operations_of
from aspenfs.kv.types import ADD, MERGE, PUT, Edit, Operation

ROOT: Final = 1
FIRST_ID: Final = 16  # ids below are reserved

INODE_PREFIX: Final = b"f/i"
DIRENT_PREFIX: Final = b"f/d"
XATTR_PREFIX: Final = b"f/x"
EXTENT_PREFIX: Final = b"f/e"
ORPHAN_PREFIX: Final = b"f/o"
HOLD_PREFIX: Final = b"f/h"
SESSION_PREFIX: Final = b"f/s"
LOCK_PREFIX: Final = b"f/l"
KEPT_LOCKS_PREFIX: Final = b"f/k"
GRANT_PREFIX: Final = b"f/g"
BLOB_PREFIX: Final = b"f/b"
COUNTER_KEY: Final = b"f/n"
USAGE_KEY: Final = b"f/u"
QUOTA_PREFIX: Final = b"f/q"
QUOTA_USAGE_PREFIX: Final = b"f/v"
PENDING_PREFIX: Final = b"f/p"
RETENTION_KEY: Final = b"f/c"
TRASH_PREFIX: Final = b"f/t"

FORMAT: Final = 1
INODE: Final = struct.Struct("<7q4IQBB6x")
DIRENT: Final = struct.Struct("<QB")
BLOB_EXTENT: Final = struct.Struct("<BII32s")
EXTENT_INLINE: Final = 0
EXTENT_BLOB: Final = 1

# Offsets of the fields that merges edit.
NLINK, SIZE, ALLOCATED, ENTRIES, ATIME, MTIME, CTIME = range(0, 56, 8)
MODE, UID, GID, RDEV = range(56, 72, 4)
PARENT = 72
FORMAT_AT, FLAGS, MARK = 80, 81, 82
TARGET = INODE.size
HAS_XATTRS: Final = 1
MAY_STRADDLE: Final = 2  # the file had several names when it was tagged: some may lie outside its quota
IN_TRASH: Final = 4  # the file has no name, and items of the trash keep it
DIRECTORY: Final = 0o4  # the type bits of a mode, shifted right by 12

ORPHAN_LIVE, ORPHAN_GOING = b"", b"\1"  # may be held yet, or not any more

U32 = struct.Struct("<I").pack
I64 = struct.Struct("<q").pack
TIMES2 = struct.Struct("<qq").pack  # mtime and ctime lie side by side


class Inode(NamedTuple):
    """The fields of an inode. `allocated` and `size` in bytes, times in ns. A directory has `entries` and no
    size, all others have a size and no entries: the field that it does not use is its `birth_time`."""

    nlink: int
    size: int
    allocated: int  # of a directory: its `quota`
    entries: int
    atime: int
    mtime: int
    ctime: int
    mode: int
    uid: int
    gid: int
    rdev: int
    parent: int  # of a directory; of all others: their `quota`
    format: int
    flags: int

    @property
    def birth_time(self) -> int:
        """When it was made, in ns; 0 if release 0.1.0 made it, which does not note that."""
        return self.size if self.mode >> 12 == DIRECTORY else self.entries

    @property
    def quota(self) -> int:
        """The directory whose quota it counts for, or 0."""
        return self.allocated if self.mode >> 12 == DIRECTORY else self.parent


class Extent(NamedTuple):
    """`length` bytes of a file from `offset`: `data`, or `length` bytes from `start` of a blob."""

    offset: int
    length: int
    data: bytes | None
    start: int
    digest: bytes


def inode_key(ino: int) -> bytes:
    return INODE_PREFIX + ino.to_bytes(8, "big")


def dirent_key(parent: int, name: bytes) -> bytes:
    return DIRENT_PREFIX + parent.to_bytes(8, "big") + name


def xattr_key(ino: int, name: bytes) -> bytes:
    return XATTR_PREFIX + ino.to_bytes(8, "big") + name


def extent_key(ino: int, offset: int) -> bytes:
    return EXTENT_PREFIX + ino.to_bytes(8, "big") + offset.to_bytes(8, "big")


def orphan_key(ino: int) -> bytes:
    return ORPHAN_PREFIX + ino.to_bytes(8, "big")


def hold_prefix(ino: int) -> bytes:
    return HOLD_PREFIX + ino.to_bytes(8, "big")


def hold_key(ino: int, host: int) -> bytes:
    return HOLD_PREFIX + ino.to_bytes(8, "big") + host.to_bytes(8, "big")


def session_key(host: int) -> bytes:
    return SESSION_PREFIX + host.to_bytes(8, "big")


def lock_prefix(ino: int) -> bytes:
    return LOCK_PREFIX + ino.to_bytes(8, "big")


def lock_key(ino: int, host: int) -> bytes:
    return LOCK_PREFIX + ino.to_bytes(8, "big") + host.to_bytes(8, "big")


def kept_locks_key(host: int) -> bytes:
    return KEPT_LOCKS_PREFIX + host.to_bytes(8, "big")


def grant_key(number: int) -> bytes:
    return GRANT_PREFIX + number.to_bytes(8, "big")


def mark_of(value: bytes) -> int:
    """The mark in the row of an inode (`marks.py`)."""
    return int.from_bytes(value[MARK:TARGET], "little")


def is_same_but_for_upkeep(one: bytes, other: bytes) -> bool:
    """Whether two rows of an inode differ at most in their access time and their mark."""
    return one[MTIME:MARK] == other[MTIME:MARK] and one[:ATIME] == other[:ATIME]


def unpack_inode(value: bytes) -> Inode:
    return Inode._make(INODE.unpack_from(value))


def unpack_extent(key: bytes, value: bytes) -> Extent:
    offset = int.from_bytes(key[11:19], "big")
    if value[0] == EXTENT_INLINE:
        return Extent(offset, len(value) - 1, value[1:], 0, b"")
    _, length, start, digest = BLOB_EXTENT.unpack(value)
    return Extent(offset, length, None, start, digest)


def pack_extent(extent: Extent) -> bytes:
    if extent.data is not None:
        return b"\0" + extent.data
    return BLOB_EXTENT.pack(EXTENT_BLOB, extent.length, extent.start, extent.digest)


def part(extent: Extent, start: int, stop: int) -> Extent:
    """The piece [start, stop) (file offsets) of an extent."""
    skip = start - extent.offset
    if extent.data is not None:
        data = extent.data[skip : skip + stop - start]
        return Extent(start, len(data), data, 0, b"")
    return Extent(start, stop - start, None, extent.start + skip, extent.digest)


def named_digests(command: Command) -> Iterator[bytes]:
    """The blobs that a logged transaction names: they must be there when it is replayed."""
    return named_by(operations_of(command))


def named_by(operations: Sequence[Operation]) -> Iterator[bytes]:
    """The blobs that these operations name, perhaps more than once: by an extent that they put, or, for rows
    of any keyspace, by a count that they raise."""
    for operation in operations:
        code, key = operation[:2]
        if code == PUT and key.startswith(EXTENT_PREFIX):
            value = operation[2]
            if value[0] == EXTENT_BLOB:
                yield BLOB_EXTENT.unpack(value)[3]
        elif code == MERGE and key.startswith(BLOB_PREFIX) and _raises(operation[2]):
            yield key[len(BLOB_PREFIX) :]


def _raises(edits: Sequence[Edit]) -> bool:
    return any(edit[0] == ADD and edit[2] > 0 for edit in edits)
