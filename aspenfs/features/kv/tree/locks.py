"""flock(2) and fcntl(2) locks on the files of `kv/`, which all hosts see.
`file_locks/manager.py` stores them.

A lock belongs to the key's *lock number*, which is the same on all hosts. At first that is the number of its
creation, and a key that a rename replaces keeps it. But the rename of a locked key writes its number into the
attribute `lock` of the target. So the locks follow in the same transaction, and none of them changes.

Other hosts keep their inode of a replaced key, which can thus have locks under several numbers. A request is
granted only under the current one.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import LOCK, int_attribute
from aspenfs.features.kv.tree.inodes import FileInode, creation
from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.types import Record
from aspenfs.vfs.locks.check import LockCheck
from aspenfs.vfs.locks.table import Lock
from aspenfs.vfs.mount import Mount

KEYS: Final = 2 << 48  # above the numbers of inodes of files/


def lock_number(record: Record) -> int:
    return int_attribute(record.attributes, LOCK, KEYS | creation(record))


class KeyLocks:
    def __init__(self, locks: Locks, mount: Mount) -> None:
        self.locks = locks
        self._mount = mount
        # By inode: the numbers before `locked_as` under which it may still have locks.
        self.former: dict[int, tuple[int, ...]] = mount.table("kv.former locks", tuple)
        # A new journal has no lock number yet, so `HostLocks.databases` also has it as its negative inode.
        self._host = locks.host

    @property
    def times_lost(self) -> int:
        return self._host.times_lost

    def number(self, inode: FileInode, record: Record) -> int:
        """Returns the number for a request that begins now. A file that was never stored has its own."""
        if LOCK not in record.attributes and self.locks.may_have(inode.locked_as):
            return inode.locked_as
        return lock_number(record) if record.create_revision else KEYS | inode.ino

    def numbers(self, inode: FileInode) -> tuple[int, ...]:
        return (inode.locked_as, *self.former.get(inode.ino, ())) if inode.locked_as else ()

    def identify(self, inode: FileInode, number: int) -> None:
        """Records the number under which a file is about to be locked."""
        for database in self._host.databases_of([-inode.ino]):
            self._host.databases.setdefault(number, database)
        if inode.locked_as != number:
            if former := tuple(filter(self.locks.may_have, set(self.numbers(inode)) - {number})):
                self.former[inode.ino] = former
            inode.locked_as = number
            self._mount.inode_changed(inode.ino)

    async def lock(
        self, inode: FileInode, number: int, record: Callable[[], Record | None], wanted: Lock, *, waits: bool
    ) -> None:
        """Implements `Tree.lock`. It begins again if a rename has given the key another number meanwhile."""
        before = record()

        async def check() -> None:
            nonlocal before, number
            await self._mount.wait_invalidated(inode.ino)
            present = record()
            if before and present and lock_number(present) != lock_number(before):
                before, number = present, lock_number(present)
                raise errors.Conflict("the key's lock was replaced during the request")

        while True:
            self.identify(inode, number)
            with suppress(errors.Conflict):
                return await self.locks.lock(number, wanted, waits=waits, readable=check)

    def forget(self, inode: FileInode) -> None:
        for number in -inode.ino, *self.numbers(inode):
            self._host.databases.pop(number, None)
        self.former.pop(inode.ino, None)

    def fence(self, inode: FileInode, record: Record | None) -> LockCheck:
        """Returns the check for a write that begins now. Its lock may have been taken in secrets/keys/."""
        return self.locks.fences.check(-inode.ino, *self.numbers(inode), lock_number(record) if record else 0)

    def check(self, inode: FileInode, times_lost: int) -> None:
        for number in self.numbers(inode):
            self._host.check_open(number, times_lost)
