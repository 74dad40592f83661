"""What the kernel may keep in its caches, and for how long, while other nodes change the same files.

The protocol and its guarantees: docs/dev/design/coherence.md. There are three modes:

    open     a lookup, open or opendir shows everything that was committed anywhere before it; names and
             attributes in the kernel's cache are at most SHARED_TIMEOUT_S old, normally a few milliseconds
    strict   the kernel caches no names and attributes, and every request waits for a barrier
    stale    no request waits for other nodes; answers show what is applied on this node

On a node alone the kernel may keep everything for the long timeouts of the trees, because all changes pass
through this mount. Other nodes may join while it is mounted: `refresh_membership` notices it, shortens the
timeouts and invalidates everything.

This module chooses timeouts and invalidations; `fuse/notifier.py` sends them.

Linux before 6.2 cannot expire names, and invalidating them would detach mounts. There, only names that do not
exist are invalidated. The others remain for the rest of their hour, and are invalidated when they change. A
host that is cut off in that time, or fetches a whole state, may resolve such a name to its former inode, but
cannot open a file by it without a majority.

The kernel remembers two answers as long as the mount lives, both given only on a node that a release up to
0.4.0 has mounted without a network:

- Files were opened with FOPEN_NOFLUSH, so close(2) sends no request. Once another node has joined, write(2)
  returns when it is committed, with its error, unless the mount has `nowsync`.
- OPENDIR was answered with ENOSYS, so the kernel opens directories by itself and caches their listings as
  long as their mtime stands. Once another node has joined, attributes of directories have a timeout of 0, and
  GETATTR of a directory runs the barrier.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple, Protocol

from aspenfs.limits import ABSENT_NAMES_MAX
from aspenfs.vfs.ledger import Tables, plain_table
from aspenfs.vfs.tree import Tree

OPEN, STRICT, STALE = "open", "strict", "stale"
SHARED_TIMEOUT_S: Final = 1.0  # of names and attributes, with other nodes
LONGEST_TIMEOUT_S: Final = 3600.0  # on a node alone
PAUSES_MAX: Final = 100  # that an open waits for pending invalidations; then it drops the attributes itself
_SETTLE_PAUSES: Final = 40  # for a waiting GETATTR to arrive, and for its caller to wake up with the reply


class LinearizableReads(Protocol):
    """The part of the store that `Coherence` uses."""

    @property
    def alone(self) -> bool: ...
    @property
    def revision(self) -> int: ...
    @property
    def leaderless(self) -> bool:
        """Whether the cluster has had no leader for longer than a call would wait for one."""

    async def barrier(self) -> int:
        """Waits until everything committed before the call is applied locally, and returns the applied
        revision. May raise NoQuorum.
        """


class Outage(Protocol):
    """The state of the mount option `outage_reads`."""

    @property
    def has_begun(self) -> bool:
        """Whether this node has lost the majority, and has passed no barrier since."""

    @property
    def serves_copy(self) -> bool:
        """Whether reads are answered without a barrier now."""

    async def wait(self, barrier: Awaitable[object]) -> None:
        """Waits for `barrier`, or cancels it when `serves_copy` becomes true."""


class KernelCache(Protocol):
    """Invalidates the kernel's caches. Invalidations are queued; only `write_back` waits."""

    def invalidate_inode(self, inode: int, data: bool) -> None:
        """Drops the attributes of `inode`; with `data` also its pages (of a directory: its listing)."""

    def invalidate_entry(self, parent_inode: int, name: bytes) -> None:
        """Drops the cached entry `name` in `parent_inode`, including a negative one."""

    def invalidate_all(self) -> None:
        """Drops the attributes and pages of all inodes."""

    def is_pending(self, inode: int) -> bool:
        """Whether an invalidation of `inode` is queued or under way."""

    def holds_old_pages(self, inode: int) -> bool:
        """Whether an invalidation of the inode's pages is queued or in progress."""

    def drop_attributes(self, inode: int) -> None:
        """Drops the inode's cached attributes synchronously."""

    async def extend(self, inode: int, content: bytes, *, is_open: bool = True) -> None:
        """Raises the size that the kernel has for a file to that of `content`. `is_open` may be False only if
        the kernel has released all open files of the inode.
        """

    def mark(self) -> int:
        """Returns a token for all invalidations queued so far, to pass to `is_finished`."""

    def is_finished(self, mark: int) -> bool:
        """Whether the kernel has carried out all invalidations that were queued before `mark` was taken."""

    async def write_back(self, inode: int, start: int, end: int) -> None:
        """Returns when the pages of [start, end) that were changed through mappings have been written."""


