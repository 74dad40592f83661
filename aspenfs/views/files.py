"""files/: the POSIX file system of `filesystem/` as a tree.

Belongs here: state of this mount that ends with it: open handles, access times that are not written yet
(relatime, no commit per read), and the last attributes of inodes that were deleted while the kernel still
knew them. Everything else is in the store. Not here: what an open file does (`files_open.py`).

With several nodes a transaction suspends, and other transactions may be applied meanwhile. So the attributes
in a reply are read when the reply is made, with no await after it.
"""

import os
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.filesystem import layout
from aspenfs.filesystem.attributes import AttributeOperations, without_set_ids
from aspenfs.filesystem.births import Births
from aspenfs.filesystem.content import Content
from aspenfs.filesystem.lock_table import Lock
from aspenfs.filesystem.locks import Locks
from aspenfs.filesystem.namespace import Namespace, Removed
from aspenfs.filesystem.orphans import Orphans
from aspenfs.filesystem.ranges import Ranges
from aspenfs.filesystem.renaming import RENAME_EXCHANGE, rename
from aspenfs.filesystem.volume import ATTEMPTS, Volume, conflict
from aspenfs.filesystem.write_behind import WriteBehind
from aspenfs.filesystem.writing import Writer
from aspenfs.kv.types import Event, Record
from aspenfs.kv.watch import Signal
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.permissions import check_change, check_found, check_owner, in_group
from aspenfs.vfs.tree import (
    Attr,
    Caller,
    Invalidation,
    OpenFile,
    SetAttr,
    Tree,
    Usage,
)
from aspenfs.views.files_open import OpenInode

REFUSED_NS: Final = 10**9  # the kernel tries again at once, but its LOOKUP may have to wait
REFUSED_MAX: Final = 1000
DAY_NS: Final = 24 * 3600 * 10**9
INODES_MAX: Final = (1 << 48) - 1
# A new file that is opened with one of these flags is committed before open(2) returns: appends need the end
# of the file, and the others need each write on disk.
COMMITTED: Final = os.O_APPEND | os.O_SYNC | os.O_DSYNC


_OWNER: Final = ("uid", "gid")
_NO_NAME: Final = layout.I64(0)  # how the value of an inode begins when its nlink is 0
_new = tuple.__new__  # half the cost of a NamedTuple's own constructor
_unpack_inode: Callable[[bytes], layout.Inode] = layout.INODE.unpack_from  # type: ignore[assignment]


def to_attr(ino: int, inode: layout.Inode) -> Attr:
    """stat(2) of an inode; a directory's size is its number of entries."""
    nlink, size, allocated, entries, atime, mtime, ctime, mode, uid, gid, rdev, _, _, _ = inode
    if mode & 0o170000 == 0o040000:
        size = entries
    blocks = (allocated + 511) >> 9
    return _new(Attr, (ino, mode, nlink, uid, gid, rdev, size, blocks, atime, mtime, ctime))


