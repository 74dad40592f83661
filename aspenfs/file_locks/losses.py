"""Tracks the locks that this node has lost with its session, while their processes still rely on them.

When the node finds that its session has ended, it marks all files on which it had locks. Writes through
descriptors that were open then fail with EIO, until the descriptor is closed or a new lock has been taken
through it. If a lost lock was exclusive, the file is also *forfeited* until the owner has released that lock
or taken a new one: writes and truncations through any descriptor or path on this node fail, unless the node
holds a new exclusive lock on the file. This covers the children of flock(1), and calls that were still
looking up their path at the loss. `vfs/locks/guards.py` has the rule for renames and removals.

Until its owner releases it, a lost lock still excludes the other processes of this node, since they may share
memory and further files with the owner. A client applies that rule to its own processes.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from aspenfs import errors
from aspenfs.file_locks.parking import tag_of
from aspenfs.file_locks.ports import LockHost
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.table import Lock, Table, blocking_locks, check_lost_locks


class LostLocks:
    def __init__(self, volume: LockHost) -> None:
        self.volume = volume
        self.held: dict[int, Table] = {}  # this node's exclusive locks
        # The lost locks that their owners have not released. Of clients it has only the exclusive ones.
        self.forfeited: dict[int, Table] = volume.table("files.forfeited locks", decode_table)
        self.of_clients: dict[int, None] = volume.table("files.lost handles")  # that have lost any lock
        self._changed: Signal | None = None

    def blocking_locks(self, ino: int, wanted: Lock) -> list[Lock]:
        lost = () if tag_of(wanted) else self.forfeited.get(ino, ())
        return [lock for lock in blocking_locks(lost, wanted) if not tag_of(lock)]

    async def admits(self, ino: int, wanted: Lock, *, waits: bool) -> bool:
        """Whether the lost locks allow a request. If they block one that `waits`, it returns False after
        their next change. Raises LockLost or WouldBlock.
        """
        if ino not in self.forfeited or tag_of(wanted):
            return True
        lost = tuple(lock for lock in self.forfeited[ino] if not tag_of(lock))
        try:
            check_lost_locks(lost, wanted, partial(self.update_forfeited, ino))
            return True
        except errors.WouldBlock:
            if not waits or self.volume.tasks is None:
                raise
        if self._changed is None:
            self._changed = self.volume.tasks.event()
        await self._changed.wait()
        return False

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

        While a process relies on a lost exclusive lock, it or its children may write through any descriptor,
        as under flock(1). So this node refuses all writes to the file, except under a new exclusive lock.
        """
        if self._changed is not None and table != self.forfeited.get(ino, ()):
            self._changed.set()
            self._changed = None
        if table:
            self.forfeited[ino] = table
        else:
            self.forfeited.pop(ino, None)
        if any(lock.is_exclusive for lock in table) and ino not in self.held:
            self.volume.forfeited.add(ino)
        else:
            self.volume.forfeited.discard(ino)
        if all(map(tag_of, table)):
            self.volume.with_lost_locks.discard(ino)
        else:
            self.volume.with_lost_locks.add(ino)


def decode_table(locks: Any) -> Table:
    return tuple(map(Lock._make, locks))
