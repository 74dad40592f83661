"""The interface of a tree: what a view must answer so that it can be mounted.

Belongs here: the nouns of a file system without a kernel (Attr, Caller, OpenFile), and the base class `Tree`,
whose defaults are those of a read-only tree. Not here: what a tree may ask of its mount (`mount.py`), handles
(`filesystem.py`), the kernel's inode numbers (`inodes.py`), pyfuse3 (`fuse/`), any single tree (`views/`).

A tree numbers its inodes itself (`ino`, 48 bits). The number of a stored inode is the same on every node and
is never used again. Names are bytes. All methods raise `aspenfs.errors`. A method that does not need the
network must not suspend: the fast path of the daemon depends on it.
"""

import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.filesystem.lock_table import Lock
from aspenfs.kv.types import Event
from aspenfs.kv.watch import Signal


class Attr(NamedTuple):
    """stat(2) of an inode; `mode` with the type bits, `blocks` in units of 512 bytes, times in ns."""

    ino: int
    mode: int
    nlink: int
    uid: int
    gid: int
    rdev: int
    size: int
    blocks: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int


class SetAttr(NamedTuple):
    """What setattr changes; None = leave. Applied in POSIX order: owner, size, times, mode last."""

    mode: int | None = None  # permission bits only
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    ctime_ns: int | None = None


Step = tuple[int, bytes, int]  # of a path: a directory, a name in it, and the inode that this led to


class Caller(Protocol):
    """The process that makes a system call, as the kernel reports it."""

    @property
    def uid(self) -> int: ...
    @property
    def gid(self) -> int: ...
    @property
    def pid(self) -> int: ...
    @property
    def umask(self) -> int: ...


class Usage(NamedTuple):
    """statfs: bytes and inodes of the storage under a tree."""

    block_bytes: int
    blocks: int
    blocks_free: int
    inodes: int
    inodes_free: int


class Invalidation(NamedTuple):
    """What a change made stale in the kernel's cache: the attributes of `ino`, with `data` its pages too; or
    the entry `name` in the directory `parent`."""

    ino: int | None = None
    data: bool = False
    parent: int | None = None
    name: bytes = b""
    child: int | None = None  # the inode that the name led to, 0 if there was none; None: not known


class NeverThere(errors.NotFound):
    """A name that its directory never gets. The kernel may keep that as long as it knows the directory."""


PAGE_BYTES: Final = 4096


def is_write_back(flags: int, offset: int, length: int, size: int) -> bool:
    """Whether a write is the kernel writing back pages of a mapping. Such a write keeps its offset, even
    through a handle that appends. `flags` are those of the handle, `size` that of the file.

    Only needed where the kernel's own flag is missing (see `OpenFile.write`). An append by this mount has the
    size as its offset, and pages lie before the end. The guess is wrong only for an append of whole pages, at
    the start of a page, that an append by another node has overtaken.
    """
    return (
        flags & os.O_ACCMODE == os.O_RDWR  # only such files can be mapped for writing
        and offset < size
        and offset % PAGE_BYTES == 0
        and (length % PAGE_BYTES == 0 or offset + length == size)
    )


def must_append_whole(flags: int, alone: bool) -> bool:
    """Whether a file must be opened with direct I/O. Otherwise the kernel cuts each append at the end of a
    page, and an append by another node could come between the parts. A file that may be mapped cannot be
    opened so; see `filesystem/joining.py` and docs/posix.md."""
    return not alone and bool(flags & os.O_APPEND) and flags & os.O_ACCMODE == os.O_WRONLY


# Flags of fallocate(2). The kernel refuses all others.
FALLOC_KEEP_SIZE: Final = 1
FALLOC_PUNCH_HOLE: Final = 2
FALLOC_ZERO_RANGE: Final = 16


