"""The scope of a lookup: the part of a directory that `Store.barrier` has to wait for.

A scope is a collection of numbers. The id of an inode stands for all of its rows. A lookup needs less, and
must not wait for each name that another node creates in the same directory. So there are two more kinds:

    the key of a directory entry, as a number     that name
    the negated id of a directory                 all of it but its names, their counts, mtime and ctime

Not here: finding the log entries that a scope has to wait for (`runtime/consensus/pending.py`).
"""

from aspenfs.filesystem.layout import DIRENT_PREFIX, ENTRIES, INODE_PREFIX, MODE, MTIME, NLINK
from aspenfs.kv.types import ADD, DELETE_RANGE, MERGE, PATCH, Edit, Operation


def of_name(key: bytes) -> tuple[int, int]:
    """The scope of the directory entry with this key. It includes the directory's mark and permissions."""
    return -int.from_bytes(key[3:11], "big"), int.from_bytes(key, "big")


def changed_by(operation: Operation) -> tuple[int, ...]:
    """The numbers that an operation on the rows of one inode affects."""
    code, key = operation[:2]
    ino = int.from_bytes(key[3:11], "big")
    if key.startswith(DIRENT_PREFIX) and code != DELETE_RANGE:
        return ino, int.from_bytes(key, "big")
    if key.startswith(INODE_PREFIX) and code == MERGE and all(map(_is_of_times_or_counts, operation[2])):
        return (ino,)
    return ino, -ino


def _is_of_times_or_counts(edit: Edit) -> bool:
    if edit[0] == PATCH:
        return bool(MTIME <= edit[1] <= MODE - len(edit[2]))
    return edit[0] == ADD and edit[1] in (NLINK, ENTRIES)
