"""Births: new files whose open(2) has returned before their creation is committed.

One transaction creates a file and a second one holds its first writes. In sequence they cost two round trips
and two syncs. If the first gets its index in the log, and so its outcome, at once (`kv.store.Store.begin`),
the program continues, and one sync commits both. close(2) and fsync(2) wait for both and report a failure.

Until the commit, this node serves the file from its `Birth`. Other local operations on the file, its name or
its directory wait; on other nodes the barrier waits. docs/design/writes.md, "New files".
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.filesystem.layout import HAS_XATTRS, Inode, inode_key
from aspenfs.filesystem.namespace import Birth, Namespace
from aspenfs.filesystem.volume import Tasks, Volume
from aspenfs.kv.watch import Signal

Failed = Callable[[int, int, bytes, errors.AspenError], None]


class _Child:
    """An uncommitted new file and the tasks that wait for it."""

    __slots__ = ("birth", "ino", "name", "parent", "waiters")

    def __init__(self, birth: Birth, ino: int, parent: int, name: bytes) -> None:
        self.birth, self.ino, self.parent, self.name = birth, ino, parent, name
        self.waiters: list[Signal] = []


class Births:
    """The births of one mount. `failed(ino, directory, name, error)` is called for a file that was opened but
    could not be created."""

    def __init__(self, volume: Volume, names: Namespace, failed: Failed) -> None:
        self.volume, self.names, self.failed = volume, names, failed
        self.children: Final[dict[int, _Child]] = {}  # by inode
        self._by_name: dict[tuple[int, bytes], _Child] = {}

    def begin(self, parent: int, name: bytes, mode: int, uid: int, gid: int, ino: int) -> Inode | None:
        """Creates a regular file without waiting. None if that is not possible: use `Namespace.make`."""
        tasks = self.volume.tasks
        if tasks is None or (parent, name) in self._by_name:
            return None
        birth = self.names.begin(parent, name, mode, uid, gid, ino)
        if birth is None:
            return None
        child = _Child(birth, ino, parent, name)
        self.children[ino] = self._by_name[parent, name] = child
        tasks.spawn(partial(self._see_to, child, uid, gid))
        return birth.inode

    async def _see_to(self, child: _Child, uid: int, gid: int) -> None:
        failure: errors.AspenError | None = None
        try:
            if not (await child.birth.submission.result()).succeeded:
                # Another node led in between. Perhaps it only changed the directory.
                inode = child.birth.inode
                await self.names.make(child.parent, child.name, inode.mode, uid, gid, ino=child.ino)
        except errors.AspenError as error:
            failure = error
        except BaseException as error:
            failure = errors.Lost(f"file {child.name!r} was given up: {error!r}")
            raise
        finally:
            del self.children[child.ino], self._by_name[child.parent, child.name]
            if failure is not None:
                self.failed(child.ino, child.parent, child.name, failure)
            for waiter in child.waiters:
                waiter.set()

    def entry_is(self, parent: int, name: bytes, ino: int) -> bool:
        child = self._by_name.get((parent, name))
        return child is not None and child.ino == ino

    def has_no_attributes(self, ino: int) -> bool:
        """Whether the inode is an uncommitted new file without extended attributes."""
        child = self.children.get(ino)
        return child is not None and not child.birth.inode.flags & HAS_XATTRS

    def inside(self, directory: int) -> tuple[int, int]:
        """How many files are being made in a directory, and the time of the last one."""
        get = self.volume.store.get
        times = [
            child.birth.inode.mtime
            for child in self.children.values()
            if child.parent == directory and get(inode_key(child.ino)) is None
        ]
        return len(times), max(times, default=0)

    # --- waiting ---

    async def wait_committed(self, ino: int) -> None:
        """Returns when this file, and those in this directory, are committed or failed."""
        some = [child for child in self.children.values() if ino in (child.ino, child.parent)]
        await self._all_over(some)

    async def named(self, parent: int, name: bytes) -> None:
        """As `wait_committed`, for the file with this name."""
        child = self._by_name.get((parent, name))
        if child is not None:
            await self._over(child)

    async def wait_all_committed(self) -> None:
        await self._all_over(list(self.children.values()))

    async def _all_over(self, some: Sequence[_Child]) -> None:
        """Waits for these births only, not for later ones."""
        for child in some:
            if self.children.get(child.ino) is child:
                await self._over(child)

    async def _over(self, child: _Child) -> None:
        tasks: Tasks | None = self.volume.tasks
        assert tasks is not None  # `begin` starts no birth without tasks
        signal = tasks.event()
        child.waiters.append(signal)
        child.birth.submission.flush()
        await signal.wait()