class OpenFile:
    """An open file of a tree. By default each operation is refused."""

    direct_io = False  # the kernel must not cache its pages
    appends = False  # O_APPEND, as of the last write
    keep_cache = True  # pages that the kernel cached earlier are still right
    needs_flush = False  # call `flush` at each close(2), even on a node alone
    is_local = False  # without locks, and no write waits for other nodes: close(2) needs no `flush`
    endless = False  # like a pipe: no offsets, and `read` is called once it is readable; needs `direct_io`

    async def prepare_read(self) -> bool:
        """Of an endless file: fetches what is available, which may lease a message, and returns whether
        `read` has bytes now. For poll(2) and O_NONBLOCK."""
        return True

    async def wait_readable(self) -> None:
        """Of an endless file: returns when `read` has bytes. A signal to the reader cancels it."""

    async def read(self, offset: int, size: int) -> bytes:
        """Up to `size` bytes; fewer only at the end of the file."""
        raise errors.BadHandle("not open for reading")

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        """`mapped`: the kernel writes back pages of a mapping, so `offset` counts even if the handle appends;
        None: not known, see `is_write_back`. `unprivileged`: the writer has no CAP_FSETID, so a set-user-ID
        bit must go; None: not known."""
        raise errors.ReadOnly("read-only tree")

    async def allocate(self, mode: int, offset: int, length: int, unprivileged: bool) -> None:
        """fallocate(2); `mode` of the flags above. `unprivileged` as in `write`."""
        raise errors.NotSupported("this tree reserves no space")

    async def seek(self, offset: int, whence: int) -> int | None:
        """lseek(2) with SEEK_DATA or SEEK_HOLE. NoDevice. None: the file has no holes."""
        return None

    async def copy(
        self, offset: int, target: "OpenFile", target_offset: int, length: int, unprivileged: bool
    ) -> int:
        """copy_file_range(2) to a file of the same tree, perhaps this one; the number of bytes copied, which
        may be less than `length`. NotSupported: the kernel reads and writes instead."""
        raise errors.NotSupported("this tree copies nothing by itself")

    def note_writer(self, is_member: Callable[[int], bool]) -> None:
        """Directly before an `unprivileged` write, `allocate` or `copy` to this file: `is_member(gid)` tests
        the groups of the calling process, which need not be the one that opened the file."""

    def lock_granted(self) -> None:
        """A process got a lock through this descriptor."""

    def check_locks(self) -> None:
        """Before bytes are changed through this descriptor. LockLost: this node was cut off and has lost a
        lock that the caller may still rely on."""

    async def flush(self, thread: int = 0) -> None:
        """close(2) of a descriptor; `thread`: the id of the calling thread, 0 if not known."""

    async def sync(self, data_only: bool) -> None:
        """fsync(2), fdatasync(2): returns when everything written is committed."""

    async def release(self) -> None:
        """The last descriptor is closed. Errors reach nobody."""


class ReadGate(Protocol):
    """Barriers for single inodes of a tree. Each returns when this node shows the changes of these inodes
    that were finished on any node before the call. NoQuorum."""

    async def before_read(self, ino: int) -> None:
        """For the attributes and the content of an inode."""

    async def before_lookup(self, parent: int, name: bytes) -> None:
        """For a name and the inode that it leads to."""

    async def before_listing(self, ino: int) -> None:
        """For the names in a directory."""

    async def before_entries(self, parent: int, names: Collection[bytes]) -> None:
        """After `before_listing`: for the inodes of these names."""


