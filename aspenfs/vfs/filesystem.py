"""A mounted file system: trees side by side, inode numbers, lookup counts and open files, as FUSE has them.

The kernel's number of an inode (`inode`) is `[16 bits tree][48 bits number in the tree]`; the latter is
called `ino`. Tree 0 is the root directory, which lists the others. A mount of a subtree has one directory of
a tree as its root instead. Number 1 is always the root.

Lookup counts (fuse(4), FUSE_FORGET): each reply that carries an entry (lookup, mknod, mkdir, symlink, link,
create, readdirplus) counts the inode up, FORGET counts it down. `Tree.forgotten` is called when the count is
0 and no handle is open. Directories have no handles: the kernel does not forget one that somebody has open.
"""

import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from aspenfs import errors
from aspenfs.filesystem.lock_table import Lock
from aspenfs.kv.types import Event
from aspenfs.kv.watch import Signal
from aspenfs.vfs.coherence import UNCACHED, CacheTimeouts, Coherence
from aspenfs.vfs.dirents import PAGE_BYTES
from aspenfs.vfs.listings import Listings
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Attr, Caller, Invalidation, OpenFile, SetAttr, Tree, Usage

ROOT_INODE: Final = 1
NODE_BITS: Final = 48
NODE_MASK: Final = (1 << NODE_BITS) - 1
HELD_NAMES_A_STEP: Final = 128
KNOWN_KEPT: Final = 1 << 16  # inodes for which the table's memory is kept, whatever the kernel forgets
# A state that lags behind the others may be the reason for these; see `_sure`.
REFUSALS: Final = (
    errors.NotFound,
    errors.AlreadyExists,
    errors.NotADirectory,
    errors.IsADirectory,
    errors.DirectoryNotEmpty,
    errors.InvalidArgument,  # a loop
    errors.TooManyLinks,
    errors.NoAttribute,
    errors.NotPermitted,
    errors.Stale,
    errors.WouldBlock,
)
Result = TypeVar("Result")


class RootTree(Tree):
    """The root directory of a whole mount: one entry per tree, nothing else, nothing to change."""

    root = ROOT_INODE
    entry_timeout_s = attr_timeout_s = 3600.0
    shows_store = False

    def __init__(self, trees: Sequence[Tree], now_ns: int) -> None:
        self.trees = {tree.name.encode(): tree for tree in trees}
        self.attr = Attr(
            ROOT_INODE, stat.S_IFDIR | 0o755, 2 + len(trees), 0, 0, 0, len(trees), 0, *[now_ns] * 3
        )

    async def getattr(self, ino: int) -> Attr:
        return self.attr

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        return list(self.trees), None

    def listing_version(self, ino: int) -> int | None:
        return 0

    async def statfs(self) -> Usage:
        return await next(iter(self.trees.values())).statfs()


class Handle:
    """An open file of the kernel's."""

    __slots__ = ("inode", "target", "tree")

    def __init__(self, tree: Tree, inode: int, target: OpenFile) -> None:
        self.tree, self.inode, self.target = tree, inode, target


class _TreeMount(Mount):
    """The `Mount` of one tree. `base`: the upper bits of its inode numbers."""

    def __init__(self, filesystem: "FileSystem", base: int) -> None:
        self._filesystem, self._coherence, self._base = filesystem, filesystem.coherence, base
        self.owners_shown = filesystem.owners_shown

    @property
    def sends_flush(self) -> bool:
        return not self._coherence.flush_omitted

    def inode_of(self, ino: int) -> int:
        inode = self._base | ino
        return ROOT_INODE if inode == self._filesystem.root_number else inode

    def knows(self, ino: int) -> bool:
        return self._base | ino in self._filesystem.known

    def invalidate_data(self, ino: int) -> None:
        self._coherence.inode_changed(self.inode_of(ino), True)

    def drop_attributes(self, ino: int) -> None:
        self._coherence.kernel.drop_attributes(self.inode_of(ino))

    def invalidate_entry(self, parent: int, name: bytes) -> None:
        self._coherence.entry_changed(self.inode_of(parent), name, None)

    async def write_back(self, ino: int, start: int, end: int) -> None:
        await self._coherence.kernel.write_back(self.inode_of(ino), start, end)

    async def barrier(self) -> None:
        await self._coherence.barrier()

    async def wait_invalidated(self, ino: int) -> None:
        await self._coherence.wait_all_invalidated(self.inode_of(ino))


