"""flock(2) and fcntl(2) locks on the files of secrets/, which all users, hosts and clients see.
`file_locks/manager.py` stores them.

A lock belongs to the path, like an inode of this tree: it needs no stored secret, and stays when a rename
replaces the secret. Its number is a keyed digest of the path, so `cluster/locks` confirms no guess of a name.
A lock in secrets/keys/ is that of the key in kv/.

The locks of this tree's open files follow a rename through this tree (`SecretLocks.moving`). They are copied
to the new name before its commit, and released under the former one after it. The ledger has both names in
between, so after a crash both stay locked until the file is unlocked or closed.

A moved file keeps its inode, which also stands for the next file of the former name. And its process may have
locked the replaced file too. A close(2) of either must not end the moved fcntl(2) locks. So those get owners
of their own, and end with an unlock or the last close of their open file, as OFD locks do.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.secrets.core.plain_keys import MOUNT as KEYS
from aspenfs.features.secrets.tree.key_names import as_bytes
from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.levels import RENAMED_LOCKS
from aspenfs.state_machine.types import Compare
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.lock_table import Lock
from aspenfs.vfs.mount import Mount

_SECRETS: Final = 4 << 48  # above the numbers of files and keys


def number_of(digest: bytes) -> int:
    return _SECRETS | int.from_bytes(digest[:6], "big")


class LockedFile(NamedTuple):
    """What an open file locks: its inode, its value's path below secrets/, and its number for the manager.
    `times_lost` is the manager's count when it last took a lock. `is_moved` means that the path is not its
    inode's. `mask` has the bits that are inverted in the owners of its locks.
    """

    ino: int
    path: str
    number: int
    times_lost: int = 0
    is_moved: bool = False
    mask: int = 0

    def own(self, lock: Lock) -> Lock:
        return lock._replace(owner=lock.owner ^ self.mask)


Names = tuple[LockedFile, ...]  # of one open file: the first takes its requests, and a rename adds another
Identify = Callable[[str | None], Awaitable[LockedFile]]  # takes the path of a moved file


def decode_names(names: Iterable[Iterable[object]]) -> Names:
    return tuple(map(LockedFile._make, names))


class SecretLocks:
    """The locks of one tree. `files` has the open files that have asked for one, by handle. `of_key` returns
    the manager's number for a key that exists.
    """

    def __init__(
        self,
        manager: Locks,
        files: dict[int, Names],
        mount: Mount | None = None,
        of_key: Callable[[bytes], int | None] = lambda _: None,
    ) -> None:
        self.manager, self.files, self._mount, self._of_key = manager, files, mount or Mount(), of_key
        self._renames: dict[int, Signal] = {}  # that are under way, by handle

    def key_number(self, path: str) -> int | None:
        """Returns the manager's number if a value's path below secrets/ is that of an existing key."""
        top, _, key = path.partition("/")
        return self._of_key(as_bytes(key)) if top == KEYS.path else None

    def _moved_path(self, handle: int) -> str | None:
        return names[0].path if (names := self.files.get(handle)) and names[0].is_moved else None

    async def _current(self, handle: int, identify: Identify) -> LockedFile:
        """Returns what an open file locks, once no rename is moving it."""
        while True:
            if handle in self._renames:
                await self._renames[handle].wait()
            file = await identify(path := self._moved_path(handle))
            if handle not in self._renames and path == self._moved_path(handle):
                names = self.files.get(handle)
                if names and names[0].number == file.number:
                    return names[0]
                return file._replace(times_lost=self.manager.times_lost)

    async def lock(self, wanted: Lock, identify: Identify, *, waits: bool) -> None:
        """Implements `Tree.lock`. It begins again if the file was renamed or a key was made anew while the
        request waited, since its caller would trust the lock.
        """
        handle = wanted.handle

        async def check() -> None:
            await self._mount.wait_invalidated(file.ino)
            if (await self._current(handle, identify)).number != file.number:
                raise errors.Conflict("this file has another lock now")

        while True:
            file = await self._current(handle, identify)
            if file not in self.files.get(handle, ())[:1]:
                self._keep(handle, file)
            with suppress(errors.Conflict):
                await self.manager.lock(file.number, file.own(wanted), waits=waits, readable=check)
                first, *rest = self.files.get(handle, (file,))
                self.files[handle] = first._replace(times_lost=self.manager.times_lost), *rest
                return

    async def test_lock(self, wanted: Lock, identify: Identify) -> Lock | None:
        file = await self._current(wanted.handle, identify)
        return await self.manager.test_lock(file.number, file.own(wanted))

    async def reclaim(self, handles: Collection[int], identify: Identify) -> int:
        """Records that a client's open files get their locks back, and returns their number."""
        file = await self._current(min(handles, default=0), identify)
        for handle in handles:
            self.files[handle] = (file._replace(times_lost=self.manager.times_lost, mask=0),)
        return file.number

    def _all(self) -> Iterator[LockedFile]:
        return (file for names in self.files.values() for file in names)

    def _unmoved_numbers(self, ino: int) -> set[int]:
        return {file.number for file in self._all() if file.ino == ino and not file.is_moved}

    async def unlock(self, ino: int, owner: Lock) -> None:
        for number in () if self._moved_path(owner.handle) else self._unmoved_numbers(ino):
            await self.manager.unlock(number, owner)
        done = set[LockedFile]()  # a rename may add a name meanwhile
        while left := {file for file in self.files.get(owner.handle, ()) if file.is_moved} - done:
            done.add(file := left.pop())
            await self.manager.unlock(file.number, file.own(owner))

    def may_have(self, ino: int) -> bool:
        return any(self.manager.may_have(file.number) for file in self._all() if file.ino == ino)

    def release(self, ino: int, owner: int, handle: int) -> Signal | None:
        """Implements `Tree.release_locks`."""
        if handle:
            signals = self._keep(handle)
        else:
            signals = [self.manager.closed(number, owner) for number in self._unmoved_numbers(ino)]
        return next((signal for signal in signals if signal is not None), None)

    def _keep(self, handle: int, *names: LockedFile) -> list[Signal | None]:
        """Gives an open file exactly these names, and releases its locks under the others."""
        gone = {one.number for one in self.files.get(handle, ())} - {one.number for one in names}
        signals = [self.manager.released(number, handle) for number in gone]
        if names:
            self.files[handle] = names
        else:
            self.files.pop(handle, None)
        return signals

    # --- renames ---

    def _at(self, path: str) -> dict[int, LockedFile]:
        return {handle: one for handle, names in self.files.items() for one in names if one.path == path}

    def is_asked_for(self, path: str) -> bool:
        """Whether an open file has asked for the lock of a value."""
        return bool(self._at(path))

    async def moving_number(self, path: str) -> int:
        """Returns the number that a key's rename must give its target so that its locks follow, or 0."""
        store, number = self.manager.store, self.key_number(path)
        if number is None or not self.manager.is_in_use(number):
            return 0
        if store.is_only_member:
            await store.require_level(RENAMED_LOCKS)
        return number if store.level >= RENAMED_LOCKS else 0

    @asynccontextmanager
    async def moving(self, path: str, new_path: str, number: int | None, done: Signal) -> AsyncIterator[None]:
        """Surrounds the rename of a value, and sets `done` at its end. `number` is that of the new name, or
        None for a key, which takes its number along. Raises LockLost.
        """
        while busy := self._at(path).keys() & self._renames.keys():
            await self._renames[busy.pop()].wait()
        manager, fence = self.manager, self.fence(path)
        fence()
        old = {handle: one for handle, one in self._at(path).items() if not self._has_lost(one)}
        before, new = {handle: self.files[handle] for handle in old}, dict[int, LockedFile]()
        for handle, one in old.items():
            mask = 0 if number is None else handle
            new[handle] = LockedFile(one.ino, new_path, number or one.number, manager.times_lost, True, mask)
            self.files[handle] = tuple(dict.fromkeys((*before[handle], new[handle])))
            self._renames[handle] = done
        try:
            if number is not None and old:
                masks = {handle: one.mask ^ handle for handle, one in old.items()}
                await manager.copy(next(iter(old.values())).number, number, masks)
                fence()
            yield
        except errors.AspenError as error:
            if not isinstance(error, errors.ClusterError):  # or the rename may still commit
                for handle in old.keys() & self.files.keys():
                    self._keep(handle, *before[handle])
            raise
        finally:
            for handle in old:
                del self._renames[handle]
            done.set()
        signals = [
            one for handle in old.keys() & self.files.keys() for one in self._keep(handle, new[handle])
        ]
        for signal in signals:
            if signal is not None:
                await signal.wait()

    # --- writes under a lock that this host has lost ---

    def fence(self, path: str) -> Callable[[], list[Compare]]:
        """Returns the source of the compares for a write that begins now. It raises LockLost."""
        numbers = (file.number for file in self._all() if file.path == path)
        return self.manager.fence((*numbers, self.key_number(path) or 0))

    def _has_lost(self, file: LockedFile) -> bool:
        return self.manager.lost.get(file.number, 0) > file.times_lost

    def check(self, path: str, handle: int) -> None:
        """Implements `OpenFile.check_locks`."""
        self.fence(path)()
        if any(map(self._has_lost, self.files.get(handle, ())[:1])):
            raise errors.LockLost("the locks on this secret were lost while this host was cut off")
