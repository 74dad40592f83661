"""Puts the journals of an SQLite database under that database's locks.

SQLite locks only the database while it writes `NAME-journal` or `NAME-wal`. A process that has lost the lock
would overwrite another host's journal, or leave one that rolls that host's commits back. So while a process
relies on a lost lock of NAME, its host can neither write nor open these files.
"""

from typing import Final

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes

SUFFIXES: Final = (b"-journal", b"-wal", b"-shm")


async def locked_database(inodes: MountInodes, directory: int, name: bytes) -> int:
    """Precedes the open of a name with one of the `SUFFIXES`. Returns the tree's number of its database, for
    `Tree.guard_journal`, or 0 unless this host has locked one. Raises LockLost.
    """
    (tree, parent), stem = inodes.locate(directory), name.rpartition(b"-")[0]
    if (tree.has_values and not tree.has_keys) or not (tree.checks_paths and stem.strip(b".")):
        return 0
    try:
        ino = (await tree.lookup(parent, stem)).ino
    except (errors.NotFound, errors.Stale, errors.AccessDenied):
        return 0
    if tree.has_lost_locks(ino):
        raise errors.LockLost(f"the locks on {stem!r} were lost: close all connections to that database")
    return ino if tree.may_have_locks(ino) else 0