class Tree:
    """A mountable tree. A subclass overrides what it can do; by default changes are refused with EROFS."""

    name: str = ""  # its name in the root directory
    root: int = 1  # the number of its root directory
    keyspaces: Collection[bytes] = ()  # of two bytes, whose changes concern the tree
    shows_store = True  # it shows what is in the store, so requests may have to wait for a barrier
    read_gate: ReadGate | None = None  # None: a barrier waits for the whole store
    checks_paths = False  # calls by path never use a name that another node has changed (`paths.py`)
    writable = False
    # For how long the kernel may keep answers on a node alone, in seconds. With other nodes it is a second at
    # most.
    entry_timeout_s: float = 1.0
    attr_timeout_s: float = 1.0
    negative_timeout_s: float = 0.0

    @property
    def origin(self) -> object:
        """The `origin` of the tree's own transactions. The kernel made those changes itself, so nothing is
        invalidated for them. None if the tree makes no transactions."""
        return None

    def timeouts_of(self, ino: int) -> tuple[float, float] | None:
        """For how long the kernel may keep a name of this inode, and its attributes, if that differs from the
        rest of the tree."""
        return None

    # --- other nodes ---

    async def prepare_listing(self, ino: int) -> None:
        """Before `list_names`, which cannot wait: returns when the names can be listed."""

    def is_current(self) -> bool:
        """Whether this node is known to have applied every change that has returned on any node."""
        return False

    def before_path(self, steps: Sequence[Step], reads: Collection[int]) -> Awaitable[object] | None:
        """A barrier for these names, and for the inodes `reads`. None: it takes one for the whole store."""
        return None

    def entry_is(self, parent: int, name: bytes, ino: int) -> bool:
        """Whether a name leads to this inode now. Called after the tree has made the entry, when other nodes
        may have changed it already."""
        return True

    # --- for trees whose answer depends on the user; `caller` is None if no process asks ---

    def lookup_by(self, parent: int, name: bytes, caller: Caller | None) -> Awaitable[Attr]:
        return self.lookup(parent, name)

    def getattr_by(self, ino: int, caller: Caller | None) -> Awaitable[Attr]:
        return self.getattr(ino)

    def link_by(self, ino: int, parent: int, name: bytes, caller: Caller | None) -> Awaitable[Attr]:
        return self.link(ino, parent, name)

    def unlink_by(self, parent: int, name: bytes, caller: Caller | None) -> Awaitable[None]:
        return self.unlink(parent, name)

    def rmdir_by(self, parent: int, name: bytes, caller: Caller | None) -> Awaitable[None]:
        return self.rmdir(parent, name)

    # --- reading ---

    async def lookup(self, parent: int, name: bytes) -> Attr:
        raise errors.NotFound(name)

    async def getattr(self, ino: int) -> Attr:
        raise errors.NotFound(ino)

    def birth_time_ns(self, ino: int) -> int:
        """When the inode was created; 0: not known. Called after `getattr`."""
        return 0

    async def readlink(self, ino: int) -> bytes:
        raise errors.InvalidArgument("not a symbolic link")

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        """`flags` of open(2), with O_TRUNC: the kernel leaves truncation to us."""
        raise errors.NotFound(ino)

    def open_directory(self, ino: int) -> OpenFile | None:
        """An object whose `sync` serves fsync(2) of this open directory. None: that syncs all trees."""
        return None

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        """Up to `limit` names in a directory, without . and .., and the `behind` of the next call; None: no
        more. The first call passes None.

        The tree chooses the order, but a name keeps its place as long as it exists: so a name that exists
        from the first call to the last is listed once, however the directory changes meanwhile. A removed
        directory that is still some process's working directory is empty. NotADirectory.
        """
        raise errors.NotADirectory(ino)

    def listing_version(self, ino: int) -> int | None:
        """A number that changes whenever the names in a directory change; None: not known."""
        return None

    async def compare_listing(self, ino: int) -> bool | None:
        """At OPENDIR: whether the names are unchanged since the last one, so that the kernel may use the
        listing that it has. None: its age decides (`fuse/listed.py`)."""
        return None

    async def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None]:
        """`lookup` of each name that `list_names` gave; None for those that are gone."""
        found: list[Attr | None] = []
        for name in names:
            try:
                found.append(await self.lookup(ino, name))
            except errors.NotFound:
                found.append(None)
        return found

    def parent_of(self, ino: int) -> int:
        """The directory that `..` leads to; the root's own parent is the root."""
        return ino

    async def statfs(self) -> Usage:
        return Usage(4096, 0, 0, 0, 0)

    def usage_at(self, ino: int, whole: Usage) -> Usage:
        """What statfs(2) shows at an inode, given the usage of the whole mount."""
        return whole

    # --- changing ---

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        raise errors.ReadOnly("read-only tree")

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        """A new regular file, open. An existing one is opened, unless O_EXCL (AlreadyExists)."""
        raise errors.ReadOnly("read-only tree")

    async def make_unnamed(self, parent: int, mode: int, flags: int, caller: Caller) -> tuple[Attr, OpenFile]:
        """open(2) with O_TMPFILE in the directory `parent`: a file without a name. `link` may give it one,
        unless it was opened with O_EXCL."""
        raise errors.NotSupported("every file of this tree has a name")

    async def mknod(self, parent: int, name: bytes, mode: int, rdev: int, caller: Caller) -> Attr:
        raise errors.ReadOnly("read-only tree")

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Attr:
        raise errors.ReadOnly("read-only tree")

    async def symlink(self, parent: int, name: bytes, target: bytes, caller: Caller) -> Attr:
        raise errors.ReadOnly("read-only tree")

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        raise errors.ReadOnly("read-only tree")

    async def unlink(self, parent: int, name: bytes) -> None:
        raise errors.ReadOnly("read-only tree")

    async def rmdir(self, parent: int, name: bytes) -> None:
        raise errors.ReadOnly("read-only tree")

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        """`flags` of renameat2(2): RENAME_NOREPLACE (1), RENAME_EXCHANGE (2), RENAME_WHITEOUT (4), whose
        whiteout belongs to `caller`. InvalidArgument for flags that the tree does not know."""
        raise errors.ReadOnly("read-only tree")

    # --- locks: flock(2), fcntl(2) ---
    # `Lock.handle` and `Lock.owner` are the kernel's; the tree fills in `host` and `since`.

    async def lock(self, ino: int, wanted: Lock, *, waits: bool) -> None:
        """Returns when the lock is granted. WouldBlock, WouldDeadlock, NoLocks."""
        raise errors.NoLocks("this tree has no locks")

    async def unlock(self, ino: int, owner: Lock) -> None:
        """Releases what the owner has locked in that range."""

    def lock_now(self, ino: int, wanted: Lock, *, waits: bool) -> bool:
        """`lock`, if no other node is needed and the lock is free. False: call `lock`; nothing has
        happened."""
        return False

    def unlock_now(self, ino: int, owner: Lock) -> bool:
        """`unlock`, if no other node is needed. False: call `unlock`; nothing has happened."""
        return False

    def may_have_locks(self, ino: int) -> bool:
        """Whether processes on this node may have locks on the file."""
        return False

    def blocking_lock(self, ino: int, wanted: Lock) -> Lock | None:
        """A lock that conflicts with `wanted`; its pid is 0 if the owner is on another node."""
        return None

    def release_locks(self, ino: int, *, owner: int = 0, handle: int = 0) -> Signal | None:
        """Releases all fcntl locks of `owner`, a process that closes the file, or all locks taken through
        `handle`, an open file that ends. For this node that holds at once; the signal is set when other nodes
        see it, None if there were no locks."""
        return None

    # --- extended attributes: names with their namespace, b"user.x" ---

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        raise errors.NoAttribute(name)

    def has_default_acl(self, ino: int) -> bool:
        """Whether new inodes in this directory get their permissions from its default ACL."""
        return False

    async def listxattr(self, ino: int) -> Sequence[bytes]:
        return ()

    async def setxattr(self, ino: int, name: bytes, value: bytes, caller: Caller | None = None) -> None:
        raise errors.NotSupported("this tree has no extended attributes")

    async def removexattr(self, ino: int, name: bytes, caller: Caller | None = None) -> None:
        raise errors.NotSupported("this tree has no extended attributes")

    # --- life ---

    async def sync(self) -> None:
        """`aspen sync`: returns when everything accepted before the call is committed."""

    def forgotten(self, ino: int) -> None:
        """The kernel has forgotten the inode, and no handle is open: what the tree keeps for it may go."""

    def before_changes(self, events: Sequence[Event]) -> None:
        """All changes of one revision that did not come through this mount, before `on_change` gets each."""

    def on_change(self, event: Event, own: bool) -> None:
        """A change in `keyspaces` was applied; `own`: it came through this mount. Not called on a node alone
        for the mount's own changes. `invalidations` follows, if the change is not the mount's own."""

    def replaced(self) -> None:
        """The state of the store was replaced as a whole, without single changes."""

    def inode_of_key(self, key: bytes) -> int | None:
        """The only inode whose attributes, pages or entries a change of this key can make stale; None: not
        known. If the kernel does not know that inode, `invalidations` is not called."""
        return None

    def invalidations(self, event: Event) -> Iterable[Invalidation]:
        """What a change that did not come through this mount makes stale in the kernel's cache."""
        return ()
