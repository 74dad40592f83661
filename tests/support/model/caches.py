"""A model kernel's inodes, pages and names, and what a daemon's notifications do to them.

The comments name the functions of Linux 6.12 that each part follows (fs/fuse/, fs/dcache.c).
"""

import errno
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

import trio

from tests.support.model.device import IO_IN, U64, WRITE_CACHE, Attributes, Device, Entry, Op, error
from tests.support.model.world import World

TAKEN_S = ContextVar("when the notifier has taken its work from the queue", default=float("inf"))
PAGE = 4096


class Semaphore:
    """An rw_semaphore, which admits its waiters in their order."""

    def __init__(self) -> None:
        self._queue: list[tuple[trio.Event, bool]] = []  # holders, then waiters; with whether each is shared

    @property
    def admits_reader(self) -> bool:
        return all(is_shared for _, is_shared in self._queue)

    @asynccontextmanager
    async def held(self, *, is_shared: bool = False) -> AsyncIterator[None]:
        ahead = [over for over, shares in self._queue if not (shares and is_shared)]
        self._queue.append(own := (trio.Event(), is_shared))
        try:
            for over in ahead:
                await over.wait()
            yield
        finally:
            self._queue.remove(own)
            own[0].set()


class Inode:
    """`users` counts what holds it besides its entries. `pages` has those that are up to date."""

    version = lookups = users = 0
    version_sent_s = 0.0  # from when on the daemon could not have kept that version back; 0 for a reply
    expires_s = -1.0
    is_size_invalid = is_size_unstable = is_dead = False
    target: str | None = None  # of a symbolic link
    mapped_handle = 0  # by which dirty pages are written

    def __init__(self, number: int, attributes: Attributes) -> None:
        self.number, self.attributes, self.size = number, attributes, attributes.size
        self.lock = Semaphore()
        self.entries: list[Dentry] = []
        self.pages: dict[int, bytearray] = {}
        self.dirty: set[int] = set()
        self.locked_pages: dict[int, trio.Event] = {}
        self.listing: list[str] | None = None

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.attributes.mode)

    async def wait_unlocked(self, index: int) -> None:
        while index in self.locked_pages:
            await self.locked_pages[index].wait()


class Dentry:
    """`children` has the hashed entries below it. `users` counts all of those, and its other references."""

    users = 0
    expires_s = -1.0
    is_mountpoint = False

    def __init__(self, parent: Dentry | None, name: str) -> None:
        self.parent, self.name = parent, name
        self.inode: Inode | None = None
        self.children: dict[str, Dentry] = {}
        self.in_lookup: dict[str, trio.Event] = {}

    @property
    def is_hashed(self) -> bool:
        return self.parent is None or self.parent.children.get(self.name) is self

    def ancestors(self) -> Iterator[Dentry]:
        """Yields the entry itself first."""
        dentry: Dentry | None = self
        while dentry is not None:
            yield dentry
            dentry = dentry.parent


