"""File locks for the trees that implement none, such as forge/. They work on a node without other members."""

from collections.abc import Mapping
from typing import Final, override

from aspenfs import errors
from aspenfs.file_locks.locking_tree import LockingTree
from aspenfs.file_locks.manager import Locks
from aspenfs.vfs.locks.table import Lock

_LONE: Final = 1 << 62  # above the numbers of files, keys and secrets


class LoneLocks(LockingTree):
    """Stands for those trees in calls on locks. Its `ino` is the kernel's number, which no other host has."""

    def __init__(self, locks: Locks) -> None:
        self.locks = locks
        locks.numberers.append(_inode_numbers)

    @override
    def lock_numbers(self, ino: int) -> tuple[int]:
        return (_LONE | ino,)

    @override
    async def lock(self, ino: int, wanted: Lock, *, waits: bool) -> None:
        if not self.locks.store.is_only_member:
            raise errors.NoLocks("cannot lock a file in this tree: the lock would not exclude other hosts")
        await self.locks.lock(_LONE | ino, wanted, waits=waits, readable=self.sync)

    @override
    def blocking_lock(self, ino: int, wanted: Lock) -> Lock | None:
        return self.locks.blocking_lock(_LONE | ino, wanted)


async def _inode_numbers(locked: set[int]) -> Mapping[int, int]:
    return {number: number ^ _LONE for number in locked if number & _LONE}
