"""flock(2) and fcntl(2) locks on the files of `kv/`, which all hosts see.
`file_locks/manager.py` stores them.

A lock belongs to the key's creation number, which is the same on all hosts and in all releases. A key that a
rename replaces keeps that number, and so its locks. A key that is itself renamed while locked keeps its locks
on this host, but is a new file for other hosts.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.features.kv.tree.inodes import FileInode, creation
from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.types import Compare, Record
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.lock_table import Lock

KEYS: Final = 2 << 48  # above the numbers of inodes of files/


class KeyLocks:
    def __init__(self, locks: Locks) -> None:
        self.locks = locks

    @property
    def times_lost(self) -> int:
        return self.locks.times_lost

    def identify(self, inode: FileInode, number: int) -> bool:
        """Gives a file without locks the creation number of its key. Returns whether that is a change."""
        if inode.locked_as == KEYS | number or self.may_have(inode):
            return False
        inode.locked_as = KEYS | number
        return True

    async def lock(
        self,
        inode: FileInode,
        wanted: Lock,
        *,
        waits: bool,
        readable: Callable[[], Awaitable[None]],
    ) -> None:
        """Acquires a lock on a key, as `Tree.lock` does. Call `identify` first."""
        await self.locks.lock(inode.locked_as, wanted, waits=waits, readable=readable)

    async def unlock(self, inode: FileInode, owner: Lock) -> None:
        if self.may_have(inode):
            await self.locks.unlock(inode.locked_as, owner)

    def blocking_lock(self, inode: FileInode, number: int, wanted: Lock) -> Lock | None:
        return self.locks.blocking_lock(self._file(inode, number), wanted)

    async def test_lock(self, inode: FileInode, number: int, wanted: Lock) -> Lock | None:
        return await self.locks.test_lock(self._file(inode, number), wanted)

    def _file(self, inode: FileInode, number: int) -> int:
        return inode.locked_as if self.may_have(inode) else KEYS | number

    def release_locks(self, inode: FileInode, owner: int, handle: int) -> Signal | None:
        if not self.may_have(inode):
            return None
        locks, number = self.locks, inode.locked_as
        return locks.released(number, handle) if handle else locks.closed(number, owner)

    def may_have(self, inode: FileInode) -> bool:
        return bool(inode.locked_as) and self.locks.may_have(inode.locked_as)

    def fence(self, inode: FileInode, record: Record | None) -> Callable[[], list[Compare]]:
        """Returns the source of the compares that fail a write, which begins now, once this host has lost its
        lock on the key. That may have been taken in secrets/keys/. The source raises LockLost.
        """
        volume, number = self.locks.volume, KEYS | creation(record) if record else 0
        fence = volume.fence(inode.locked_as or number)
        return lambda: volume.fence_compares(inode.locked_as or number, fence)

    def check(self, inode: FileInode, times_lost: int) -> None:
        """Raises LockLost if this host has lost its locks on the key since its count of losses was
        `times_lost`.
        """
        if self.locks.lost.get(inode.locked_as, 0) > times_lost:
            raise errors.LockLost("the locks on this key were lost while this host was cut off")
