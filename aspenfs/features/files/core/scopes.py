"""Barrier scopes: the part of a directory whose changes `Store.barrier` has to wait for.

A scope is a collection of numbers. An inode number stands for all rows of that inode. A lookup needs less,
and must not wait for each name that another node creates in the same directory. So there are two more kinds:

    the key of a directory entry, as a number     that name
    the negated inode number of a directory       all of it but its names, their counts, mtime and ctime

`cluster/consensus/pending_entries.py` finds the log entries that a scope has to wait for.
"""

from collections.abc import Set
from typing import Final

from aspenfs.features.files.core import layout
from aspenfs.state_machine import commands
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.types import ADD, DELETE_RANGE, GET, MERGE, PATCH, RANGE, Edit, Operation

_FILES_START = b"f/"
_FILES_END = b"f0"
_BY_INODE: Final = frozenset((
    layout.INODE_PREFIX, layout.DIRENT_PREFIX, layout.XATTR_PREFIX, layout.EXTENT_PREFIX,
    layout.ORPHAN_PREFIX, layout.HOLD_PREFIX, layout.LOCK_PREFIX,
))  # fmt: skip
_WITHOUT_KEYS: Final = frozenset((
    commands.LEASE_GRANT, commands.LEASE_KEEPALIVE, commands.COMPACT, commands.SPARE, commands.NOOP,
    commands.CHECKPOINT,
))  # fmt: skip


def of_name(key: bytes) -> tuple[int, int]:
    """Returns the scope of a lookup of this entry, with its directory's delegation id and permissions."""
    return -int.from_bytes(key[3:11], "big"), int.from_bytes(key, "big")


def inodes_changed_by(command: Command) -> Set[int] | None:
    """Returns the inodes whose rows `command` may change, and which parts of them.

    None stands for all: the command may end a delegation, or its keys depend on the state.
    """
    if command.kind not in (commands.TXN, commands.GROUP):
        return frozenset() if command.kind in _WITHOUT_KEYS else None
    inodes = set[int]()
    for operation in commands.operations_of(command):
        code, key = operation[:2]
        if code in (GET, RANGE):
            continue
        is_wide = code == DELETE_RANGE and _spans_inodes(key, operation[2])
        if is_wide or key[:3] == layout.GRANT_PREFIX:
            return None
        if key[:3] in _BY_INODE:
            inodes.update(changed_by(operation))
    return inodes


def _spans_inodes(start: bytes, end: bytes) -> bool:
    """Whether [start, end) has keys of files/ beyond those of the inode that `start` names."""
    # An empty `end` means no upper bound.
    if start >= _FILES_END or b"" != end <= _FILES_START:
        return False
    # The first 11 bytes of such a key are its prefix and its inode number.
    if start[:3] not in _BY_INODE or len(start) < 11:
        return True
    return not b"" != end <= (int.from_bytes(start[:11], "big") + 1).to_bytes(11, "big")


def changed_by(operation: Operation) -> tuple[int, ...]:
    """Returns the scope numbers that an operation on one of an inode's rows affects."""
    code, key = operation[:2]
    ino = int.from_bytes(key[3:11], "big")
    if key.startswith(layout.DIRENT_PREFIX) and code != DELETE_RANGE:
        return ino, int.from_bytes(key, "big")
    if (
        key.startswith(layout.INODE_PREFIX)
        and code == MERGE
        and all(map(_is_of_times_or_counts, operation[2]))
    ):
        return (ino,)
    return ino, -ino


def _is_of_times_or_counts(edit: Edit) -> bool:
    """Whether an edit of an inode's row changes only mtime and ctime, or the count of links or entries."""
    if edit[0] == PATCH:
        return bool(layout.MTIME <= edit[1] <= layout.MODE - len(edit[2]))
    return edit[0] == ADD and edit[1] in (layout.NLINK, layout.ENTRIES)
