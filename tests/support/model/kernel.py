"""The system calls of a model kernel, on a FUSE mount with `default_permissions`.

The comments name the functions of Linux 6.12 that each part follows (fs/namei.c, fs/fuse/dir.c and file.c).
sendfile(2) uses the pages even of a file with direct I/O, as it did from Linux 6.5 on. A user's only group
has no rights of its own.
"""

import errno
import fcntl
import os
import stat
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, Protocol

import trio

from tests.support.model import device
from tests.support.model.caches import PAGE, Caches, CannotMove, Dentry, Inode, MoveInUse
from tests.support.model.device import IO_IN, Attributes, Device, Entry, Op, Request, error
from tests.support.model.world import World


class Denial(PermissionError):
    """EACCES by an inode's mode. `is_discarded`: a message of `sent_s` has overtaken an allowing reply."""

    def __init__(self, inode: int, *, is_discarded: bool, sent_s: float) -> None:
        super().__init__(*error(errno.EACCES).args)
        self.inode, self.is_discarded, self.sent_s = inode, is_discarded, sent_s


class Thread(Protocol):
    """`shown_pid` is its id in requests. `asked_s` is when its system call sent the first of them."""

    name: str
    pid: int
    shown_pid: int
    uid: int
    asked_s: float | None
    is_about_to_create: bool  # it is in the LOOKUP of fuse_atomic_open, with O_EXCL
    directory: tuple[str, Dentry] | None  # its working directory, at which the paths with that prefix begin


class File:
    """An open file. `users` counts its descriptors, mappings and READs under way."""

    users, position, has_flock = 1, 0, False

    def __init__(self, dentry: Dentry, flags: int, reply: bytes) -> None:
        self.dentry, self.inode, self.flags = dentry, dentry.inode, flags
        self.handle, self.open_flags = device.OPEN_OUT.unpack(reply)
        self.is_released = trio.Event()
        dentry.users += 1


class Walk:
    """One attempt of a call by path, with the entries that it holds. `revalidates` is LOOKUP_REVAL."""

    def __init__(self, thread: Thread, caches: Caches, *, revalidates: bool) -> None:
        self.thread, self._caches, self.revalidates = thread, caches, revalidates
        self._held: list[Dentry] = []

    def hold(self, dentry: Dentry, *, is_counted: bool = False) -> Dentry:
        dentry.users += not is_counted
        self._held.append(dentry)
        return dentry

    def drop(self, dentry: Dentry) -> None:
        self._held.remove(dentry)
        self._caches.put(dentry)

    def __enter__(self) -> Walk:
        return self

    def __exit__(self, *_: object) -> None:
        while self._held:
            self.drop(self._held[-1])


def may(uid: int, mode: int, owner: int, wanted: int) -> bool:
    """generic_permission"""
    return not uid or (mode >> 6 if uid == owner else mode) & wanted == wanted


def _names(*names: str) -> bytes:
    return "".join(f"{name}\0" for name in names).encode()