class CacheTimeouts(NamedTuple):
    """How long the kernel may cache a name, attributes, and a negative entry, in seconds."""

    entry_timeout_s: float = 0.0
    attr_timeout_s: float = 0.0
    negative_timeout_s: float = 0.0


UNCACHED: Final = CacheTimeouts()  # for an answer that may have been overtaken while it was made


class SingleNodeReads:
    """A stand-in for the store of a single node, whose barrier never waits."""

    alone, revision, leaderless = True, 0, False

    async def barrier(self) -> int:
        return 0


class NoKernel:
    """A `KernelCache` that does nothing, for a file system that is not mounted."""

    def invalidate_inode(self, inode: int, data: bool) -> None:
        pass

    def invalidate_entry(self, parent_inode: int, name: bytes) -> None:
        pass

    def invalidate_all(self) -> None:
        pass

    def is_pending(self, inode: int) -> bool:
        return False

    def holds_old_pages(self, inode: int) -> bool:
        return False

    def drop_attributes(self, inode: int) -> None:
        pass

    async def extend(self, inode: int, content: bytes, *, is_open: bool = True) -> None:
        pass

    def mark(self) -> int:
        return 0

    def is_finished(self, mark: int) -> bool:
        return True

    async def write_back(self, inode: int, start: int, end: int) -> None:
        pass


