"""File locks for the trees that implement none, such as forge/. They work on a node without other members."""

from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.table import Lock
from aspenfs.vfs.tree import Tree

_LONE: Final = 1 << 62  # above the numbers of files, keys and secrets


class LoneLocks(Tree):
    """Stands for those trees in calls on locks. Its `ino` is the kernel's number, which no other host has."""

    def __init__(self, locks: Locks) -> None:
        self._locks = locks
        locks.numberers.append(_inode_numbers)

    async def lock(self, ino: int, wanted: Lock, *, waits: bool) -> None:
        if not self._locks.store.is_only_member:
            raise errors.NoLocks("a lock in this tree would not exclude other hosts")
        await self._locks.lock(_LONE | ino, wanted, waits=waits, readable=self.sync)

    async def unlock(self, ino: int, owner: Lock) -> None:
        await self._locks.unlock(_LONE | ino, owner)

    def may_have_locks(self, ino: int) -> bool:
        return self._locks.may_have(_LONE | ino)

    def blocking_lock(self, ino: int, wanted: Lock) -> Lock | None:
        return self._locks.blocking_lock(_LONE | ino, wanted)

    def release_locks(self, ino: int, *, owner: int = 0, handle: int = 0) -> Signal | None:
        return self._locks.released(_LONE | ino, handle) if handle else self._locks.closed(_LONE | ino, owner)


async def _inode_numbers(locked: set[int]) -> Mapping[int, int]:
    return {number: number ^ _LONE for number in locked if number & _LONE}