class FileSystem:
    """Routes operations on inode numbers to trees. Errors are those of `aspenfs.errors`."""

    def __init__(
        self,
        makers: Sequence[Callable[[Mount], Tree]],
        now_ns: int,
        coherence: Coherence | None = None,
        breathe: Callable[[], Awaitable[None]] | None = None,
        *,
        owners_shown: bool = True,
        page_bytes: int = PAGE_BYTES,
    ) -> None:
        """`makers`: each makes one tree, which keeps the `Mount` if it needs it. `coherence`: by default that
        of a node alone without a kernel. `breathe` is awaited between the steps of long work, so that other
        tasks can run. `owners_shown`: the mount reports owners and modes as the trees do. `page_bytes`: the
        size of the kernel's pages."""
        self.coherence = coherence or Coherence()
        self.owners_shown = owners_shown
        self.listings, self._breathe = Listings(breathe, page_bytes=page_bytes), breathe
        self.known: dict[int, int] = {}  # inode number -> lookup count
        self._most_known = 0  # since it was last made anew
        self.doubtful: set[int] = set()  # files that were looked up without a majority, see `_kept`
        self.open_counts: dict[int, int] = {}
        self.handles: dict[int, Handle] = {}
        self.next_handle = 1
        self.root_number = ROOT_INODE  # the number of the root directory, were it not the root
        trees = [make(_TreeMount(self, index << NODE_BITS)) for index, make in enumerate(makers, 1)]
        self.root_tree = RootTree(trees, now_ns)
        self.trees: list[Tree] = [self.root_tree, *trees]
        self.root: tuple[Tree, int] = (self.root_tree, ROOT_INODE)
        self.numbers = {id(tree): index << NODE_BITS for index, tree in enumerate(self.trees)}
        self.concerned: dict[bytes, list[Tree]] = {}  # by keyspace of the store
        for tree in trees:
            for keyspace in tree.keyspaces:
                self.concerned.setdefault(keyspace, []).append(tree)
        self.keyspaces = tuple(self.concerned)
        self._origins = [tree.origin for tree in trees if tree.origin is not None]

    def knows(self, inode: int) -> bool:
        """Whether the kernel may hold anything about an inode. The root it knows without having asked."""
        return inode in self.known or inode == ROOT_INODE

    async def use_subtree(self, path: bytes) -> None:
        """Makes the directory at `path` (from the whole mount's root) the root. NotFound, NotADirectory."""
        parts = [part for part in path.split(b"/") if part]
        tree, ino = self.root
        shown = path.decode(errors="replace")
        for part in parts:
            try:
                tree, attr = await self._walk(tree, ino, part)
            except errors.NotFound:
                missing = part.decode(errors="replace")
                raise errors.NotFound(f"the subtree {shown} does not exist: no {missing!r}") from None
            ino = attr.ino
            if not stat.S_ISDIR(attr.mode):
                raise errors.NotADirectory(f"the subtree {shown} is not a directory")
        self.root = (tree, ino)
        self.root_number = self.numbers[id(tree)] | ino

    async def _walk(self, tree: Tree, ino: int, name: bytes) -> tuple[Tree, Attr]:
        if tree is self.root_tree:
            below = self.root_tree.trees.get(name)
            if below is None:
                raise errors.NotFound(name)
            return below, await below.getattr(below.root)
        return tree, await tree.lookup(ino, name)

    # --- numbers ---

    def locate(self, inode: int) -> tuple[Tree, int]:
        """The tree of an inode number, and the number in that tree."""
        if inode == ROOT_INODE:
            return self.root
        return self.trees[inode >> NODE_BITS], inode & NODE_MASK

    def inode_of(self, tree: Tree, ino: int) -> int:
        inode = self.numbers[id(tree)] | ino
        return ROOT_INODE if inode == self.root_number else inode

    def timeouts(self, inode: int) -> CacheTimeouts:
        """How long the kernel may keep answers of the tree that an inode is in."""
        return self.coherence.timeouts(self.locate(inode)[0])

    def remember(self, inode: int) -> None:
        """A reply that carries this entry is about to be sent."""
        known = self.known
        known[inode] = known.get(inode, 0) + 1

    def forget(self, inode: int, count: int) -> None:
        left = self.known.get(inode, 0) - count
        if left > 0:
            self.known[inode] = left
            return
        self._most_known = max(self._most_known, len(self.known))
        self.known.pop(inode, None)
        self.doubtful.discard(inode)
        self.coherence.forgotten(inode)
        if self._most_known > KNOWN_KEPT and len(self.known) < self._most_known >> 2:
            self.known = dict(self.known)  # a dict gives no memory back by itself
            self._most_known = len(self.known)
        if inode not in self.open_counts:
            tree, ino = self.locate(inode)
            tree.forgotten(ino)

    # --- entries ---

    async def lookup(
        self, parent: int, name: bytes, caller: Caller | None = None
    ) -> tuple[int, CacheTimeouts, Attr]:
        tree, ino = self.locate(parent)
        if tree.shows_store:
            if self.coherence.cut_off and (kept := await self._kept(tree, ino, name)):
                return kept
            try:
                await self.coherence.barrier()
            except errors.AspenError:
                if kept := await self._kept(tree, ino, name):
                    return kept
                raise
        try:
            if tree is self.root_tree:
                tree, attr = await self._walk(tree, ino, name)
            else:
                attr = await tree.lookup_by(ino, name, caller)
        except errors.NotFound:
            if self.coherence.timeouts(tree).negative_timeout_s:
                self.coherence.absent(parent, name)
            raise
        except errors.Diverged:
            if tree is not self.root_tree:
                raise
            # The tree is there, whatever is wrong with the state. GETATTR says so, before any name in it is
            # looked up; an error here would detach all that is mounted inside, see `_kept`.
            below = self.root_tree.trees[name]
            inode, _, attr = self._entry(below, self.root_tree.attr._replace(ino=below.root))
            return inode, UNCACHED, attr
        return self._entry(tree, attr)

    async def _kept(self, tree: Tree, ino: int, name: bytes) -> tuple[int, CacheTimeouts, Attr] | None:
        """The entry of a name when nobody can tell whether it is still right, if the kernel knows its inode.

        At an error the kernel would drop the name, and detach what is mounted on it or below it: programs
        that use such a mount would go on in the directory under it, which is everybody's. So directories can
        be passed through without a majority. A file found so must be confirmed (`_confirm`) before anything
        is told about it; one that is open would then fail for those who have it open, so it is not kept.
        Symbolic links cannot be mounted on."""
        try:
            attr = await tree.lookup(ino, name)
        except errors.AspenError:
            return None
        inode = self.inode_of(tree, attr.ino)
        if not self.knows(inode):
            return None
        if not stat.S_ISDIR(attr.mode):
            if stat.S_ISLNK(attr.mode) or inode in self.open_counts:
                return None
            self.doubtful.add(inode)
        self.remember(inode)
        return inode, UNCACHED, attr

    async def _confirm(self, inode: int) -> None:
        """Before an answer about an inode: NoQuorum if it was looked up without a majority, and there still
        is none."""
        if inode in self.doubtful:
            await self.coherence.barrier()
            self.doubtful.discard(inode)

    def _entry(self, tree: Tree, attr: Attr) -> tuple[int, CacheTimeouts, Attr]:
        inode = self.inode_of(tree, attr.ino)
        self.remember(inode)
        return inode, self._timeouts(tree, attr.ino), attr

    def _timeouts(self, tree: Tree, ino: int) -> CacheTimeouts:
        own = tree.timeouts_of(ino)
        return self.coherence.timeouts(tree) if own is None else CacheTimeouts(*own)

    def _made(self, tree: Tree, parent: int, name: bytes, attr: Attr) -> tuple[int, CacheTimeouts, Attr]:
        """The entry that our own transaction has made: it may be another one's by now."""
        inode, timeouts, attr = self._entry(tree, attr)
        if self.coherence.alone:
            self.coherence.made(self.inode_of(tree, parent), name)
        elif not tree.entry_is(parent, name, attr.ino):
            timeouts = UNCACHED
        return inode, timeouts, attr

    async def _sure(self, operation: Callable[[], Awaitable[Result]]) -> Result:
        """What is done is right, for it is checked when it applies. What is refused may be refused by a
        state that lags behind: then it is looked at again behind a barrier."""
        coherence = self.coherence
        revision = coherence.store.revision
        try:
            return await operation()
        except REFUSALS:
            if not await coherence.has_newer(revision):
                raise
        return await operation()

    async def getattr(self, inode: int, caller: Caller | None = None) -> tuple[CacheTimeouts, Attr]:
        tree, ino = self.locate(inode)
        if self.doubtful:
            await self._confirm(inode)
        if tree.shows_store:
            await self.coherence.strict_barrier()
        attr = await tree.getattr_by(ino, caller)
        if tree.shows_store and self.asks_anew(attr.mode):
            await self.coherence.barrier()
            attr = await tree.getattr_by(ino, caller)
        return UNCACHED if tree.is_under_way(ino) else self._timeouts(tree, ino), attr

    def asks_anew(self, mode: int) -> bool:
        """Whether the kernel must ask for the attributes of such an inode each time: it opens directories
        without asking, and keeps their listings as long as their times stand."""
        coherence = self.coherence
        return coherence.opendir_omitted and not coherence.keeps_listings() and stat.S_ISDIR(mode)

    async def setattr(self, inode: int, wanted: SetAttr, caller: Caller) -> tuple[CacheTimeouts, Attr]:
        tree, ino = self.locate(inode)
        try:
            attr = await self._sure(partial(tree.setattr, ino, wanted, caller))
            return UNCACHED if tree.is_under_way(ino) else self._timeouts(tree, ino), attr
        except errors.AspenError:
            self.coherence.inode_changed(inode, True)  # some of it may have happened
            raise

    async def readlink(self, inode: int) -> bytes:
        tree, ino = self.locate(inode)
        return await tree.readlink(ino)

    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, caller: Caller
    ) -> tuple[int, CacheTimeouts, Attr]:
        tree, ino = self.locate(parent)
        attr = await self._sure(partial(tree.mknod, ino, name, mode, rdev, caller))
        return self._made(tree, ino, name, attr)

    async def mkdir(
        self, parent: int, name: bytes, mode: int, caller: Caller
    ) -> tuple[int, CacheTimeouts, Attr]:
        tree, ino = self.locate(parent)
        attr = await self._sure(partial(tree.mkdir, ino, name, mode, caller))
        return self._made(tree, ino, name, attr)

    async def symlink(
        self, parent: int, name: bytes, target: bytes, caller: Caller
    ) -> tuple[int, CacheTimeouts, Attr]:
        tree, ino = self.locate(parent)
        attr = await self._sure(partial(tree.symlink, ino, name, target, caller))
        return self._made(tree, ino, name, attr)

    async def link(
        self, inode: int, parent: int, name: bytes, caller: Caller | None = None
    ) -> tuple[int, CacheTimeouts, Attr]:
        tree, ino = self.locate(inode)
        new_tree, new_parent = self.locate(parent)
        if tree is not new_tree:
            raise errors.CrossTree("a link cannot point into another tree")
        attr = await self._sure(partial(tree.link_by, ino, new_parent, name, caller))
        return self._made(tree, new_parent, name, attr)

    async def unlink(self, parent: int, name: bytes, caller: Caller | None = None) -> None:
        tree, ino = self.locate(parent)
        await self._sure(partial(tree.unlink_by, ino, name, caller))

    async def rmdir(self, parent: int, name: bytes, caller: Caller | None = None) -> None:
        tree, ino = self.locate(parent)
        await self._sure(partial(tree.rmdir_by, ino, name, caller))

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        tree, ino = self.locate(parent)
        new_tree, new_node = self.locate(new_parent)
        if tree is not new_tree:
            raise errors.CrossTree("a rename cannot cross trees")
        await self._sure(partial(tree.rename, ino, name, new_node, new_name, flags, caller))
        if self.coherence.alone:
            self.coherence.made(new_parent, new_name)

    # --- extended attributes ---

    def has_default_acl(self, inode: int) -> bool:
        """Whether a directory has an access control list for what is made in it."""
        tree, ino = self.locate(inode)
        return tree.has_default_acl(ino)

    async def getxattr(self, inode: int, name: bytes) -> bytes:
        tree, ino = self.locate(inode)
        await self._confirm(inode)
        await self.coherence.strict_barrier()
        return await tree.getxattr(ino, name)

    async def listxattr(self, inode: int) -> Sequence[bytes]:
        tree, ino = self.locate(inode)
        await self._confirm(inode)
        await self.coherence.strict_barrier()
        return await tree.listxattr(ino)

    async def setxattr(
        self, inode: int, name: bytes, value: bytes, caller: Caller | None = None
    ) -> None:
        tree, ino = self.locate(inode)
        await self._sure(partial(tree.setxattr, ino, name, value, caller))

    async def removexattr(self, inode: int, name: bytes, caller: Caller | None = None) -> None:
        tree, ino = self.locate(inode)
        await self._sure(partial(tree.removexattr, ino, name, caller))

    # --- handles ---

    def _add_handle(self, tree: Tree, inode: int, target: OpenFile) -> int:
        fh = self.next_handle
        self.next_handle = fh + 1
        self.handles[fh] = Handle(tree, inode, target)
        self.open_counts[inode] = self.open_counts.get(inode, 0) + 1
        return fh

    def _drop_handle(self, fh: int) -> Handle | None:
        handle = self.handles.pop(fh, None)
        if handle is not None:
            inode = handle.inode
            left = self.open_counts[inode] - 1
            if left:
                self.open_counts[inode] = left
            else:
                del self.open_counts[inode]
        return handle

    async def open(self, inode: int, flags: int, caller: Caller) -> tuple[int, OpenFile, bool]:
        """The last item: whether the kernel's pages of the file are right."""
        tree, ino = self.locate(inode)
        if tree.shows_store:
            await self.coherence.barrier()
            self.doubtful.discard(inode)
            if self.coherence.kernel.is_pending(inode):
                await self.coherence.wait_invalidated(inode)
        return self._opened(tree, inode, await tree.open(ino, flags, caller))

    def _opened(self, tree: Tree, inode: int, target: OpenFile) -> tuple[int, OpenFile, bool]:
        if self.coherence.reads_past_pages(tree):
            target.direct_io = True
        self.coherence.drop_old_attributes(inode)
        keeps = target.keep_cache and not self.coherence.kernel.holds_old_pages(inode)
        return self._add_handle(tree, inode, target), target, keeps

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[int, OpenFile, bool, int, CacheTimeouts, Attr]:
        tree, ino = self.locate(parent)
        attr, target = await self._sure(partial(tree.create, ino, name, mode, flags, caller))
        inode, timeouts, attr = self._made(tree, ino, name, attr)
        return *self._opened(tree, inode, target), inode, timeouts, attr

    async def make_unnamed(
        self, parent: int, mode: int, flags: int, caller: Caller
    ) -> tuple[int, OpenFile, bool, int, CacheTimeouts, Attr]:
        tree, ino = self.locate(parent)
        attr, target = await self._sure(partial(tree.make_unnamed, ino, mode, flags, caller))
        inode, timeouts, attr = self._entry(tree, attr)
        return *self._opened(tree, inode, target), inode, timeouts, attr

    def file(self, fh: int) -> OpenFile:
        return self._handle(fh).target

    def _handle(self, fh: int) -> Handle:
        handle = self.handles.get(fh)
        if handle is None:
            raise errors.BadHandle(f"no open file {fh}")
        return handle

    async def seek(self, fh: int, offset: int, whence: int) -> int:
        """lseek(2) with SEEK_DATA or SEEK_HOLE. NoDevice."""
        handle = self._handle(fh)
        found = await handle.target.seek(offset, whence)
        if found is not None:
            return found
        size = (await self.getattr(handle.inode))[1].size
        if offset >= size:
            raise errors.NoDevice(f"the file ends at {size}")
        return offset if whence == os.SEEK_DATA else size

    async def copy(
        self, fh: int, offset: int, target: int, target_offset: int, length: int, unprivileged: bool
    ) -> int:
        """copy_file_range(2) between two open files. NotSupported: then the kernel reads and writes."""
        source, destination = self._handle(fh), self._handle(target)
        if source.tree is not destination.tree:
            raise errors.NotSupported("a copy between trees is read and written")
        return await source.target.copy(offset, destination.target, target_offset, length, unprivileged)

    async def release(self, fh: int) -> None:
        handle = self._drop_handle(fh)
        if handle is None:
            return
        tree, ino = self.locate(handle.inode)
        tree.release_locks(ino, handle=fh)  # first: whoever comes next finds it free
        await handle.target.release()
        if handle.inode not in self.known and handle.inode not in self.open_counts:
            tree, ino = self.locate(handle.inode)
            tree.forgotten(ino)

    # --- locks ---

    async def lock(self, inode: int, wanted: Lock, *, waits: bool) -> None:
        """`wanted.handle` is the open file through which it is taken. As `Tree.lock`."""
        tree, ino = self.locate(inode)
        await self._sure(partial(tree.lock, ino, wanted, waits=waits))
        if wanted.handle in self.handles:
            self.handles[wanted.handle].target.lock_granted()

    async def unlock(self, inode: int, owner: Lock) -> None:
        tree, ino = self.locate(inode)
        await tree.unlock(ino, owner)

    def lock_now(self, inode: int, wanted: Lock, *, waits: bool) -> bool:
        """As `Tree.lock_now`."""
        tree, ino = self.locate(inode)
        return tree.lock_now(ino, wanted, waits=waits)

    def unlock_now(self, inode: int, owner: Lock) -> bool:
        tree, ino = self.locate(inode)
        return tree.unlock_now(ino, owner)

    def may_have_locks(self, inode: int) -> bool:
        """Whether processes of this host may have locks on it: then each close(2) matters."""
        tree, ino = self.locate(inode)
        return tree.may_have_locks(ino)

    async def blocking_lock(self, inode: int, wanted: Lock) -> Lock | None:
        tree, ino = self.locate(inode)
        if tree.shows_store:
            await self.coherence.barrier()
        return tree.blocking_lock(ino, wanted)

    def closed(self, fh: int, owner: int) -> Signal | None:
        """A process, `owner` of fcntl locks, closes a descriptor: as `Tree.release_locks`."""
        handle = self.handles.get(fh)
        if handle is None:
            return None
        tree, ino = self.locate(handle.inode)
        return tree.release_locks(ino, owner=owner)

    # --- directories ---

    async def opendir(self, inode: int) -> None:
        """For the kernel that asks: what was committed anywhere before is in the listing that follows."""
        if self.locate(inode)[0].shows_store:
            await self.coherence.barrier()

    async def names(self, inode: int, position: int, limit: int) -> Sequence[tuple[bytes, int]]:
        """Up to `limit` names behind `position`, without . and .., see `Listings.after`."""
        tree, ino = self.locate(inode)
        await tree.prepare_listing(ino)
        return await self.listings.after(tree, ino, position, limit)

    def end_listing(self, inode: int, position: int) -> bool:
        """A reader has come to the end of a directory, at `position`. Whether the kernel may keep what it was
        given, see `Listings.end`; not with other nodes, because the kernel compares only the directory's
        times before it uses a listing, and these can be set."""
        keep = self.listings.end(*self.locate(inode), position)
        return keep and self.coherence.keeps_listings()

    def passed_over(self, inode: int) -> None:
        self.listings.passed_over(*self.locate(inode))

    async def lookup_all(
        self, inode: int, names: Sequence[bytes]
    ) -> list[tuple[int, CacheTimeouts, Attr] | None]:
        """What names that were listed are now, None: gone; not yet lookups, see `remember`."""
        tree, ino = self.locate(inode)
        if tree is self.root_tree:
            below = [await self._walk(tree, ino, name) for name in names]
            timeouts = self.coherence.timeouts
            return [(self.inode_of(tree, attr.ino), timeouts(tree), attr) for tree, attr in below]
        base, attributes = self.numbers[id(tree)], await tree.lookup_all(ino, names)
        if not tree.shows_store:
            return [attr and (base | attr[0], self._timeouts(tree, attr[0]), attr) for attr in attributes]
        kept = self.coherence.timeouts(tree)
        return [None if attr is None else (base | attr[0], kept, attr) for attr in attributes]

    async def dots(self, inode: int) -> list[tuple[int, CacheTimeouts, bytes, Attr]]:
        """The entries . and .. of a directory; none if it is gone."""
        tree, ino = self.locate(inode)
        timeouts = self.coherence.timeouts
        try:
            here = await tree.getattr(ino)
            if inode == ROOT_INODE:
                return [(inode, timeouts(tree), name, here) for name in (b".", b"..")]
            above: Tree = tree
            up = tree.parent_of(ino)
            if ino == tree.root:
                above, up = self.root_tree, ROOT_INODE
            return [
                (inode, timeouts(tree), b".", here),
                (self.inode_of(above, up), timeouts(above), b"..", await above.getattr(up)),
            ]
        except errors.NotFound:
            return []

    # --- the rest ---

    async def statfs(self, inode: int) -> Usage:
        tree, _ = self.locate(inode)
        return await tree.statfs()

    async def sync(self) -> None:
        for tree in self.trees:
            await tree.sync()

    # --- changes ---

    def observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        """An observer of the store. A change that did not come through this mount makes the kernel's cache
        stale."""
        self.on_change(events, own=origin in self._origins)

    def on_change(self, events: Iterable[Event], *, own: bool) -> None:
        """Changes of the store, at apply. Those that are not this mount's `own` leave the kernel with
        something out of date: it is told."""
        if own and self.coherence.store.alone:
            return
        for event in events:
            for tree in self.concerned.get(event[0][:2], ()):
                tree.on_change(event, own)
                if not own:
                    for invalidation in tree.invalidations(event):
                        self._invalidate(tree, invalidation)

    def _invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        ino, data, parent, name, child = invalidation
        coherence = self.coherence
        if ino is not None:
            inode = self.inode_of(tree, ino)
            if self.knows(inode):
                coherence.inode_changed(inode, data)
        if parent is not None:
            above = self.inode_of(tree, parent)
            if self.knows(above):  # else it knows no names in it
                known = None if child is None else bool(child) and self.knows(self.inode_of(tree, child))
                coherence.entry_changed(above, name, known)

    def refresh_membership(self) -> bool:
        """To be called often: notices whether this node is alone. True if other nodes have joined: then the
        kernel may still have names that it may keep for an hour (`names_held`)."""
        if not self.coherence.refresh_membership() or self.coherence.alone:
            return False
        self.coherence.invalidate_all(self.known)
        return True

    def replaced(self) -> None:
        """The state is another one: nobody knows what has changed."""
        for tree in self.trees:
            tree.replaced()
        self.coherence.invalidate_all(self.known)

    async def names_held(self) -> AsyncIterator[tuple[int, bytes]]:
        """(directory, name) of all names that the kernel may have kept since before others came."""
        for number, absent in enumerate(self.coherence.absent_names()):
            yield absent
            if self._breathe is not None and not number % HELD_NAMES_A_STEP:
                await self._breathe()
        for inode in [ROOT_INODE, *self.known]:
            tree, ino = self.locate(inode)
            if not tree.shows_store:
                continue
            behind: Any = None
            while True:
                try:
                    names, behind = tree.list_names(ino, behind, HELD_NAMES_A_STEP)
                    for name, entry in zip(names, await self.lookup_all(inode, names), strict=True):
                        if entry is not None and self.knows(entry[0]):
                            yield inode, name
                except errors.AspenError:
                    break  # no directory, or none any more
                if self._breathe is not None:
                    await self._breathe()
                if behind is None:
                    break

    async def names_held_absent(self) -> AsyncIterator[tuple[int, bytes]]:
        """Of these, the names that the kernel knows to be absent, and that are."""
        for parent, name in self.coherence.absent_names():
            try:
                if await self.lookup_all(parent, [name]) == [None]:
                    yield parent, name
            except errors.AspenError:
                continue  # its directory is gone
            if self._breathe is not None:
                await self._breathe()


__all__ = ["ROOT_INODE", "FileSystem", "Handle", "RootTree"]