class Caches:
    def __init__(self, world: World, host: str, device: Device) -> None:
        self._world, self._host, self._device = world, host, device
        self.version, self._evictions = 1, 0
        self.inodes = {1: Inode(1, Attributes(0, 0, 0, stat.S_IFDIR, 0))}
        self.root = Dentry(None, "")
        self._attach(self.root, self.inodes[1])
        self.rename_lock = Semaphore()

    # --- inodes ---

    def stamp(self) -> tuple[int, int]:
        """Returns the counters that a request notes, to tell whether its reply has been overtaken."""
        return self.version, self._evictions

    def touch(self, inode: Inode) -> None:
        inode.version = self.version = self.version + 1
        inode.version_sent_s = min(TAKEN_S.get(), trio.current_time())

    def written(self, inode: Inode, end: int) -> None:
        """fuse_write_update_attr"""
        self.touch(inode)
        inode.size, inode.is_size_invalid = max(inode.size, end), True

    def take(self, inode: Inode, entry: Entry) -> None:
        """fuse_change_attributes_common"""
        self.touch(inode)
        inode.version_sent_s = 0.0
        inode.attributes, inode.size, inode.is_size_invalid = entry.attributes, entry.attributes.size, False
        inode.expires_s = trio.current_time() + entry.attributes_s

    async def update(self, inode: Inode, entry: Entry, version: int) -> None:
        """fuse_change_attributes, with FUSE_AUTO_INVAL_DATA"""
        if 0 < version < inode.version or inode.is_size_unstable:
            self._world.note(self._host, "  discards the attributes of", f"{inode.number:x}")
            return
        before = inode.attributes._replace(size=inode.size)
        self.take(inode, entry)
        if before[:3] != entry.attributes[:3]:
            await self.drop_pages(inode)

    async def get_inode(self, entry: Entry, stamp: tuple[int, int] = (0, 0)) -> Inode:
        """fuse_iget. The caller must `put_inode`."""
        is_new = entry.number not in self.inodes
        inode = self.inodes.setdefault(entry.number, Inode(entry.number, entry.attributes))
        inode.lookups += 1
        inode.users += 1
        await self.update(inode, entry, stamp[0])
        if is_new and stamp[0] and stamp[1] != self._evictions:
            inode.expires_s = -1.0
        return inode

    def put_inode(self, inode: Inode) -> None:
        inode.users -= 1
        if not (inode.users or inode.entries):
            del self.inodes[inode.number]
            self._evictions += 1
            self.forget(inode.number, inode.lookups)

    def forget(self, number: int, count: int) -> None:
        self._world.note(self._host, "  forgets", f"{number:x}")
        self._device.send(Op.FORGET, number, U64.pack(count))

    # --- pages ---

    async def drop_pages(self, inode: Inode, start: int = 0, end: int = 1 << 62) -> None:
        """invalidate_inode_pages2_range"""
        inode.listing = inode.target = None
        for index in sorted({*inode.pages, *inode.locked_pages}):
            if start // PAGE <= index <= (end - 1) // PAGE:
                await inode.wait_unlocked(index)
                await self.write_back(inode, index)
                inode.pages.pop(index, None)

    async def write_back(self, inode: Inode, index: int) -> OSError | None:
        """fuse_launder_folio"""
        if index not in inode.dirty:
            return None
        inode.dirty.remove(index)
        data = bytes(inode.pages[index][: max(0, inode.size - index * PAGE)])
        arguments = IO_IN.pack(inode.mapped_handle, index * PAGE, len(data), WRITE_CACHE, 0, 0) + data
        inode.locked_pages[index] = trio.Event()
        request = self._device.send(
            Op.WRITE, inode.number, arguments, done=lambda _: inode.locked_pages.pop(index).set()
        )
        await request.is_answered.wait()
        return request.failure

    # --- names ---

    def add(self, parent: Dentry, name: str, inode: Inode | None) -> Dentry:
        """d_splice_alias. It takes over the caller's use of `inode`, and the caller must `put` the result."""
        try:
            if inode is not None and inode.is_directory and inode.entries:
                dentry = inode.entries[0]
                self._check_move(dentry, parent)
                self.move(dentry, parent, name)
            else:
                dentry = Dentry(parent, name)
                self._hash(dentry, parent, name)
                if inode is not None:
                    self._attach(dentry, inode)
            dentry.users += 1
            return dentry
        finally:
            if inode is not None:
                self.put_inode(inode)

    def _check_move(self, dentry: Dentry, parent: Dentry) -> None:
        """__d_unalias, which only tries its locks"""
        former = dentry.parent
        if dentry in parent.ancestors():
            raise error(errno.ELOOP)
        if former is not parent and not (self.rename_lock.admits_reader and former.inode.lock.admits_reader):
            self._world.note(self._host, "  cannot move the entry", dentry.name)
            # An entry outlasts its invalidation only if it was in use then.
            raise (MoveInUse if self._is_used(dentry) or not dentry.is_hashed else CannotMove)(
                errno.ESTALE, ""
            )

    def _is_used(self, dentry: Dentry) -> bool:
        return dentry.users > len(dentry.children) or any(map(self._is_used, dentry.children.values()))

    def _attach(self, dentry: Dentry, inode: Inode) -> None:
        dentry.inode = inode
        inode.entries.append(dentry)

    def _hash(self, dentry: Dentry, parent: Dentry, name: str) -> None:
        parent.users += 1
        if name in parent.children:
            self.unhash(parent.children[name])
        dentry.parent, dentry.name, parent.children[name] = parent, name, dentry

    def move(self, dentry: Dentry, parent: Dentry, name: str) -> None:
        """d_move"""
        former = dentry.parent
        if dentry.is_hashed:
            del former.children[dentry.name]
        self._hash(dentry, parent, name)
        self.put(former)

    def unhash(self, dentry: Dentry) -> None:
        if dentry.is_hashed:
            del dentry.parent.children[dentry.name]
            dentry.users += 1
            self.put(dentry)

    def put(self, dentry: Dentry) -> None:
        """dput"""
        dentry.users -= 1
        if not (dentry.users or dentry.is_hashed):
            if (inode := dentry.inode) is not None:
                inode.entries.remove(dentry)
                inode.users += 1
                self.put_inode(inode)
            self.put(dentry.parent)

    def shrink(self, dentry: Dentry, wants: Callable[[], bool] = lambda: True) -> None:
        """Frees unused entries below one, as shrink_dcache_parent and a shortage of memory do."""
        for child in list(dentry.children.values()):
            self.shrink(child, wants)
            if not child.users and wants():
                self.unhash(child)

    def invalidate(self, dentry: Dentry) -> None:
        """d_invalidate"""
        dentry.expires_s = -1.0
        if dentry.is_hashed:
            self._detach_mounts(dentry)
            self.shrink(dentry)
            self.unhash(dentry)

    def _detach_mounts(self, dentry: Dentry) -> None:
        if dentry.is_mountpoint:
            self._world.note(self._host, "  detaches the mount on", dentry.name)
            dentry.is_mountpoint = False
            self.put(dentry)
        for child in list(dentry.children.values()):
            self._detach_mounts(child)

    # --- notifications ---
    # Each does what cannot block, and returns the rest. They raise ENOENT for an unknown inode.

    def _notified(
        self, number: int, rest: Callable[[Inode], Awaitable[None]], *words: object
    ) -> Callable[[], Awaitable[None]]:
        self._world.note(self._host, "    notifies", f"{number:x}", *words)
        if (inode := self.inodes.get(number)) is None:
            raise error(errno.ENOENT)
        inode.users += 1

        async def finish() -> None:
            try:
                await rest(inode)
            finally:
                self.put_inode(inode)

        return finish

    def notify_attributes(self, number: int) -> None:
        """fuse_reverse_inval_inode, with a negative offset"""
        self._world.note(self._host, "    notifies", f"{number:x}", "attributes")
        if (inode := self.inodes.get(number)) is None:
            raise error(errno.ENOENT)
        self.touch(inode)
        inode.expires_s = -1.0

    def notify_pages(self, number: int, start: int = 0, end: int = 1 << 62) -> Callable[[], Awaitable[None]]:
        """fuse_reverse_inval_inode"""
        self.notify_attributes(number)
        return self._notified(number, lambda inode: self.drop_pages(inode, start, end), "pages")

    def notify_name(self, number: int, name: str, *, only_expires: bool) -> Callable[[], Awaitable[None]]:
        """fuse_reverse_inval_entry"""

        async def rest(directory: Inode) -> None:
            async with directory.lock.held():
                if directory.entries and (dentry := directory.entries[0].children.get(name)):
                    directory.expires_s, directory.listing, dentry.expires_s = -1.0, None, -1.0
                    if not only_expires:
                        self.invalidate(dentry)

        return self._notified(number, rest, "expiry of" if only_expires else "name", name)

    def notify_store(self, number: int, offset: int, byte: bytes) -> Callable[[], Awaitable[None]]:
        """fuse_notify_store, of one byte"""

        async def rest(inode: Inode) -> None:
            index, at = divmod(offset, PAGE)
            await inode.wait_unlocked(index)
            if index not in inode.pages and not at and is_last:
                inode.pages[index] = bytearray(PAGE)
            if index in inode.pages:
                inode.pages[index][at : at + 1] = byte

        finish, inode = self._notified(number, rest, "size", offset + 1), self.inodes[number]
        if offset >= inode.size:
            self.written(inode, offset + 1)
        is_last = inode.size == offset + 1
        return finish


class CannotMove(OSError):
    """The kernel's own ESTALE for a directory that it has under another name."""


class MoveInUse(CannotMove):
    """The kernel's own ESTALE for a directory that is in use under its former name."""