class FilesTree(Tree):
    """The file system as the kernel sees it. `usage` gives the size and the free space of the disk."""

    name = "files"
    root = layout.ROOT
    keyspaces = (layout.INODE_PREFIX[:2],)
    writable = True
    entry_timeout_s = attr_timeout_s = negative_timeout_s = 3600.0  # all changes pass through this daemon

    def __init__(
        self,
        volume: Volume,
        usage: Callable[[], Usage],
        mount: Mount | None = None,
        *,
        atime: bool = True,
        early_create: bool = True,
    ) -> None:
        """`early_create`: open(2) may return before a new file is committed; close(2) then waits for it."""
        self.volume, self.store, self.usage, self.keep_atime = volume, volume.store, usage, atime
        self.mount = mount = mount or Mount()
        self.early_create = early_create
        self.content = Content(volume)
        self.names = Namespace(volume, self.content, self.is_open, mount.knows)
        self.births = Births(volume, self.names, self._create_failed)
        self.writer = Writer(volume, self.content, self.births)
        self.ranges = Ranges(volume, self.content, self.writer)
        self.writes = WriteBehind(volume, self.writer, mount)
        self.orphans = Orphans(volume, self.content, self.is_open, mount.knows)
        self.locks = Locks(volume, self.orphans.session, self._all_written)
        self.attributes = AttributeOperations(volume)
        self.open_counts: dict[int, int] = {}
        # (inode, thread) -> how often that has it open for writing, and has not closed it
        self.writers: dict[tuple[int, int], int] = {}
        self.refused_once: dict[int, int] = {}  # thread -> when its open was refused: see `_admit_orphan`
        self.mappable: dict[int, int] = {}  # how often a file is open so that it may be mapped for writing
        self.unnamed: set[int] = set()  # made without a name, which they may yet get
        self.ghosts: dict[int, Attr] = {}  # no row any more, but the kernel may still ask
        self.atimes: dict[int, int] = {}
        # The directory that was last listed in one go, its revision then, and its entries: a change of any of
        # them changes the directory too.
        self.just_listed: tuple[int, int, dict[bytes, int]] = 0, 0, {}

    @property
    def origin(self) -> object:
        return self.volume

    def is_open(self, ino: int) -> bool:
        return ino in self.open_counts

    # --- reading ---

    async def settled(self, ino: int) -> None:
        if self.births.children:
            await self.births.wait_committed(ino)

    async def _named(self, parent: int, name: bytes) -> None:
        if self.births.children:
            await self.births.named(parent, name)

    async def _written(self, parent: int, name: bytes) -> None:
        """Before a file gets another name: returns when earlier writes and changes of it are committed."""
        if self.writes.files:
            with suppress(errors.NotFound):
                await self.writes.wait_committed(self.names.find(parent, name)[0])

    async def lookup(self, parent: int, name: bytes) -> Attr:
        await self._named(parent, name)
        ino, _ = self.names.find(parent, name)
        settled = 0
        while ino in self.writes.files and ino != settled:
            await self.writes.wait_committed(ino)
            settled = ino
            ino, _ = self.names.find(parent, name)
        return self._attr(ino)

    async def getattr(self, ino: int) -> Attr:
        children = self.births.children
        if ino in self.writes.files or ino in children:
            expected = self._expected(ino)
            if expected is not None:
                return self._shown(ino, expected)
            await self.settled(ino)
            await self.writes.wait_committed(ino)
        attr = self._attr(ino)
        if children and stat.S_ISDIR(attr.mode):
            # It is asked for on the way to each file that is made in it, and does not wait for those.
            count, made = self.births.inside(ino)
            if count:
                attr = attr._replace(size=attr.size + count, mtime_ns=made, ctime_ns=made)
        return attr

    def entry_is(self, parent: int, name: bytes, ino: int) -> bool:
        if self.births.entry_is(parent, name, ino):
            return True
        row = self.store.get(layout.dirent_key(parent, name))
        return row is not None and layout.DIRENT.unpack(row.value)[0] == ino

    def size_of(self, ino: int) -> int:
        return self.volume.opened(ino).size

    def _attr(self, ino: int) -> Attr:
        record = self.store.get(layout.INODE_PREFIX + ino.to_bytes(8, "big"))
        if record is None:
            ghost = self.ghosts.get(ino)
            if ghost is None:
                raise errors.NotFound(f"inode {ino}")
            return ghost
        return self._shown(ino, _unpack_inode(record[0]))

    def _shown(self, ino: int, inode: layout.Inode) -> Attr:
        """The attributes with the access time of reads on this node that is not written yet."""
        attr = to_attr(ino, inode)
        if ino in self.atimes:
            return attr._replace(atime_ns=max(attr.atime_ns, self.atimes[ino]))
        return attr

    def birth_time_ns(self, ino: int) -> int:
        record, child = self.store.get(layout.inode_key(ino)), self.births.children.get(ino)
        if record is not None:
            return layout.unpack_inode(record.value).birth_time
        return 0 if child is None else child.birth.inode.birth_time

    async def readlink(self, ino: int) -> bytes:
        record = self.store.get(layout.inode_key(ino))
        if record is None:
            raise errors.Stale(f"inode {ino} is gone")
        self.was_read(ino, layout.unpack_inode(record.value))
        return record.value[layout.TARGET :]

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        """Stale if a rename or unlink came between the kernel's lookup and this call: it looks up again."""
        if self.births.children:
            await self.births.wait_committed(ino)
        # First, so that an unlink of the last name from now on leaves an orphan.
        handle = self._handle(ino, flags, caller)
        try:
            record = self.store.get(layout.INODE_PREFIX + ino.to_bytes(8, "big"))
            if record is None:
                raise errors.Stale(f"inode {ino} is gone")
            if record[0].startswith(_NO_NAME):
                self._admit_orphan(ino, flags, caller)
            elif self.refused_once:
                self.refused_once.pop(caller.pid, None)
            if ino in self.names.deleting:
                await self.names.keep(ino)
            if flags & os.O_TRUNC:
                await self.writes.wait_committed(ino)
                await self.content.truncate(ino, 0)
                await self.attributes.drop_privileges(ino, set_ids=caller.uid != 0)
        except BaseException:
            self.released(handle)
            raise
        return handle

    def _admit_orphan(self, ino: int, flags: int, caller: Caller) -> None:
        """Before an inode without a name is opened. Stale: nothing holds it, so it may be about to end.

        The first open for writing is refused with Stale too, if nobody else has the file open: the name may
        lead to a new file by now, and what is written to this one would be lost. The kernel then looks the
        name up again. If the same thread comes back within a second, it may open the file."""
        if not self.orphans.may_open(ino):
            raise errors.Stale(f"inode {ino} is gone")
        if not flags & os.O_ACCMODE or self.open_counts[ino] > 1:
            return
        now = self.volume.monotonic_ns()
        refused = self.refused_once.pop(caller.pid, None)
        if refused is not None and now - refused < REFUSED_NS:
            return
        if len(self.refused_once) >= REFUSED_MAX:
            self.refused_once.clear()
        self.refused_once[caller.pid] = now
        raise errors.Stale(f"inode {ino} has lost its name")

    def _handle(self, ino: int, flags: int, caller: Caller) -> OpenInode:
        self.open_counts[ino] = self.open_counts.get(ino, 0) + 1
        if flags & os.O_ACCMODE == os.O_RDWR:
            self.mappable[ino] = self.mappable.get(ino, 0) + 1
        handle = OpenInode(self, ino, flags, unprivileged=caller.uid != 0)
        if flags & os.O_ACCMODE and caller.pid:  # 0: somebody whom this process can not see
            handle.writer = writer = ino, caller.pid
            self.writers[writer] = self.writers.get(writer, 0) + 1
        return handle

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        if behind is None:
            record = self.store.get(layout.inode_key(ino))
            if record is None:
                return (), None
            inode = layout.unpack_inode(record.value)
            if not stat.S_ISDIR(inode.mode):
                raise errors.NotADirectory(f"inode {ino}")
            self.was_read(ino, inode)
        entries = self.names.entries(ino, behind, limit)
        if behind is None and len(entries) < limit:
            assert record is not None  # it is a directory
            self.just_listed = ino, record.mod_revision, {name: child for name, child, _ in entries}
        names = [entry[0] for entry in entries]
        return names, names[-1] if len(names) == limit else None

    def listing_version(self, ino: int) -> int | None:
        record = self.store.get(layout.inode_key(ino))
        return None if record is None else record.mod_revision

    async def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None]:
        directory, revision, children = self.just_listed
        for child in self.writes.files.keys() & children.values():
            await self.writes.wait_committed(child)
        record = self.store.get(layout.inode_key(ino))
        if directory != ino or record is None or record.mod_revision != revision:
            return await super().lookup_all(ino, names)
        found: list[Attr | None] = []
        for name in names:
            try:
                found.append(self._attr(children[name]))
            except (KeyError, errors.NotFound):
                found.append(None)
        return found

    async def statfs(self) -> Usage:
        count = self.volume.inode_count()
        return self.usage()._replace(inodes=INODES_MAX, inodes_free=INODES_MAX - count)

    def check_room(self, ino: int, length: int) -> None:
        """NoSpace if the disk of this node certainly has no room for `length` more bytes of a file."""
        usage, held = self.usage(), self.volume.opened(ino).allocated
        if length - min(length, held) > usage.blocks_free * usage.block_bytes:
            raise errors.NoSpace(f"{length} bytes are more than the disk of the state directory has")

    def was_read(self, ino: int, inode: layout.Inode) -> None:
        """relatime: the access time moves only if it is not newer than a change, or a day old."""
        if not self.keep_atime:
            return
        atime = self.atimes.get(ino, inode.atime)
        now = self.volume.now()
        if atime <= inode.mtime or atime <= inode.ctime or now - atime > DAY_NS:
            self.atimes[ino] = now

    # --- changing ---

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        ghost = self.ghosts.get(ino)
        owner = None  # who must still be it when the change is made
        if caller.uid and self.mount.owners_shown:
            attr = ghost or self._attr_expected(ino)
            wanted = check_change(attr, wanted, caller, self.volume.now())
            owner = caller.uid if caller.uid == attr.uid else None
        if ghost is not None:
            self.ghosts[ino] = ghost = _changed(ghost, wanted, self.volume.now())
            return ghost
        size, change = wanted.size, _changes(wanted)
        if size is None and self._tells_at_close(ino, caller):
            inode = self._expected(ino)
            # With extended attributes there may be an access control list to change, too.
            if inode is not None and not ("mode" in change and inode.flags & layout.HAS_XATTRS):
                self.writes.change(ino, change)
                self._read_as_of(ino, wanted)
                return await self.getattr(ino)
        await self.settled(ino)
        if self.writes.files:
            await self.writes.wait_committed(ino)
        inode = None
        # Owner first, size, then times and mode, which also undo what a size change did to the times.
        if size is not None:
            owners: dict[str, int] = {name: change.pop(name) for name in _OWNER if name in change}
            if owners:
                await self.attributes.change(ino, owners, owner)
            inode = await self.content.truncate(ino, size)
            await self.attributes.drop_privileges(ino, set_ids=caller.uid != 0)
        if change or size is None:  # chown(path, -1, -1) changes ctime alone
            inode = await self.attributes.change(ino, change, owner)
        self._read_as_of(ino, wanted)
        return self._attr(ino) if inode is None else self._now(ino, inode)

    async def before_write(self, ino: int, unprivileged: bool) -> None:
        """Removes from a file what would give the new content more rights: capabilities and, if the writer is
        `unprivileged`, set-user-ID and set-group-ID bits. The kernel does this for writes to its pages, but
        by its cached attributes, which may be old; it does not do it for direct I/O."""
        child = self.births.children.get(ino)
        record = self.store.get(layout.inode_key(ino))
        if record is not None:
            inode = layout.unpack_inode(record.value)
        elif child is not None:
            inode = child.birth.inode
        else:
            return  # the write tells
        mode = self.writes.mode(ino, inode.mode) if unprivileged else 0
        if without_set_ids(mode) != mode or self.attributes.lends(ino, inode):
            await self.settled(ino)
            await self.writes.wait_committed(ino)
            await self.attributes.drop_privileges(ino, set_ids=unprivileged)

    def _attr_expected(self, ino: int) -> Attr:
        """The attributes with this node's uncommitted changes, if they can be predicted. Stale."""
        inode = self._expected(ino)
        if inode is not None:
            return to_attr(ino, inode)
        try:
            return self._attr(ino)
        except errors.NotFound as error:
            raise errors.Stale(str(error)) from None

    def _read_as_of(self, ino: int, wanted: SetAttr) -> None:
        if wanted.atime_ns is not None:
            self.atimes.pop(ino, None)

    def is_under_way(self, ino: int) -> bool:
        if ino in self.writes.files:
            return True
        children = self.births.children
        return bool(children) and (ino in children or self.births.inside(ino)[0] > 0)

    def _tells_at_close(self, ino: int, caller: Caller) -> bool:
        """Whether a change by `caller` may return before its commit: the caller has the file open with
        uncommitted writes, so close(2) will report the error of both."""
        early = self.early_create and self.mount.sends_flush and not self.store.alone
        under_way = ino in self.writes.files or ino in self.births.children
        return early and under_way and (ino, caller.pid) in self.writers and self.writes.has_room(ino)

    def _expected(self, ino: int) -> layout.Inode | None:
        """The inode with this node's uncommitted changes; None if they cannot be predicted. Programs on this
        node get it without waiting for the commit, because local programs made those changes."""
        record = self.store.get(layout.inode_key(ino))
        child = self.births.children.get(ino)
        if record is not None:
            return self.writes.expected(ino, layout.unpack_inode(record.value))
        return None if child is None else self.writes.expected(ino, child.birth.inode)

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        for _ in range(ATTEMPTS):
            try:
                return await self._create(parent, name, stat.S_IFREG | mode & 0o7777, flags, caller)
            except errors.AlreadyExists:
                if flags & os.O_EXCL:
                    raise
            await self.mount.barrier()  # the file is opened: show what other nodes have closed by now
            try:
                found = self._attr(self.names.find(parent, name)[0])
            except errors.NotFound:
                continue  # it went meanwhile
            if not stat.S_ISREG(found.mode):
                raise errors.Stale(f"{name!r} has come meanwhile, and is no regular file")
            check_found(found, flags, caller, owners_shown=self.mount.owners_shown)
            try:
                handle = await self.open(found.ino, flags, caller)
                return self._attr(found.ino), handle
            except (errors.NotFound, errors.Stale):
                continue
        raise conflict("create")

    async def _create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        ino = await self.volume.new_id()
        handle = self._handle(ino, flags, caller)  # first: others may remove it as soon as it is there
        try:
            # O_EXCL takes a lock, which a change of leader must not undo: it waits for its commit.
            if self.early_create and self.mount.sends_flush and not flags & (COMMITTED | os.O_EXCL):
                begun = self.births.begin(parent, name, mode, caller.uid, caller.gid, ino)
                if begun is not None:
                    return to_attr(ino, begun), handle
            _, inode = await self.names.make(parent, name, mode, caller.uid, caller.gid, ino=ino)
        except BaseException:
            self.released(handle)
            raise
        return self._now(ino, inode), handle

    async def make_unnamed(self, parent: int, mode: int, flags: int, caller: Caller) -> tuple[Attr, OpenFile]:
        ino = await self.volume.new_id()
        handle = self._handle(ino, flags, caller)
        try:
            mode = stat.S_IFREG | mode & 0o7777
            inode = await self.names.make_unnamed(parent, mode, caller.uid, caller.gid, ino)
        except BaseException:
            self.released(handle)
            raise
        self.orphans.removed(ino)
        if not flags & os.O_EXCL:
            self.unnamed.add(ino)
        return self._now(ino, inode), handle

    def _create_failed(self, ino: int, parent: int, name: bytes, error: errors.AspenError) -> None:
        """A file that was created early does not exist after all: its open handles report the error, and the
        kernel drops the name."""
        self.writes.failed(ino, error)
        self.mount.invalidate_entry(parent, name)

    async def mknod(self, parent: int, name: bytes, mode: int, rdev: int, caller: Caller) -> Attr:
        return self._now(*await self.names.make(parent, name, mode, caller.uid, caller.gid, rdev))

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Attr:
        mode = stat.S_IFDIR | mode & 0o7777
        return self._now(*await self.names.make(parent, name, mode, caller.uid, caller.gid))

    async def symlink(self, parent: int, name: bytes, target: bytes, caller: Caller) -> Attr:
        mode = stat.S_IFLNK | 0o777
        return self._now(*await self.names.make(parent, name, mode, caller.uid, caller.gid, 0, target))

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        await self.settled(ino)
        await self.writes.wait_committed(ino)
        inode = await self.names.link(ino, parent, name, first=ino in self.unnamed)
        if ino in self.unnamed:
            self.unnamed.discard(ino)
            self.orphans.over(ino)
        return self._now(ino, inode)

    def _now(self, ino: int, inode: layout.Inode) -> Attr:
        """The attributes of an inode after our transaction, which left it as `inode`. Other nodes may have
        changed or deleted it since that was applied."""
        if self.store.alone:
            return to_attr(ino, inode)
        if self.store.get(layout.inode_key(ino)) is None and ino not in self.ghosts:
            self.ghosts[ino] = to_attr(ino, inode)._replace(nlink=0)
        return self._attr(ino)

    async def unlink(self, parent: int, name: bytes) -> None:
        await self._named(parent, name)
        self._removed(await self.names.unlink(parent, name))

    async def rmdir(self, parent: int, name: bytes) -> None:
        await self._named(parent, name)
        self._removed(await self.names.rmdir(parent, name))

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        await self._named(parent, name)
        await self._named(new_parent, new_name)
        await self._written(parent, name)
        if flags & RENAME_EXCHANGE:
            await self._written(new_parent, new_name)
        owner = (0, 0) if caller is None else (caller.uid, caller.gid)
        removed = await rename(self.names, parent, name, new_parent, new_name, flags, owner)
        if removed is not None:
            self._removed(removed)

    def _removed(self, removed: Removed) -> None:
        ino, inode, gone = removed
        if gone:
            self.ghosts[ino] = to_attr(ino, inode)
            self.atimes.pop(ino, None)
        elif not inode.nlink:
            self.orphans.removed(ino)

    def on_change(self, event: Event, own: bool) -> None:
        key, record, previous = event
        kind = key[:3]
        if kind == layout.INODE_PREFIX:
            if record is None and previous is not None:
                ino = int.from_bytes(key[3:11], "big")
                self.atimes.pop(ino, None)
                if self.mount.knows(ino) and ino not in self.ghosts:
                    self.ghosts[ino] = to_attr(ino, _unpack_inode(previous.value))._replace(nlink=0)
        elif kind == layout.ORPHAN_PREFIX or kind == layout.SESSION_PREFIX:
            self.orphans.on_change(event)
        if kind == layout.LOCK_PREFIX or kind == layout.SESSION_PREFIX:
            self.locks.on_change(event)

    def replaced(self) -> None:
        self.orphans.state_replaced()
        self.locks.state_replaced()

    # --- locks ---

    async def _all_written(self, ino: int) -> None:
        if self.births.children:
            await self.births.wait_committed(ino)
        if self.writes.files:
            await self.writes.wait_committed(ino)

    async def lock(self, ino: int, wanted: Lock, *, waits: bool) -> None:
        await self.locks.lock(ino, wanted, waits=waits, readable=partial(self.mount.wait_invalidated, ino))

    async def unlock(self, ino: int, owner: Lock) -> None:
        await self.locks.unlock(ino, owner)

    def lock_now(self, ino: int, wanted: Lock, *, waits: bool) -> bool:
        return self.locks.lock_now(ino, wanted, waits=waits)

    def unlock_now(self, ino: int, owner: Lock) -> bool:
        return self.locks.unlock_now(ino, owner)

    def may_have_locks(self, ino: int) -> bool:
        return self.locks.may_have(ino)

    def blocking_lock(self, ino: int, wanted: Lock) -> Lock | None:
        return self.locks.blocking_lock(ino, wanted)

    def release_locks(self, ino: int, *, owner: int = 0, handle: int = 0) -> Signal | None:
        return self.locks.released(ino, handle) if handle else self.locks.closed(ino, owner)

    # --- extended attributes ---

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        if self.births.has_no_attributes(ino):  # the kernel asks for security.capability at each write
            raise errors.NoAttribute(name)
        await self.settled(ino)
        return self.attributes.get(ino, name)

    def has_default_acl(self, ino: int) -> bool:
        return self.attributes.has_default_acl(ino)

    async def listxattr(self, ino: int) -> Sequence[bytes]:
        await self.settled(ino)
        return self.attributes.list(ino)

    async def setxattr(self, ino: int, name: bytes, value: bytes, caller: Caller | None = None) -> None:
        await self.settled(ino)
        await self.writes.wait_committed(ino)  # a mode that was set before
        keeps_group = self._may_set_acl(ino, name, caller)
        await self.attributes.set(ino, name, value, keeps_group=keeps_group)

    def _may_set_acl(self, ino: int, name: bytes, caller: Caller | None) -> bool:
        """NotPermitted, as for a mode (`check_change`); whether a set-group-ID bit is kept."""
        if caller is None or not caller.uid or not self.mount.owners_shown or not name.startswith(b"system."):
            return True
        attr = self._attr_expected(ino)
        check_owner(attr, caller)
        return in_group(caller, attr.gid)

    async def removexattr(self, ino: int, name: bytes, caller: Caller | None = None) -> None:
        await self.settled(ino)
        await self.writes.wait_committed(ino)
        self._may_set_acl(ino, name, caller)
        try:
            await self.attributes.remove(ino, name)
        except errors.NoAttribute:
            if not name.startswith(b"system."):
                raise  # an access control list that says nothing is as good as none

    # --- life ---

    async def sync(self) -> None:
        await self.births.wait_all_committed()
        await self.flush_atimes()
        await self.store.committed()

    def closed(self, handle: OpenInode) -> None:
        """A descriptor of the handle is closed. If it was the caller's last one, no later error can reach
        it."""
        writer, handle.writer = handle.writer, None
        if writer is not None:
            self.writers[writer] -= 1
            if not self.writers[writer]:
                del self.writers[writer]

    def released(self, handle: OpenInode) -> None:
        self.closed(handle)
        ino = handle.ino
        if handle.flags & os.O_ACCMODE == os.O_RDWR:
            self.mappable[ino] -= 1
            if not self.mappable[ino]:
                del self.mappable[ino]
        left = self.open_counts[ino] - 1
        if left:
            self.open_counts[ino] = left
            return
        del self.open_counts[ino]
        self.unnamed.discard(ino)
        self.writes.failures.pop(ino, None)
        self.locks.lost.pop(ino, None)
        if not self.mount.knows(ino):
            self.orphans.unused(ino)

    def forgotten(self, ino: int) -> None:
        self.ghosts.pop(ino, None)
        if not self.is_open(ino):
            self.orphans.unused(ino)

    async def flush_atimes(self) -> None:
        """Writes the access times that reads have moved."""
        inos = list(self.atimes)
        for at in range(0, len(inos), TXN_OPS_MAX):
            # They stay in memory until they are written: else stat(2) would show time going back.
            some = {ino: self.atimes[ino] for ino in inos[at : at + TXN_OPS_MAX] if ino in self.atimes}
            if await self.attributes.record_reads(some):
                for ino, atime in some.items():
                    if self.atimes.get(ino) == atime:
                        del self.atimes[ino]
            await self.volume.breathe()

    async def reap(self, most: int = 64) -> int:
        """Deletes up to `most` orphans that no node holds any more; how many it deleted."""
        return await self.orphans.reap(most)

    def parent_of(self, ino: int) -> int:
        return self.volume.directory(ino).parent

    def invalidations(self, event: Event) -> Iterable[Invalidation]:
        key = event.key
        kind = key[:3]
        ino = int.from_bytes(key[3:11], "big")
        if kind == layout.DIRENT_PREFIX:
            previous = event.previous
            child = 0 if previous is None else layout.DIRENT.unpack(previous.value)[0]
            yield Invalidation(parent=ino, name=key[11:], child=child)
            yield Invalidation(ino=ino)
        elif kind == layout.INODE_PREFIX:
            if not _was_read(event):
                yield Invalidation(ino=ino, data=_size(event.record) != _size(event.previous))
        elif kind == layout.XATTR_PREFIX:
            yield Invalidation(ino=ino)
        elif kind == layout.EXTENT_PREFIX:
            yield Invalidation(ino=ino, data=True)


