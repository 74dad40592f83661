"""Locks on keys: flock(2) and fcntl(2) on files of `kv/`, seen by all hosts.

A lock is one on the key's creation, which all hosts call alike; so who replaces a key by a rename leaves the
locks on the old one, as in any file system. A key that is itself renamed while it is locked is a new one for
other hosts, and the same one here. Not here: how locks are kept (`filesystem/locks.py`).
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.filesystem.lock_table import Lock
from aspenfs.filesystem.locks import Locks
from aspenfs.filesystem.volume import Fence
from aspenfs.kv.types import Compare
from aspenfs.kv.watch import Signal
from aspenfs.views.kv_inodes import FileInode

KEYS: Final = 2 << 48  # above the numbers of inodes of files/


class KeyLocks:
    def __init__(self, locks: Locks) -> None:
        self.locks = locks

    @property
    def times_lost(self) -> int:
        return self.locks.times_lost

    async def lock(self, inode: FileInode, number: int, wanted: Lock, *, waits: bool,
                   readable: Callable[[], Awaitable[None]]) -> None:  # fmt: skip
        """`number`: of the creation of its key. As `Tree.lock`."""
        if not self.may_have(inode):
            inode.locked_as = KEYS | number
        await self.locks.lock(inode.locked_as, wanted, waits=waits, readable=readable)

    async def unlock(self, inode: FileInode, owner: Lock) -> None:
        if self.may_have(inode):
            await self.locks.unlock(inode.locked_as, owner)

    def blocking_lock(self, inode: FileInode, number: int, wanted: Lock) -> Lock | None:
        return self.locks.blocking_lock(inode.locked_as if self.may_have(inode) else KEYS | number, wanted)

    def release_locks(self, inode: FileInode, owner: int, handle: int) -> Signal | None:
        if not self.may_have(inode):
            return None
        locks, number = self.locks, inode.locked_as
        return locks.released(number, handle) if handle else locks.closed(number, owner)

    def may_have(self, inode: FileInode) -> bool:
        return bool(inode.locked_as) and self.locks.may_have(inode.locked_as)

    def fence(self, inode: FileInode) -> Fence:
        """The fence of a change of the key that begins now."""
        return self.locks.volume.fence(inode.locked_as)

    def fence_compares(self, inode: FileInode, fence: Fence) -> list[Compare]:
        """What such a change compares. LockLost."""
        return self.locks.volume.fence_compares(inode.locked_as, fence)

    def check(self, inode: FileInode, times_lost: int) -> None:
        """LockLost if this host has lost locks on the key more than `times_lost` times in all."""
        if self.locks.lost.get(inode.locked_as, 0) > times_lost:
            raise errors.LockLost("the locks on this key were lost while this host was cut off")

