"""Passes a tree's calls to `Locks`, which knows a file by the same *lock number* on all hosts.

The lock number of `files/app/db` is its inode. A key can have several after a rename, and each call then goes
to all of them.
"""

from collections.abc import Sequence
from typing import override

from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.types import Compare
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.host_locks import HostLocks
from aspenfs.vfs.locks.table import Lock
from aspenfs.vfs.tree import Tree


class LockingTree(Tree):
    locks: Locks  # a tree without a manager has no lock numbers

    def lock_numbers(self, ino: int) -> Sequence[int]:
        """Returns the numbers under which this node may have locks on a file."""
        return (ino,)

    @override
    async def unlock(self, ino: int, owner: Lock) -> None:
        for number in self.lock_numbers(ino):
            await self.locks.unlock(number, owner)

    @override
    def release_locks(self, ino: int, *, owner: int = 0, handle: int = 0) -> Signal | None:
        first = None
        for lock_number in self.lock_numbers(ino):
            over = (
                self.locks.released(lock_number, handle) if handle else self.locks.closed(lock_number, owner)
            )
            first = over if first is None else first
        return first

    @override
    def may_have_locks(self, ino: int) -> bool:
        return bool(numbers := self.lock_numbers(ino)) and any(map(self.locks.may_have, numbers))

    @override
    def has_lost_locks(self, ino: int) -> bool:
        return any(self.locks.host.lost_by_processes(lock_number) for lock_number in self.lock_numbers(ino))

    @property
    @override
    def host_locks(self) -> HostLocks[int] | None:
        return self.locks.host if hasattr(self, "locks") else None  # some tests give a tree no manager

    @override
    def while_locks_last(self) -> list[Compare]:
        return self.locks.fences.while_all_last()