class Coherence:
    """Chooses the cache timeouts, barriers and invalidations of one mount. `alone` is whether only this
    mount could make changes at the last `refresh_membership`.
    """

    def __init__(
        self,
        store: LinearizableReads | None = None,
        mode: str = OPEN,
        kernel: KernelCache | None = None,
        pause: Callable[[], Awaitable[None]] | None = None,
        *,
        has_network: bool = False,
        table: Tables = plain_table,
        outage: Outage | None = None,
    ) -> None:
        """`pause` sleeps for about as long as one invalidation takes. `has_network` means that other nodes
        can join this one while it is mounted. `table` returns tables of the ledger.
        """
        self.store, self.mode, self._pause = store or SingleNodeReads(), mode, pause
        self.has_network, self._has_writing_clients = has_network, False
        self.outage = outage
        self.kernel: KernelCache = kernel or NoKernel()
        self._facts = facts = table("coherence")
        # A successor starts as alone while the kernel may have long timeouts, and so notices the others.
        self.alone = facts["has long timeouts"] = facts.get("has long timeouts") or self.store.alone
        # With long timeouts: the names whose invalidation may be unfinished, each with its batch; and the
        # negative entries, if other nodes can join.
        self._invalidating: dict[tuple[int, bytes], int] = table("invalidating")
        self._long_absent: dict[tuple[int, bytes], None] = table("absent")
        self._batch = 0  # the earlier ones are finished with `_batch_mark`
        self._batch_mark: int | None = None
        # Whether an OPENDIR, or the OPEN of a file that may be written, was answered so that the kernel
        # leaves out OPENDIR (FLUSH) from then on. It does so until the unmount.
        self.opendir_omitted, self.flush_omitted = "opendir omitted" in facts, "flush omitted" in facts
        self._timeouts: dict[Tree, CacheTimeouts] = {}  # as of now
        # Inodes invalidated in this period and the last: a reply that was under way may bring old attributes
        # back into the kernel, so they are dropped once more when the file is opened.
        self._invalidated: tuple[set[int], set[int]] = (set(), set())
        # Files whose invalidation waits for `end_deferral`, each with whether one is due. The kernel caches
        # none of their attributes meanwhile.
        self.deferred: dict[int, bool] = {}
        self.spared: dict[int, int] = {}  # see `spare`; with the ticks that are left
        self._getattr_counts = Counter[int]()  # of the requests under way for those
        # Files with a READ of the previous daemon, which may wait for an object store. They stay spared,
        # because their invalidation would wait with it, and every lock would wait for that.
        self.being_read: set[int] = set()
        # Negative entries handed out in this period and the last. None: too many to keep; assume any name.
        self._absent: tuple[set[tuple[int, bytes]] | None, set[tuple[int, bytes]] | None] = (set(), set())
        self._absent_full = False  # on a node alone: new negative entries get the short timeout
        self._ticks = 0  # since the current period of negative entries began

    @property
    def _is_only_writer(self) -> bool:
        return self.store.alone and not self._has_writing_clients

    def admit_writing_clients(self) -> None:
        """Makes a single node cache like one of several from now on, because clients may change its files."""
        self._has_writing_clients = True

    @property
    def has_long_timeouts(self) -> bool:
        """Whether the kernel may still cache names for as long as on a node alone."""
        return bool(self._facts["has long timeouts"])

    @property
    def has_hidden_callers(self) -> bool:
        """Whether a program outside the daemon's PID namespace has used the mount."""
        return "has hidden callers" in self._facts

    def note_hidden_caller(self) -> None:
        self._facts.setdefault("has hidden callers", True)

    # --- timeouts ---

    def timeouts(self, tree: Tree) -> CacheTimeouts:
        """Returns how long the kernel may currently cache replies of this tree."""
        try:
            return self._timeouts[tree]
        except KeyError:
            self._timeouts[tree] = timeouts = self._allowed(tree)
            return timeouts

    def _allowed(self, tree: Tree) -> CacheTimeouts:
        own = tree.entry_timeout_s, tree.attr_timeout_s, tree.negative_timeout_s
        if not tree.shows_store:
            return CacheTimeouts(*own)
        most = 0.0 if self.mode == STRICT else SHARED_TIMEOUT_S
        entry, attr, negative = (min(timeout, most) for timeout in own)
        if not self.alone and self.mode == OPEN and tree.checks_paths:
            negative = 0.0  # the kernel would report ENOENT without any request that could be refused
        if not self.alone or self.mode == STRICT:
            return CacheTimeouts(entry, attr, negative)
        return CacheTimeouts(*own[:2], negative if self._absent_full else own[2])

    # --- waiting for other nodes ---

    async def barrier(self) -> None:
        """Waits until this node shows everything committed anywhere before the call, except in mode `stale`.
        May raise NoQuorum.
        """
        if self.mode != STALE:
            await self.store.barrier()

    async def before_change(self) -> None:
        """Waits for a barrier during an outage, in which the lookups before a change have passed none."""
        if self.outage is not None and self.outage.has_begun:
            await self.barrier()

    @property
    def reads_wait(self) -> bool:
        """Whether a request that only reads needs a barrier now."""
        return self.mode != STALE and not (self.outage is not None and self.outage.serves_copy)

    def for_read(self, barrier: Awaitable[object]) -> Awaitable[object]:
        """Returns the wait for a read's barrier, which the start of an outage may end."""
        return barrier if self.outage is None else self.outage.wait(barrier)

    async def read_barrier(self) -> None:
        """Waits like `barrier`, for a request that only reads."""
        if self.reads_wait:
            await self.for_read(self.store.barrier())

    # The same for one request, through the tree's `ReadGate` if it has one.

    async def before_read(self, tree: Tree, ino: int) -> None:
        if self.reads_wait:
            await self.for_read(tree.read_gate.before_read(ino) if tree.read_gate else self.store.barrier())

    async def before_lookup(self, tree: Tree, parent: int, name: bytes) -> None:
        if self.reads_wait:
            gate = tree.read_gate
            await self.for_read(gate.before_lookup(parent, name) if gate else self.store.barrier())

    async def before_listing(self, tree: Tree, ino: int) -> None:
        if self.reads_wait:
            gate = tree.read_gate
            await self.for_read(gate.before_listing(ino) if gate else self.store.barrier())

    async def before_entries(self, tree: Tree, parent: int, names: Collection[bytes]) -> None:
        if self.reads_wait and tree.read_gate:
            await self.for_read(tree.read_gate.before_entries(parent, names))

    async def before_write_open(self, tree: Tree, ino: int) -> None:
        if self.mode != STALE:
            await (tree.read_gate.before_read(ino) if tree.read_gate else self.store.barrier())

    @property
    def cut_off(self) -> bool:
        """Whether a read's barrier would most probably time out, because there is no leader."""
        return self.store.leaderless and self.reads_wait

    async def strict_barrier(self, tree: Tree, ino: int) -> None:
        """Waits for a barrier only in mode `strict`. For requests other than lookup, open and opendir."""
        if self.mode == STRICT:
            await self.before_read(tree, ino)

    async def catch_up_since(self, revision: int) -> bool:
        """Waits for a barrier after an operation was refused at `revision`. Returns True if more has been
        committed since, so that the operation must be retried. May raise NoQuorum.
        """
        if self.mode == STALE or self.store.alone:
            return False
        return await self.store.barrier() > revision

    # --- requests that the kernel may leave out ---

    @property
    def needs_opendir(self) -> bool:
        """Whether the kernel must send OPENDIR, so that a listing can wait for other nodes."""
        return self.mode != STALE and (self.has_network or not self._is_only_writer)

    def omit_opendir(self) -> None:
        """Records that OPENDIR is about to be answered with ENOSYS, after which the kernel sends no more."""
        self.opendir_omitted = self._facts["opendir omitted"] = True

    @property
    def needs_flush(self) -> bool:
        """Whether the kernel must send FLUSH at close(2), so that close(2) can report errors of writes."""
        return self.has_network or not self._is_only_writer

    def omit_flush(self) -> None:
        """Records that a writable file was opened without FLUSH. From now on each write waits for
        its commit.
        """
        if not self.flush_omitted:
            self.flush_omitted = self._facts["flush omitted"] = True

    def may_cache_listings(self) -> bool:
        """Whether the kernel may cache directory listings. Without OPENDIR it validates a listing only by the
        directory's times, which programs can set.
        """
        if self.opendir_omitted:
            return self.mode == STALE or self._is_only_writer
        return self.mode != STRICT or self._is_only_writer

    # --- the kernel's caches ---

    def absent(self, parent: int, name: bytes) -> None:
        """Records a negative entry that the kernel is about to get. Read the timeouts after this call: they
        get shorter when there are too many such entries.
        """
        now = self._absent[0]
        if now is None:
            return
        if len(now) < ABSENT_NAMES_MAX:
            now.add((parent, name))
            if self.alone and self.has_network:
                self._long_absent[parent, name] = None
        elif self.alone:
            # When other nodes join, each entry with a long timeout must be found: `absent_names`.
            if not self._absent_full:
                self._absent_full = True
                self._timeouts.clear()
        else:
            self._absent = None, self._absent[1]

    def made(self, parent: int, name: bytes) -> None:
        """Forgets the negative entry of a name that this mount has just created. For a single node."""
        for names in filter(None, self._absent):
            names.discard((parent, name))
        if self._long_absent:
            self._long_absent.pop((parent, name), None)

    def absent_names(self) -> Iterable[tuple[int, bytes]]:
        """Returns (directory, name) of all negative entries that the kernel may cache for longer than a
        second. Used when other nodes have just joined.
        """
        return list(chain.from_iterable(filter(None, self._absent)))

    def _may_know_absent(self, parent: int, name: bytes) -> bool:
        now, before = self._absent
        return now is None or before is None or (parent, name) in now or (parent, name) in before

    def inode_changed(self, inode: int, data: bool) -> None:
        """Invalidates the attributes, and with `data` the pages, of an inode that was changed by another node
        or outside the mount.
        """
        if data:
            self.spared.pop(inode, None)
        if inode in self.deferred:
            self.deferred[inode] = True
            return
        self._invalidated[0].add(inode)
        self.kernel.invalidate_inode(inode, data)

    def end_deferral(self, inode: int) -> None:
        if self.deferred.pop(inode, False):
            self.inode_changed(inode, True)

    def entry_changed(self, parent: int, name: bytes, child_known: bool | None) -> None:
        """Invalidates a name that was changed by another node or outside the mount, and its directory.

        `child_known` is whether the kernel knows the inode that the name led to: False also if there was
        none, None if that is not known.
        """
        if child_known is not False or self._may_know_absent(parent, name):
            self.kernel.invalidate_entry(parent, name)
            if self._facts["has long timeouts"]:
                self._invalidating[parent, name] = self._batch
        self.inode_changed(parent, self.may_cache_listings() or self.opendir_omitted)

    async def wait_invalidated(self, inode: int) -> None:
        """Waits, for a bounded time, until no invalidation of the file is pending. Call it before replying to
        an open: the kernel discards a GETATTR reply that an invalidation overtakes, and goes on with the old
        size.
        """
        if self._pause is not None:
            for _ in range(PAUSES_MAX):
                if not self.kernel.is_pending(inode):
                    return
                await self._pause()

    async def wait_names_invalidated(self) -> None:
        """Waits for the invalidations queued so far. The time is bounded, since the caller's own system call
        may hold the lock of their directory.
        """
        if self._pause is not None:
            mark = self.kernel.mark()
            for _ in range(PAUSES_MAX):
                if self.kernel.is_finished(mark):
                    return
                await self._pause()

    async def wait_all_invalidated(self, inode: int) -> None:
        """Waits until all invalidations queued so far are carried out, before a lock on `inode` is granted. A
        lock may protect names or other files, so the wait has no time limit.
        """
        if self._pause is not None:
            if self.spared:
                await self.invalidate_spared(list(self.spared), locked=inode)
            mark = self.kernel.mark()
            while not self.kernel.is_finished(mark):
                await self._pause()
        self.drop_old_attributes(inode)

    def poll_all_invalidated(self, inode: int) -> bool:
        """Does what `wait_all_invalidated` does if that need not wait, and returns whether it has."""
        kernel = self.kernel
        if self.spared or not kernel.is_finished(kernel.mark()):
            return False
        self.drop_old_attributes(inode)
        return True

    def drop_old_attributes(self, inode: int) -> None:
        """Drops the kernel's attributes of a file that is being opened, if it was invalidated recently: a
        reply that was in flight may have brought the old ones back.
        """
        for inodes in self._invalidated:
            if inode in inodes and inode not in self.deferred:
                inodes.discard(inode)
                self.kernel.drop_attributes(inode)

    def bypasses_page_cache(self, tree: Tree) -> bool:
        """Whether files that are opened now must use direct I/O, as in mode `strict` in a cluster.

        A read from the page cache ends at the size that the kernel knew when it began. If another node
        changes the file meanwhile, the result may be cut short or filled with zeros. The price is that a
        shared mapping of such a file fails with ENODEV.
        """
        return self.mode == STRICT and tree.shows_store and not self._is_only_writer

    def is_cached_listing_current(self, inode: int) -> bool:
        """Whether the kernel's cached listing of a directory is up to date."""
        return self.may_cache_listings() and not self.kernel.holds_old_pages(inode)

    def forgotten(self, inode: int) -> None:
        for inodes in self._invalidated:
            inodes.discard(inode)

    # --- periodic work ---

    def tick(self) -> None:
        """Ages the records of recent invalidations and negative entries. Call it at intervals longer than
        SHARED_TIMEOUT_S.
        """
        self._invalidated = set(), self._invalidated[0]
        for inode, left in list(self.spared.items()):
            if left > 1 or inode in self._getattr_counts or inode in self.being_read:
                self.spared[inode] = 1
            else:
                self.inode_changed(inode, True)
        self._ticks += 1
        if not self.alone or self._ticks > LONGEST_TIMEOUT_S / SHARED_TIMEOUT_S:
            self._absent = set(), self._absent[0]
            for name in [name for name in self._long_absent if name not in (self._absent[1] or ())]:
                del self._long_absent[name]
            self._ticks = 0
            self._absent_full = False
            self._timeouts.clear()

    def refresh_membership(self) -> bool:
        """Updates `alone`, and returns True if it has changed. If other nodes have joined, call
        `invalidate_all` next.
        """
        alone = self._is_only_writer
        if alone is self.alone:
            return False
        self.alone = alone
        if alone:
            self._absent = set(), self._absent[0]  # complete from now on
            self._facts["has long timeouts"] = True
        self._absent_full = False
        self._timeouts.clear()
        return True

    def spare(self, opened: Iterable[int]) -> None:
        """Leaves open files out of the coming `invalidate_all`, until their next change or open, any lock, or
        the second tick.

        A reader's first GETATTR may be waiting. The kernel would discard its reply, and end the read at the
        size from before the open or the lock.
        """
        for inode in self.being_read if self.alone else chain(opened, self.being_read):
            if inode in self.spared or not self.kernel.holds_old_pages(inode):
                self.spared[inode] = 2

    async def invalidate_spared(self, inodes: Collection[int], locked: int = 0) -> None:
        """Invalidates spared files, once the GETATTRs that were waiting have had their effect. Of those that
        are `being_read`, it invalidates only `locked`.
        """
        if self._pause is None:
            return
        for _ in range(2):
            for inode in inodes:
                while inode in self._getattr_counts:
                    await self._pause()
            for _ in range(_SETTLE_PAUSES):
                await self._pause()
        for inode in self.spared.keys() & inodes:
            if inode == locked or inode not in self.being_read:
                self.inode_changed(inode, True)

    @contextmanager
    def counting_getattr(self, inode: int) -> Iterator[None]:
        """Keeps a spared file from being invalidated during the body."""
        self._getattr_counts[inode] += 1
        try:
            yield
        finally:
            self._getattr_counts -= Counter([inode])

    def invalidate_all(self, known: Iterable[int]) -> None:
        """Invalidates every inode. `known` lists those that the kernel knows."""
        self._invalidated[0].update(known)
        self.kernel.invalidate_all()

    # --- takeover ---

    def long_timeouts_ended(self) -> None:
        """Records that the names from the time as a single node have been expired."""
        self._facts["has long timeouts"] = self.alone

    def forget_invalidated_names(self) -> None:
        """Removes the names from the ledger whose invalidation is finished. Call it often."""
        while self._invalidating:
            if self._batch_mark is None:
                self._batch, self._batch_mark = self._batch + 1, self.kernel.mark()
            if not self.kernel.is_finished(self._batch_mark):
                return
            self._batch_mark = None
            for name in [name for name, batch in self._invalidating.items() if batch < self._batch]:
                del self._invalidating[name]

    def invalidate_inherited(self, known: Iterable[int]) -> None:
        """Invalidates all inodes after a takeover, and the names that the previous daemon did not get to."""
        # In the other cases the negative entries are not recorded, so any name may be one.
        self._absent = set(self._long_absent), set() if self.alone and self.has_network else None
        self._batch = max(self._invalidating.values(), default=0)
        for name in self._invalidating:
            self.kernel.invalidate_entry(*name)
        self.invalidate_all(known)
