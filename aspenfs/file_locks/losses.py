"""Tracks the locks that this node has lost with its session, while their processes still rely on them.

When the node finds that its session has ended, it marks all files on which it had locks. Writes through
descriptors that were open then fail with EIO, until the descriptor is closed or a new lock has been taken
through it. If a lost lock was exclusive, the file is also *forfeited* until the owner has released that lock
or taken a new one: writes and truncations through any descriptor or path on this node fail, unless the node
holds a new exclusive lock on the file. This covers the children of flock(1), and calls that were still
looking up their path at the loss. `vfs/lock_guards.py` has the rule for renames and removals.
"""

from collections.abc import Callable, Iterable
from typing import Any

from aspenfs.file_locks.ports import LockHost
from aspenfs.vfs.lock_table import (
    Lock,
    Table,
)


class LostLocks:
    def __init__(self, volume: LockHost) -> None:
        self.volume = volume
        # This node's exclusive locks: those that it holds, and lost ones that their owners have not released.
        self.held: dict[int, Table] = {}
        self.forfeited: dict[int, Table] = volume.table("files.forfeited locks", decode_table)
        self.of_clients: dict[int, None] = volume.table("files.lost handles")  # that have lost any lock

    def forget(self, handles: Iterable[int]) -> None:
        for handle in handles if self.of_clients else ():
            self.of_clients.pop(handle, None)

    def note_exclusive(self, ino: int, mine: Table) -> None:
        if held := tuple(lock for lock in mine if lock.is_exclusive):
            self.held[ino] = held
        else:
            self.held.pop(ino, None)
        self.update_forfeited(ino, tuple)

    def update_forfeited(self, ino: int, change: Callable[[Table], Table]) -> None:
        if ino in self.forfeited:
            self.set_forfeited(ino, change(self.forfeited[ino]))

    def set_forfeited(self, ino: int, table: Table) -> None:
        """Records the lost locks on a file that their owners have not released yet.

        While a process relies on a lost lock, it or its children may write through any descriptor, as under
        flock(1). So this node refuses all writes to the file, except under a new exclusive lock.
        """
        if table:
            self.forfeited[ino] = table
        else:
            self.forfeited.pop(ino, None)
        if table and ino not in self.held:
            self.volume.forfeited.add(ino)
        else:
            self.volume.forfeited.discard(ino)


def decode_table(locks: Any) -> Table:
    return tuple(map(Lock._make, locks))