def _was_read(event: Event) -> bool:
    """Whether only an access time has changed. Then nothing is invalidated: an invalidation during a read(2)
    makes the kernel go on with the old size, which a process with a lock must not see."""
    record, previous = event.record, event.previous
    if record is None or previous is None:
        return False
    before, now = previous.value, record.value
    return before[: layout.ATIME] == now[: layout.ATIME] and before[layout.MTIME :] == now[layout.MTIME :]


def _size(record: Record | None) -> bytes | None:
    return None if record is None else record.value[layout.SIZE : layout.SIZE + 8]


def _changes(wanted: SetAttr) -> dict[str, int]:
    mode, uid, gid, _, atime, mtime, ctime = wanted
    some = {"mode": mode, "uid": uid, "gid": gid, "atime": atime, "mtime": mtime, "ctime": ctime}
    return {name: value for name, value in some.items() if value is not None}


def _changed(attr: Attr, wanted: SetAttr, now: int) -> Attr:
    """setattr of an inode that is deleted, and of which only these attributes are left."""
    fields = {
        field: value
        for field, value in zip(SetAttr._fields, wanted, strict=True)
        if value is not None and field != "mode"
    }
    if wanted.mode is not None:
        fields["mode"] = stat.S_IFMT(attr.mode) | wanted.mode
    return attr._replace(**{"ctime_ns": now, **fields})
