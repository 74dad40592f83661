"""What `cluster/locks` shows: who has locked which file, and who waits."""

from collections.abc import Callable, Mapping
from typing import Any

from aspenfs.filesystem.lock_table import END_MAX, Lock
from aspenfs.filesystem.locks import Locks
from aspenfs.runtime.encoding.shown import utc
from aspenfs.vfs.inodes import INO_BITS


def lock_rows(
    locks: Locks, inode_of: Callable[[int], int], names: Mapping[int, str]
) -> list[Mapping[str, Any]]:
    """One row for each lock or request, in the order of files. `inode_of`: the inode number that `ls -i`
    shows for a file of files/. `names`: those of the nodes."""
    return [
        {
            "inode": ino if ino >> INO_BITS else inode_of(ino),  # those of keys are whole already
            "host": names.get(lock.host, f"node {lock.host}"),
            "pid": lock.pid,
            "state": "waits" if lock.ticket else "held",
            "kind": "flock" if lock.is_flock else "fcntl",
            "mode": "exclusive" if lock.is_exclusive else "shared",
            "bytes": _range(lock),
            "since": utc(lock.since),
        }
        for ino, lock in locks.all()
    ]


def _range(lock: Lock) -> str:
    if lock.end == END_MAX:
        return f"{lock.start}-" if lock.start else "all"
    return f"{lock.start}-{lock.end}"
