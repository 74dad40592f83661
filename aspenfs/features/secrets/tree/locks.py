"""flock(2) and fcntl(2) locks on the files of secrets/, which all users, hosts and clients see.
`file_locks/manager.py` stores them.

A lock belongs to the path, like an inode of this tree: it needs no stored secret, and stays when a rename
replaces the secret. Its number is a keyed digest of the path, so `cluster/locks` confirms no guess of a name.
A lock in secrets/keys/ is that of the key in kv/.

A rename through this tree takes its open files along, with their inodes and locks (`SecretLocks.moving`). The
locks are copied to the new name before its commit, and released under the former one after it. The ledger has
both names in between, so after a crash both stay locked until the file is unlocked or closed. The open files
of other mounts go on writing to the former name, so their locks stay there.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.secrets.core.kv.rows import Fence
from aspenfs.features.secrets.core.plain_keys import MOUNT as KEYS
from aspenfs.features.secrets.tree.key_names import as_bytes
from aspenfs.file_locks.manager import Locks
from aspenfs.state_machine.types import Compare
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.check import LOCK_CHECK, NO_CHECK, LockCheck
from aspenfs.vfs.locks.journal_names import database_of
from aspenfs.vfs.locks.table import Lock
from aspenfs.vfs.mount import Mount

_SECRETS: Final = 4 << 48  # above the numbers of files and keys


def number_of(digest: bytes) -> int:
    return _SECRETS | int.from_bytes(digest[:6], "big")


class LockedFile(NamedTuple):
    """What an open file locks: its inode, its value's path below secrets/, and its number for the manager.

    `times_lost` is how often this host had lost its locks when the file last took one.
    """

    ino: int
    path: str
    number: int
    times_lost: int = 0


# The names under which one open file has locks. Its requests go to the first; a rename adds another.
Names = tuple[LockedFile, ...]
Identify = Callable[[], Awaitable[LockedFile]]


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
        self.manager = manager
        self.files = files
        self._mount = mount or Mount()
        self._of_key = of_key
        self.renames: dict[str, Signal] = {}  # that are under way, by both of their paths

    def key_number(self, path: str) -> int | None:
        """Returns the manager's number if a value's path below secrets/ is that of an existing key."""
        top, _, key = path.partition("/")
        return self._of_key(as_bytes(key)) if top == KEYS.path else None

    async def _wait_for_renames(self, paths: Callable[[], Iterable[str]]) -> None:
        while busy := self.renames.keys() & paths():
            await self.renames[busy.pop()].wait()

    async def lock(self, wanted: Lock, identify: Identify, *, waits: bool) -> None:
        """Implements `Tree.lock`.

        While the request waits, a rename may move or replace the file, or a key may be made anew. The lock
        would then protect nothing, so the request begins again.
        """
        handle = wanted.handle

        def is_recorded(file: LockedFile) -> bool:
            names = self.files.get(handle, ())
            return bool(names) and names[0][:3] == file[:3]  # whatever its `times_lost`

        async def check() -> None:
            await self._mount.wait_invalidated(file.ino)
            if await identify() != file or not is_recorded(file):
                raise errors.Conflict("cannot lock the file: it was moved or replaced during the request")

        while True:
            file = await identify()
            if not is_recorded(file):
                self._keep(handle, file._replace(times_lost=self.manager.host.times_lost))
            with suppress(errors.Conflict):
                await self.manager.lock(file.number, wanted, waits=waits, readable=check)
                rest = self.files.get(handle, ())[1:]
                self.files[handle] = file._replace(times_lost=self.manager.host.times_lost), *rest
                return

    def reclaim(self, handle: int, file: LockedFile) -> None:
        """Records that a client's open file gets its locks back."""
        self.files[handle] = (file._replace(times_lost=self.manager.host.times_lost),)

    def all(self) -> Iterator[LockedFile]:
        return (file for names in self.files.values() for file in names)

    def _numbers(self, ino: int) -> set[int]:
        """Returns the numbers under which an inode may have locks.

        A replaced inode shares its number with its successor, whose locks its close(2) or unlock must not
        end. So a number counts only if this inode's file holds it, or is in the middle of a rename.
        """
        numbers = set()
        for handle, names in self.files.items():
            for file in names:
                if file.ino == ino and (len(names) > 1 or handle in self.manager.holders(file.number)):
                    numbers.add(file.number)
        return numbers

    async def unlock(self, ino: int, owner: Lock) -> None:
        await self._wait_for_renames(lambda: (file.path for file in self.all() if file.ino == ino))
        for number in self._numbers(ino):
            await self.manager.unlock(number, owner)

    def release(self, ino: int, owner: int, handle: int) -> Signal | None:
        """Implements `Tree.release_locks`."""
        if handle:
            signals = self._keep(handle)
        else:
            signals = [self.manager.closed(number, owner) for number in self._numbers(ino)]
        return next((signal for signal in signals if signal is not None), None)

    def _keep(self, handle: int, *names: LockedFile) -> list[Signal | None]:
        """Gives an open file exactly these names, and releases its locks under the others."""
        gone = {file.number for file in self.files.get(handle, ())} - {file.number for file in names}
        signals = [self.manager.released(number, handle) for number in gone]
        if names:
            self.files[handle] = names
        else:
            self.files.pop(handle, None)
        return signals

    # --- renames ---

    def _at(self, path: str) -> dict[int, LockedFile]:
        return {handle: file for handle, names in self.files.items() for file in names if file.path == path}

    def is_asked_for(self, path: str) -> bool:
        """Whether an open file has asked for the lock of a value."""
        return bool(self._at(path))

    def is_held_elsewhere(self, path: str) -> bool:
        """Whether this node has locked a key through another tree, such as kv/."""
        number = self.key_number(path)
        return number is not None and any(handle not in self.files for handle in self.manager.holders(number))

    async def moving_number(self, path: str) -> tuple[int, list[Compare]]:
        """Returns the lock number that a key's rename must give its target, and compares for that rename.

        The number is 0 unless locks must follow. If the key has no locks, the compares hold while that lasts.
        """
        number = self.key_number(path)
        if number is None:
            return 0, []
        if not self.manager.is_in_use(number):
            return 0, self.manager.while_unused(number)
        return number, []

    @asynccontextmanager
    async def moving(
        self, path: str, new_path: str, number: int | None, check_right: Callable[[], None], done: Signal
    ) -> AsyncIterator[None]:
        """Surrounds the rename of a value, and moves its locks. Raises LockLost.

        `number` is that of the new name, or None for a key, which takes its number along. `check_right`
        raises unless the caller may write the new name; without it, anybody could lock any name by a rename.
        `done` is set at the end.

        Before the rename, each open file that has not lost its locks gets the new name too, and the locks are
        copied to `number`, if there is one. Afterwards the file keeps only the new name, or its former names
        if the rename was refused. After an error of the cluster it keeps both.
        """
        await self._wait_for_renames(lambda: (path, new_path))
        manager = self.manager
        fence = self._check(path)
        if self.is_asked_for(path):
            check_right()
            fence()
        old = {
            handle: file
            for handle, file in self._at(path).items()
            if not manager.host.has_lost_since(file.number, file.times_lost)
        }
        before = {handle: self.files[handle] for handle in old}
        new = dict[int, LockedFile]()
        for handle, file in old.items():
            new[handle] = LockedFile(file.ino, new_path, number or file.number, manager.host.times_lost)
            self.files[handle] = tuple(dict.fromkeys((*before[handle], new[handle])))
        has_locks = any(handle in manager.holders(file.number) for handle, file in old.items())
        self.renames[path] = self.renames[new_path] = done
        try:
            if number is not None and old:
                await manager.copy(next(iter(old.values())).number, number, old)
                fence()
            yield
        except errors.AspenError as error:
            if not isinstance(error, errors.ClusterError):  # or the rename may still commit
                for handle in old.keys() & self.files.keys():
                    self._keep(handle, *before[handle])
            raise
        finally:
            del self.renames[path], self.renames[new_path]
            done.set()
        await self._finish_move(new_path, new, has_locks=has_locks)

    async def _finish_move(self, new_path: str, moved: dict[int, LockedFile], *, has_locks: bool) -> None:
        """Leaves the renamed files, by handle in `moved`, only their new name, and waits for the releases."""
        remaining: dict[int, Names] = {}  # the names that each open file keeps
        if has_locks:  # the files of the replaced value keep none, which releases their locks
            remaining = dict.fromkeys(self._at(new_path), ())
        for handle in moved.keys() & self.files.keys():
            remaining[handle] = (moved[handle],)
        signals = []
        for handle, names in remaining.items():
            signals += self._keep(handle, *names)
        for signal in signals:
            if signal is not None:
                await signal.wait()

    # --- writes under a lock that this host has lost ---

    def _check(self, path: str) -> LockCheck:
        """Returns the check that a write to a path has not lost its locks.

        The journal of a database also depends on the database's locks. Those are found by path, since each
        user has other inodes.
        """
        numbers = [file.number for file in self._at(path).values()]
        stem = database_of(as_bytes(path))
        databases = [file.number for file in self.all() if as_bytes(file.path) == stem]
        return self.manager.fences.check(*numbers, self.key_number(path) or 0, databases=databases)

    def fence(self, path: str) -> Fence:
        return partial(self.compares, self._check(path))

    async def compares(self, check: LockCheck = NO_CHECK) -> Sequence[Compare]:
        """Returns the compares of `check`, and those of the locks that guard the running call.

        Raises LockLost.
        """
        guards = LOCK_CHECK.get()
        if check() or guards():
            await self.manager.fences.wait_for_reclaims()
        return *check(), *guards()

    def check(self, path: str, handle: int) -> None:
        """Implements `OpenFile.check_locks`."""
        self._check(path)()
        for file in self.files.get(handle, ())[:1]:
            self.manager.host.check_open(file.number, file.times_lost)