class Kernel:
    """Paths are relative to the mountpoint. Errors are OSErrors."""

    def __init__(self, world: World, host: str) -> None:
        self._world = world
        self.device = Device(world, host)
        self.caches = Caches(world, host, self.device)
        self.released: set[int] = set()  # handles

    async def _ask(self, thread: Thread, opcode: Op, inode: Inode, arguments: bytes = b"") -> bytes:
        await self._world.preempt()
        await self._world.reach(thread.name, f"before {opcode.name}")
        thread.asked_s = thread.asked_s or trio.current_time()
        request = self.device.send(opcode, inode.number, arguments, thread.uid, thread.shown_pid)
        await request.is_answered.wait()
        await self._world.reach(thread.name, f"after {opcode.name}")
        await self._world.preempt()
        if request.failure is not None:
            raise request.failure
        return request.reply

    # --- attributes ---

    async def _getattr(self, thread: Thread, inode: Inode, file: File | None = None) -> Attributes:
        """fuse_do_getattr. The caller gets the reply even if the kernel discards it."""
        version, arguments = (
            self.caches.version,
            device.GETATTR_IN.pack(bool(file), file.handle if file else 0),
        )
        entry = Entry.of_inode(await self._ask(thread, Op.GETATTR, inode, arguments))
        await self.caches.update(inode, entry, version)
        return entry.attributes

    async def attributes(self, thread: Thread, inode: Inode, file: File | None = None) -> Attributes:
        """fuse_update_get_attr"""
        if inode.is_size_invalid or inode.expires_s <= trio.current_time():
            return await self._getattr(thread, inode, file)
        return inode.attributes._replace(size=inode.size)

    async def _permit(self, thread: Thread, inode: Inode, wanted: int) -> None:
        """fuse_permission"""
        if inode.expires_s <= trio.current_time() or not may(thread.uid, *inode.attributes[3:], wanted):
            answered = await self._getattr(thread, inode)
            if not may(thread.uid, *inode.attributes[3:], wanted):
                is_discarded = may(thread.uid, *answered[3:], wanted)
                raise Denial(inode.number, is_discarded=is_discarded, sent_s=inode.version_sent_s)

    async def setattr(
        self, thread: Thread, dentry: Dentry, valid: int, value: int, file: File | None = None
    ) -> None:
        """fuse_do_setattr, of the mode, the owner or the size"""
        inode, caches, truncates = dentry.inode, self.caches, valid == device.FATTR_SIZE
        arguments = device.SETATTR_IN.pack(
            valid | (device.FATTR_FH if file else 0), file.handle if file else 0, value, value, value
        )
        async with inode.lock.held():
            inode.is_size_unstable, version = truncates, caches.version
            try:
                entry, size = (
                    Entry.of_inode(await self._ask(thread, Op.SETATTR, inode, arguments)),
                    inode.size,
                )
                caches.take(inode, entry._replace(attributes_s=0.0) if inode.version > version else entry)
                if size != inode.size:
                    await caches.drop_pages(inode)
            finally:
                inode.is_size_unstable = False
        if inode.is_directory and valid == device.FATTR_MODE:
            dentry.expires_s = -1.0

    # --- walks ---

    async def _revalidate(self, walk: Walk, dentry: Dentry) -> bool:
        """fuse_dentry_revalidate. It does not take the parent's lock."""
        if (inode := dentry.inode) is None:
            return False
        version, parent = self.caches.version, walk.hold(dentry.parent)
        try:
            entry = Entry.of_name(await self._ask(walk.thread, Op.LOOKUP, parent.inode, _names(dentry.name)))
        except OSError:
            return False
        finally:
            walk.drop(parent)
        if entry.number != inode.number:
            if entry.number:
                self.caches.forget(entry.number, 1)
            return False
        inode.lookups += 1
        await self.caches.update(inode, entry, version)
        dentry.expires_s = trio.current_time() + entry.name_s
        return True

    async def _cached(
        self, walk: Walk, parent: Dentry, name: str, *, is_forced: bool = False
    ) -> Dentry | None:
        """lookup_dcache. `is_forced` stands for LOOKUP_EXCL and LOOKUP_RENAME_TARGET."""
        if (dentry := parent.children.get(name)) is None:
            return None
        walk.hold(dentry)
        is_fresh = dentry.expires_s > trio.current_time() and not (is_forced or walk.revalidates)
        if is_fresh or await self._revalidate(walk, dentry):
            return dentry
        self.caches.invalidate(dentry)
        walk.drop(dentry)
        return None

    async def _look_up(self, walk: Walk, parent: Dentry, name: str) -> Dentry:
        """fuse_lookup, under the parent's lock"""
        if parent.inode.is_dead:
            raise error(errno.ENOENT)
        stamp, entry = self.caches.stamp(), None
        parent.in_lookup[name] = trio.Event()
        try:
            with suppress(FileNotFoundError):
                entry = Entry.of_name(await self._ask(walk.thread, Op.LOOKUP, parent.inode, _names(name)))
            return await self._add(walk, parent, name, entry, stamp)
        finally:
            parent.in_lookup.pop(name).set()

    async def _add(
        self, walk: Walk, parent: Dentry, name: str, entry: Entry | None, stamp: tuple[int, int] = (0, 0)
    ) -> Dentry:
        inode = await self.caches.get_inode(entry, stamp) if entry and entry.number else None
        dentry = walk.hold(self.caches.add(parent, name, inode), is_counted=True)
        dentry.expires_s = trio.current_time() + entry.name_s if entry else -1.0
        return dentry

    async def _last(self, walk: Walk, parent: Dentry, name: str, *, is_forced: bool = False) -> Dentry:
        """lookup_one_qstr_excl"""
        found = await self._cached(walk, parent, name, is_forced=is_forced)
        return found or await self._look_up(walk, parent, name)

    async def _step(self, walk: Walk, parent: Dentry, name: str) -> Dentry:
        """walk_component"""
        if (dentry := await self._cached(walk, parent, name)) is None:
            async with parent.inode.lock.held(is_shared=True):
                while dentry is None:
                    if name in parent.in_lookup:
                        await parent.in_lookup[name].wait()
                    elif name in parent.children:
                        dentry = await self._cached(walk, parent, name)
                    else:
                        dentry = await self._look_up(walk, parent, name)
        if dentry.inode is None:
            raise error(errno.ENOENT)
        return dentry

    async def _parent(self, walk: Walk, path: str) -> tuple[Dentry, str]:
        """link_path_walk. The target of a symbolic link has no `..`, and none is the last part of a path."""
        prefix, start = walk.thread.directory or ("", self.caches.root)
        names = path.removeprefix(prefix).split("/")
        dentry = walk.hold(start if path.startswith(prefix) else self.caches.root)
        while True:
            await self._permit(walk.thread, dentry.inode, os.X_OK)
            if len(names) == 1:
                return dentry, names[0]
            found = await self._step(walk, dentry, names.pop(0))
            if stat.S_ISLNK(found.inode.attributes.mode):
                if (target := found.inode.target) is None:
                    target = (await self._ask(walk.thread, Op.READLINK, found.inode)).decode()
                found.inode.target, names[:0] = target, target.split("/")
                continue
            walk.drop(dentry)
            dentry = found
            if not dentry.inode.is_directory:
                raise error(errno.ENOTDIR)

    async def _whole(self, walk: Walk, path: str) -> Dentry:
        return await self._step(walk, *await self._parent(walk, path))

    async def _find(self, walk: Walk, find: Callable[[Walk, str], Awaitable[Any]], path: str) -> Any:
        """filename_lookup and filename_parentat, which have a repetition of their own"""
        for revalidates in (walk.revalidates, True):
            with Walk(walk.thread, self.caches, revalidates=revalidates) as own:
                try:
                    found = await find(own, path)
                except OSError as failure:
                    if failure.errno != errno.ESTALE:
                        raise
                    stale = failure
                else:
                    walk.hold(found[0] if isinstance(found, tuple) else found)
                    return found
        raise _Final(stale)

    async def _by_path(self, thread: Thread, attempt: Callable[[Walk], Awaitable[Any]]) -> Any:
        """retry_estale"""
        first = None
        for revalidates in (False, True):
            with Walk(thread, self.caches, revalidates=revalidates) as walk:
                try:
                    return await attempt(walk)
                except _Final as final:
                    raise final.args[0] from None
                except OSError as failure:
                    is_unclear = thread.directory or not thread.shown_pid
                    if failure.errno == errno.ESTALE and isinstance(first, CannotMove) and is_unclear:
                        raise MoveInUse(*first.args) from None  # no daemon can recognise this repetition
                    if failure.errno != errno.ESTALE or revalidates:
                        raise
                    first = failure
        raise AssertionError

    # --- calls by path ---

    async def stat(self, thread: Thread, path: str) -> Attributes:
        async def attempt(walk: Walk) -> Attributes:
            return await self.attributes(thread, (await self._find(walk, self._whole, path)).inode)

        return await self._by_path(thread, attempt)

    async def chdir(self, thread: Thread, path: str) -> Dentry:
        async def attempt(walk: Walk) -> Dentry:
            dentry = await self._find(walk, self._whole, path)
            await self._permit(thread, dentry.inode, os.X_OK)
            dentry.users += 1
            return dentry

        return await self._by_path(thread, attempt)

    async def truncate(self, thread: Thread, path: str, size: int) -> None:
        async def attempt(walk: Walk) -> None:
            dentry = await self._find(walk, self._whole, path)
            await self._permit(thread, dentry.inode, os.W_OK)
            await self.setattr(thread, dentry, device.FATTR_SIZE, size)

        await self._by_path(thread, attempt)

    async def mount(self, thread: Thread, path: str) -> Dentry:
        """Mounts something on a directory. Walks do not enter it."""

        async def attempt(walk: Walk) -> Dentry:
            dentry = await self._find(walk, self._whole, path)
            dentry.is_mountpoint = True
            dentry.users += 1
            return dentry

        return await self._by_path(thread, attempt)

    async def _change(
        self, thread: Thread, opcode: Op, parent: Dentry, arguments: bytes, doubt: int, *dentries: Dentry
    ) -> bytes:
        """Sends a change of names. The error `doubt` shows that their entries are wrong."""
        try:
            reply = await self._ask(thread, opcode, parent.inode, arguments)
        except OSError as failure:
            for dentry in dentries if failure.errno == doubt else ():
                self.caches.invalidate(dentry)
            raise
        parent.inode.expires_s, parent.inode.listing = -1.0, None
        return reply

    async def make(self, thread: Thread, path: str, mode: int, target: str | None = None) -> None:
        """do_mkdirat, or with a `target` do_symlinkat"""

        async def attempt(walk: Walk) -> None:
            parent, name = await self._find(walk, self._parent, path)
            async with parent.inode.lock.held():
                try:
                    dentry = await self._last(walk, parent, name, is_forced=True)
                except OSError as failure:
                    raise _Final(failure) from None
                if dentry.inode is not None:
                    raise error(errno.EEXIST)
                await self._permit(thread, parent.inode, os.W_OK | os.X_OK)
                opcode, arguments = Op.MKDIR, device.TWO_WORDS.pack(mode, 0) + _names(name)
                if target is not None:
                    opcode, arguments = Op.SYMLINK, _names(name, target)
                reply = await self._change(thread, opcode, parent, arguments, errno.EEXIST, dentry)
                await self._add(walk, parent, name, Entry.of_name(reply))

        await self._by_path(thread, attempt)

    async def _permit_removal(self, thread: Thread, parent: Dentry, dentry: Dentry) -> None:
        """may_delete"""
        if dentry.inode is None:
            raise error(errno.ENOENT)
        await self._permit(thread, parent.inode, os.W_OK | os.X_OK)
        directory = parent.inode.attributes
        if directory.mode & stat.S_ISVTX and thread.uid not in (
            0,
            directory.uid,
            dentry.inode.attributes.uid,
        ):
            raise error(errno.EPERM)

    def _unlinked(self, dentry: Dentry) -> None:
        """fuse_entry_unlinked, and d_delete"""
        self.caches.touch(dentry.inode)
        dentry.inode.is_size_invalid, dentry.inode.is_dead = True, dentry.inode.is_directory
        self.caches.invalidate(dentry)

    async def remove(self, thread: Thread, path: str, opcode: Op) -> None:
        """do_unlinkat and do_rmdir"""

        async def attempt(walk: Walk) -> None:
            parent, name = await self._find(walk, self._parent, path)
            async with parent.inode.lock.held():
                dentry = await self._last(walk, parent, name)
                await self._permit_removal(thread, parent, dentry)
                async with dentry.inode.lock.held():
                    await self._change(thread, opcode, parent, _names(name), errno.ENOENT, dentry)
                    self._unlinked(dentry)

        await self._by_path(thread, attempt)

    async def rename(self, thread: Thread, path: str, new_path: str) -> None:
        """do_renameat2"""

        async def attempt(walk: Walk) -> None:
            parent, name = await self._find(walk, self._parent, path)
            new_parent, new_name = await self._find(walk, self._parent, new_path)
            async with AsyncExitStack() as locks:
                if parent is not new_parent:
                    await locks.enter_async_context(self.caches.rename_lock.held())
                for one in sorted(
                    dict.fromkeys((parent, new_parent)), key=lambda one: len([*one.ancestors()])
                ):
                    await locks.enter_async_context(one.inode.lock.held())
                source = await self._last(walk, parent, name)
                if source.inode is None:
                    raise error(errno.ENOENT)
                target = await self._last(walk, new_parent, new_name, is_forced=True)
                if source in new_parent.ancestors():
                    raise error(errno.EINVAL)
                if target in parent.ancestors():
                    raise error(errno.ENOTEMPTY)
                if source.inode is target.inode:
                    return
                await self._permit_removal(thread, parent, source)
                if target.inode is None:
                    await self._permit(thread, new_parent.inode, os.W_OK | os.X_OK)
                else:
                    await self._permit_removal(thread, new_parent, target)
                    await locks.enter_async_context(target.inode.lock.held())
                if source.inode.is_directory and parent is not new_parent:
                    await self._permit(thread, source.inode, os.W_OK)
                if not source.inode.is_directory or parent is not new_parent:
                    await locks.enter_async_context(source.inode.lock.held())
                arguments = device.U64.pack(new_parent.inode.number) + _names(name, new_name)
                await self._change(thread, Op.RENAME, parent, arguments, errno.ENOENT, source, target)
                new_parent.inode.expires_s, new_parent.inode.listing = -1.0, None
                source.inode.is_size_invalid = True  # its ctime, in fact
                if target.inode is not None:
                    self._unlinked(target)
                self.caches.move(source, new_parent, new_name)

        await self._by_path(thread, attempt)

    async def open(self, thread: Thread, path: str, flags: int, mode: int) -> File:
        """path_openat"""

        async def attempt(walk: Walk) -> File:
            parent, name = await self._parent(walk, path)
            if not flags & os.O_CREAT:
                return await self._open(thread, await self._step(walk, parent, name), flags)
            is_exclusive = bool(flags & os.O_EXCL)
            dentry = None if is_exclusive else await self._cached(walk, parent, name)
            if dentry is None or dentry.inode is None:
                async with parent.inode.lock.held():
                    dentry, refusal = await self._cached(walk, parent, name, is_forced=is_exclusive), None
                    if dentry is None or dentry.inode is None:
                        try:
                            await self._permit(thread, parent.inode, os.W_OK | os.X_OK)
                        except OSError as failure:
                            refusal = failure
                        thread.is_about_to_create = is_exclusive
                        try:
                            dentry = dentry or await self._look_up(walk, parent, name)
                        finally:
                            thread.is_about_to_create = False
                    if dentry.inode is None:
                        if refusal is not None:
                            raise refusal
                        return await self._create(walk, dentry, flags, mode)
            if is_exclusive:
                raise error(errno.EEXIST)
            return await self._open(thread, dentry, flags)

        return await self._by_path(thread, attempt)

    async def _create(self, walk: Walk, absent: Dentry, flags: int, mode: int) -> File:
        """fuse_create_open"""
        parent, name = absent.parent, absent.name
        flags &= ~os.O_TRUNC if flags & os.O_EXCL else -1
        arguments = device.CREATE_IN.pack(flags, stat.S_IFREG | mode) + _names(name)
        reply = await self._change(walk.thread, Op.CREATE, parent, arguments, errno.EEXIST, absent)
        dentry = await self._add(walk, parent, name, Entry.of_name(reply))
        return await self._opened(dentry, flags, reply[device.ENTRY_BYTES :])

    async def _open(self, thread: Thread, dentry: Dentry, flags: int) -> File:
        """may_open and fuse_open"""
        inode, wanted = dentry.inode, (os.R_OK, os.W_OK, os.R_OK | os.W_OK)[flags & os.O_ACCMODE]
        await self._permit(thread, inode, wanted)
        flags &= ~(os.O_CREAT | os.O_EXCL)
        opcode = Op.OPENDIR if inode.is_directory else Op.OPEN
        reply = await self._ask(thread, opcode, inode, device.TWO_WORDS.pack(flags, 0))
        if flags & os.O_TRUNC:
            inode.size = 0
            self.caches.written(inode, 0)
        file = await self._opened(dentry, flags, reply)
        if flags & os.O_TRUNC:  # handle_truncate
            async with inode.lock.held():
                inode.size = 0
                await self.caches.drop_pages(inode)
        return file

    async def _opened(self, dentry: Dentry, flags: int, reply: bytes) -> File:
        file = File(dentry, flags & ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC), reply)
        if flags & os.O_TRUNC or not file.open_flags & device.KEEP_CACHE:
            await self.caches.drop_pages(file.inode)
        return file

    # --- open files ---

    async def flush(self, thread: Thread, file: File) -> None:
        """fuse_flush"""
        if not (file.open_flags & device.NOFLUSH or file.inode.is_directory):
            await self.write_back(file)
            async with file.inode.lock.held():
                pass
            await self._ask(
                thread, Op.FLUSH, file.inode, device.RELEASE_IN.pack(file.handle, 0, 0, thread.pid)
            )

    def put(self, file: File) -> None:
        """fput. Nobody waits for the RELEASE."""

        def done(_: Request) -> None:
            self.released |= set() if file.inode.is_directory else {file.handle}
            self.caches.put_inode(file.inode)
            file.is_released.set()

        file.users -= 1
        if not file.users:
            file.inode.users += 1
            arguments = device.RELEASE_IN.pack(file.handle, file.flags, 2 * file.has_flock, file.handle)
            opcode = Op.RELEASEDIR if file.inode.is_directory else Op.RELEASE
            self.device.send(opcode, file.inode.number, arguments, done=done)
            self.caches.put(file.dentry)

    async def write_back(self, file: File) -> None:
        for index in (
            sorted({*file.inode.dirty, *file.inode.locked_pages}) if file.inode.mapped_handle else ()
        ):
            await file.inode.wait_unlocked(index)
            if failure := await self.caches.write_back(file.inode, index):
                raise failure

    async def fsync(self, thread: Thread, file: File) -> None:
        async with file.inode.lock.held():
            await self.write_back(file)
            await self._ask(thread, Op.FSYNC, file.inode, device.FSYNC_IN.pack(file.handle))

    async def flock(self, thread: Thread, file: File, operation: int) -> None:
        kind = {fcntl.LOCK_SH: 0, fcntl.LOCK_EX: 1, fcntl.LOCK_UN: 2}[operation]
        arguments = device.LOCK_IN.pack(
            file.handle, file.handle, 0, device.OFFSET_MAX, kind, thread.shown_pid, 1
        )
        await self._ask(thread, Op.SETLKW, file.inode, arguments)
        file.has_flock = True

    async def fcntl(
        self, thread: Thread, file: File, command: int, kind: int, start: int, length: int
    ) -> int | None:
        """fuse_setlk and fuse_getlk. The kernel keeps no record, so close(2) unlocks only by its FLUSH."""
        opcode = {fcntl.F_GETLK: Op.GETLK, fcntl.F_SETLK: Op.SETLK, fcntl.F_SETLKW: Op.SETLKW}[command]
        wrong_mode = {fcntl.F_RDLCK: os.O_WRONLY, fcntl.F_WRLCK: os.O_RDONLY}.get(kind)
        if opcode != Op.GETLK and file.flags & os.O_ACCMODE == wrong_mode:  # check_fmode_for_setlk
            raise error(errno.EBADF)
        end = start + length - 1 if length else device.OFFSET_MAX
        pid = 0 if opcode == Op.GETLK or kind == fcntl.F_UNLCK else thread.shown_pid
        arguments = device.LOCK_IN.pack(file.handle, thread.pid, start, end, kind, pid, 0)
        reply = await self._ask(thread, opcode, file.inode, arguments)
        return device.LOCK_OUT.unpack(reply)[2] if opcode == Op.GETLK else None

    async def list(self, thread: Thread, file: File) -> list[str]:
        """fuse_readdir, to the end"""
        inode, names, position = file.inode, list[str](), 0
        async with inode.lock.held(is_shared=True):
            if file.open_flags & device.CACHE_DIR:
                await self.attributes(thread, inode)
                if inode.listing is not None:
                    return inode.listing
            while True:
                stamp, arguments = self.caches.stamp(), IO_IN.pack(file.handle, position, PAGE, 0, 0, 0)
                if not (reply := await self._ask(thread, Op.READDIRPLUS, inode, arguments)):
                    break
                for entry, position, name in device.DIRENT.iter_unpack(reply):  # noqa: B007
                    if name not in (b".", b".."):
                        names.append(name.decode())
                        await self._link(thread, file.dentry, names[-1], Entry.of_name(entry), stamp)
            inode.listing = names if file.open_flags & device.CACHE_DIR else None
        return names

    async def _link(
        self, thread: Thread, parent: Dentry, name: str, entry: Entry, stamp: tuple[int, int]
    ) -> None:
        """fuse_direntplus_link"""
        while name in parent.in_lookup:
            await parent.in_lookup[name].wait()
        with Walk(thread, self.caches, revalidates=False) as walk:
            if (dentry := parent.children.get(name)) and dentry.inode and dentry.inode.number == entry.number:
                walk.hold(dentry).inode.lookups += 1
                await self.caches.update(dentry.inode, entry, stamp[0])
                dentry.expires_s = trio.current_time() + entry.name_s
                return
            if dentry:
                self.caches.invalidate(dentry)
            with suppress(OSError):
                await self._add(walk, parent, name, entry, stamp)

    # --- reading ---

    async def _page(self, thread: Thread, file: File, index: int) -> bytearray:
        """filemap_get_pages, which reads ahead to the end of the file"""
        inode, version = file.inode, self.caches.version
        await inode.wait_unlocked(index)
        if index in inode.pages:
            return inode.pages[index]
        indexes, pages = [index], list[bytearray]()
        while (last := indexes[-1] + 1) * PAGE < inode.size and last not in {
            *inode.pages,
            *inode.locked_pages,
        }:
            indexes.append(last)

        def done(request: Request) -> None:
            """fuse_readpages_end"""
            data, end = request.reply, index * PAGE + len(request.reply)
            if request.failure is None:
                is_short = len(data) < len(indexes) * PAGE and end < inode.size
                if is_short and version >= inode.version and not inode.is_size_unstable:
                    self.caches.touch(inode)
                    inode.size = end
                pages.extend(
                    bytearray(data[at * PAGE :][:PAGE].ljust(PAGE, b"\0")) for at in range(len(indexes))
                )
                inode.pages.update(zip(indexes, pages, strict=True))
            for one in indexes:
                inode.locked_pages.pop(one).set()

        inode.locked_pages.update({one: trio.Event() for one in indexes})
        version, arguments = (
            self.caches.version,
            IO_IN.pack(file.handle, index * PAGE, len(indexes) * PAGE, 0, 0, 0),
        )
        await self._world.preempt()
        request = self.device.send(Op.READ, inode.number, arguments, thread.uid, thread.shown_pid, done)
        await request.is_answered.wait()
        await self._world.reach(thread.name, "after READ")
        await self._world.preempt()
        if request.failure is not None:
            raise request.failure
        return pages[0]

    async def splice(self, thread: Thread, file: File, count: int) -> bytes:
        """filemap_read and filemap_splice_read, which ask for no size"""
        data = b""
        while len(data) < count and file.position < file.inode.size:
            index, at = divmod(file.position, PAGE)
            page = await self._page(thread, file, index)
            piece = page[at : at + max(0, min(count - len(data), file.inode.size - file.position))]
            data, file.position = data + piece, file.position + len(piece)
        return data

    async def read(self, thread: Thread, file: File, count: int) -> bytes:
        """fuse_file_read_iter"""
        if not file.open_flags & device.DIRECT_IO:
            await self.attributes(thread, file.inode, file)
            return await self.splice(thread, file, count)
        arguments = IO_IN.pack(
            file.handle, file.position, count, device.READ_LOCKOWNER, thread.pid, file.flags
        )
        data = await self._ask(thread, Op.READ, file.inode, arguments)
        file.position += len(data)
        return data

    async def map(self, file: File) -> None:
        """fuse_file_mmap"""
        if file.open_flags & device.DIRECT_IO:
            await self.caches.drop_pages(file.inode)

    async def fault(self, thread: Thread, file: File, index: int, *, writes: bool = False) -> bytearray:
        """filemap_fault. EFAULT stands for SIGBUS."""
        inode, page = file.inode, None
        while page is None or inode.pages.get(index) is not page or index in inode.locked_pages:
            if index * PAGE >= inode.size:
                raise error(errno.EFAULT)
            page = await self._page(thread, file, index)
        if index * PAGE >= inode.size:
            raise error(errno.EFAULT)
        if writes:
            inode.dirty.add(index)
            inode.mapped_handle = file.handle
        return page

    # --- writing ---

    async def _write(self, thread: Thread, file: File, offset: int, data: bytes) -> None:
        arguments = IO_IN.pack(file.handle, offset, len(data), 0, thread.pid, file.flags) + data
        assert device.TWO_WORDS.unpack(await self._ask(thread, Op.WRITE, file.inode, arguments))[0] == len(
            data
        )

    async def write(self, thread: Thread, file: File, data: bytes) -> None:
        """fuse_direct_write_iter and fuse_perform_write"""
        inode = file.inode
        async with inode.lock.held():
            start = file.position = inode.size if file.flags & os.O_APPEND else file.position
            try:
                if file.open_flags & device.DIRECT_IO:
                    await self.caches.drop_pages(inode, start, start + len(data))
                    await self._write(thread, file, start, data)
                    file.position += len(data)
                    return
                inode.is_size_unstable = inode.size < start + len(data)
                while file.position < start + len(data):
                    file.position += await self._write_pages(thread, file, data[file.position - start :])
            finally:
                self.caches.written(inode, file.position if file.position > start else 0)
                inode.is_size_unstable = False

    async def _write_pages(self, thread: Thread, file: File, data: bytes) -> int:
        """fuse_fill_write_pages, which stops at a page that it cannot bring up to date"""
        inode, count, locked = file.inode, 0, None
        while count < len(data) and locked is None:
            index, at = divmod(file.position + count, PAGE)
            piece = data[count : count + PAGE - at]
            await inode.wait_unlocked(index)
            if index in inode.pages or len(piece) == PAGE:
                inode.pages.setdefault(index, bytearray(PAGE))[at : at + len(piece)] = piece
            else:
                locked = inode.locked_pages[index] = trio.Event()
            count += len(piece)
        try:
            await self._write(thread, file, file.position, data[:count])
        except OSError:
            for one in range(file.position // PAGE, index + 1):
                inode.pages.pop(one, None)
            raise
        finally:
            if locked is not None:
                inode.locked_pages.pop(index).set()
        return count

    async def copy(self, thread: Thread, source: File, target: File) -> int:
        """fuse_copy_file_range of all that is left, which generic_copy_file_checks ends at the known size"""
        inode, count = target.inode, source.inode.size - source.position
        if count <= 0:
            return 0
        arguments = device.COPY_IN.pack(
            source.handle, source.position, inode.number, target.handle, target.position, count, 0
        )
        try:
            async with inode.lock.held():
                reply = await self._ask(thread, Op.COPY_FILE_RANGE, source.inode, arguments)
                count = device.TWO_WORDS.unpack(reply)[0]
                await self.caches.drop_pages(inode, target.position)
                source.position, target.position = source.position + count, target.position + count
                self.caches.written(inode, target.position)
                return count
        except OSError as failure:
            if failure.errno not in (errno.EOPNOTSUPP, errno.EXDEV):
                raise
        if data := await self.splice(thread, source, count):
            await self.write(thread, target, data)
        return len(data)


class _Final(Exception):
    """Carries an error after which the kernel does not repeat the call."""
