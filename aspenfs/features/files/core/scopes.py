"""Barrier scopes: the part of a directory whose changes `Store.barrier` has to wait for.

A scope is a collection of numbers. An inode number stands for all rows of that inode. A lookup needs less,
and must not wait for each name that another node creates in the same directory. So there are two more kinds:

    the key of a directory entry, as a number     that name
    the negated inode number of a directory       all of it but its names, their counts, mtime and ctime

`cluster/consensus/pending_entries.py` finds the log entries that a scope has to wait for.
"""

from aspenfs.features.files.core.layout import DIRENT_PREFIX, ENTRIES, INODE_PREFIX, MODE, MTIME, NLINK
from aspenfs.kv.types import ADD, DELETE_RANGE, MERGE, PATCH, Edit, Operation


def of_name(key: bytes) -> tuple[int, int]:
    """Returns the scope of a lookup of this directory entry, which includes the directory's delegation id and
    permissions.
    """
    return -int.from_bytes(key[3:11], "big"), int.from_bytes(key, "big")


def changed_by(operation: Operation) -> tuple[int, ...]:
    """Returns the scope numbers that an operation on one of an inode's rows affects."""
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
