"""flock(2) and fcntl(2) locks on the files of secrets/, which all users, hosts and clients see.
`file_locks/manager.py` stores them.

A lock belongs to the path, like an inode of this tree: it needs no stored secret, and stays when a rename
replaces the secret. Its number is a keyed digest of the path, so `cluster/locks` confirms no guess of a name.
A lock in secrets/keys/ is that of the key in kv/.

A new secret is stored only at its close. So O_EXCL *reserves* its name until then, by a lock with another
number. The daemon's successor drops that lock, since it belongs to no handle.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.secrets.core.plain_keys import MOUNT as KEYS
from aspenfs.features.secrets.tree.key_names import as_bytes
from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.types import Compare
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.lock_table import END_MAX, Lock
from aspenfs.vfs.mount import Mount

_SECRETS: Final = 4 << 48  # above the numbers of files and keys


def number_of(digest: bytes) -> int:
    return _SECRETS | int.from_bytes(digest[:6], "big")


async def _at_once() -> None:
    """Needs no barrier: the former holder has stored its secret before the lock was granted."""


class LockedFile(NamedTuple):
    """What an open file locks: its inode, its value's path below secrets/, and its number for the manager.
    `times_lost` is the manager's count when it last took a lock.
    """

    ino: int
    path: str
    number: int
    times_lost: int = 0


class SecretLocks:
    """The locks of one tree. `files` has the open files that have asked for one, by handle. `of_key` returns
    the manager's number for a key that exists.
    """

    client_id = 0  # of a client's tree: the same at each member, and above all uids

    def __init__(
        self,
        manager: Locks,
        files: dict[int, LockedFile],
        mount: Mount | None = None,
        of_key: Callable[[bytes], int | None] = lambda _: None,
    ) -> None:
        self.manager, self.files, self._mount, self._of_key = manager, files, mount or Mount(), of_key

    def key_number(self, path: str) -> int | None:
        """Returns the manager's number if a value's path below secrets/ is that of an existing key."""
        top, _, key = path.partition("/")
        return self._of_key(as_bytes(key)) if top == KEYS.path else None

    async def lock(self, wanted: Lock, identify: Callable[[], Awaitable[LockedFile]], *, waits: bool) -> None:
        """Implements `Tree.lock`. It begins again if a key was made anew while the request waited, since its
        caller would find the same inode under the name, and trust the lock.
        """
        handle = wanted.handle

        async def check() -> None:
            await self._mount.wait_invalidated(file.ino)
            if (await identify()).number != file.number:
                raise errors.Conflict("this key was made anew")

        while True:
            file = await identify()
            if (former := self.files.get(handle)) is None or former.number != file.number:
                self.release(file.ino, 0, handle)
                self.files[handle] = file._replace(times_lost=self.manager.times_lost)
            with suppress(errors.Conflict):
                await self.manager.lock(file.number, wanted, waits=waits, readable=check)
                self.files[handle] = file._replace(times_lost=self.manager.times_lost)
                return

    async def reserve(self, number: int, uid: int, pid: int) -> Callable[[], Awaitable[None]] | None:
        """Reserves a name, and returns the call that frees it. Raises AlreadyExists if another user or mount
        has it. Returns None if this mount has no locks, or if a client repeats a call of its former member.
        """
        wanted = Lock(0, self.client_id or uid, True, True, 0, END_MAX, 0, pid, 0)
        try:
            await self.manager.lock(number, wanted, waits=False, readable=_at_once)
        except errors.WouldBlock:
            holder = self.manager.blocking_lock(number, wanted)
            if self.client_id and holder and holder.owner == self.client_id:
                return None
            raise errors.AlreadyExists("another open file is creating this secret") from None
        except errors.NoLocks:
            return None
        return partial(self.manager.unlock, number, wanted)

    def _numbers(self, ino: int) -> set[int]:
        return {file.number for file in self.files.values() if file.ino == ino}

    async def unlock(self, ino: int, owner: Lock) -> None:
        for number in self._numbers(ino):
            await self.manager.unlock(number, owner)

    def may_have(self, ino: int) -> bool:
        return any(map(self.manager.may_have, self._numbers(ino)))

    def release(self, ino: int, owner: int, handle: int) -> Signal | None:
        """Implements `Tree.release_locks`."""
        if handle:
            file = self.files.pop(handle, None)
            return None if file is None else self.manager.released(file.number, handle)
        signals = [self.manager.closed(number, owner) for number in self._numbers(ino)]
        return next((signal for signal in signals if signal is not None), None)

    # --- writes under a lock that this host has lost ---

    def fence(self, path: str) -> Callable[[], list[Compare]]:
        """Returns the source of the compares for a write that begins now. It raises LockLost."""
        volume = self.manager.volume
        numbers = [file.number for file in self.files.values() if file.path == path]
        fences = {one: volume.fence(one) for one in (*numbers, self.key_number(path)) if one is not None}
        return lambda: [
            one for number, fence in fences.items() for one in volume.fence_compares(number, fence)
        ]

    def check(self, path: str, handle: int) -> None:
        """Implements `OpenFile.check_locks`."""
        self.fence(path)()
        if (file := self.files.get(handle)) and self.manager.lost.get(file.number, 0) > file.times_lost:
            raise errors.LockLost("the locks on this secret were lost while this host was cut off")
