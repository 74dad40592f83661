"""Sends cache invalidations to the kernel without ever blocking the event loop.

`invalidate_inode`, `invalidate_entry`, `expire_entry` and `invalidate_all` only queue the change. Dedicated
threads make the calls, because the kernel may block an invalidation until a request in flight is answered. An
inode's invalidation waits for its READs and for the write-back of its dirty pages. A name's waits for the
directory's lock, and so for each LOOKUP, create or rename in it, which may wait for other nodes. Only
attributes can be dropped at once.

An item that is queued twice before a thread takes it is sent once. Only one thread at a time works on a
directory or inode, so one that is blocked does not hold up the rest. The caller decides what has changed and
what the kernel may have cached.

Invalidations that can block wait in the kernel for a request's reply, and not even SIGKILL ends that wait.
Each is therefore sent by a thread that has left the process's table of descriptors (close_range(2)). A killed
daemon then frees its ports at once, and the successor's reply ends the thread. A keeper that gives up answers
ENOTCONN until such threads have ended. If it is killed too, the kernel fails the requests in hand (`tap.c`).
"""

import errno
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import islice
from time import monotonic
from typing import Final, NamedTuple, Protocol, Self

import pyfuse3
import trio

from aspenfs import limits
from aspenfs.fuse import expiry, tap

logger = logging.getLogger(__name__)

# The kernel does not know the inode or name; or the mount is gone, and its caches with it. libfuse returns
# ENOSYS until it has handled INIT, before which the kernel has cached nothing.
_HARMLESS = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENOTCONN, errno.EBADF, errno.ENOSYS})
WORKERS: Final = 4  # one of these threads never waits for a name
NAMES_A_STEP: Final = 64
INODES_A_STEP: Final = 16  # this bounds what waits behind an inode that the kernel holds up
_EVERYTHING: Final = -1  # in `_period_of`, this stands for the invalidation of all inodes
AGAIN_S: Final = 0.02  # after this time, an answer that was on its way has arrived


class InvalidateInode(Protocol):
    def __call__(self, inode: int, attr_only: bool) -> None:
        """Drops an inode's attributes, and its pages too unless `attr_only`. Raises OSError ENOENT if the
        kernel does not know the inode.
        """


class InvalidateEntry(Protocol):
    def __call__(self, inode_p: int, name: bytes) -> None:
        """Drops the cached entry `name` in the directory `inode_p`."""


class NotifierStatistics(NamedTuple):
    pending: int  # this many inodes and names wait for a thread
    calls: int  # this many calls were made to the kernel
    unknown: int  # in this many calls, the kernel lacked the inode or the name
    overflows: int
    busy_s: float  # the longest call under way has taken this long; it is 0.0 without one


class _Work(NamedTuple):
    """One thread's batch of invalidations: names of one directory, or some inodes, or all inodes."""

    directory: int = 0
    names: Mapping[bytes, bool] = {}  # True invalidates a name, and False only expires it
    inodes: Mapping[int, bool] = {}  # True drops the pages too
    again: Set[int] = frozenset()  # these of `inodes` are sent for the second time
    everything: bool = False
    periods: Sequence[int] = ()  # the invalidations were queued in these periods


class Notifier:
    """A bounded, coalescing queue of invalidations, and the threads that send them.

    All methods but `start`, `stop` and `write_back` never block and may be called from any thread.

    If the kernel does not know an inode that was already sent to it in a reply, the invalidation is repeated
    AGAIN_S later: a LOOKUP that was answered before the change may bring in old attributes after it.

    If too many inodes are queued, all known inodes are invalidated instead. A name that does not fit in the
    queue is left to its timeout, which is a second in a cluster: invalidating every name would detach every
    mount inside this one (`expiry.py`).
    """

    def __init__(
        self,
        *,
        pending_max: int = limits.NOTIFY_PENDING_MAX,
        workers: int = WORKERS,
        invalidate_inode: InvalidateInode = pyfuse3.invalidate_inode,
        invalidate_entry: InvalidateEntry = pyfuse3.invalidate_entry,
        expiring: Callable[[], AbstractContextManager[Callable[[int, bytes], None]]] = expiry.expiring,
        invalidate_inodes: Callable[[Sequence[int]], int] | None = None,
    ) -> None:
        """`invalidate_inodes` drops many inodes in one call, and returns how many the kernel knew."""
        self._invalidate_inodes = invalidate_inodes
        self._known_inodes: Callable[[], Iterable[int]] = lambda: ()
        self._is_known: Callable[[int], bool] = lambda inode: False
        self._pending_max = pending_max
        self._workers = workers
        self._invalidate_inode = invalidate_inode
        self._invalidate_entry = invalidate_entry
        self._expiring = expiring
        # This lock is held for a few dictionary operations only, never across a call to the kernel.
        self._changed = threading.Condition(threading.Lock())
        # Maps a queued inode to whether its pages must go too. An entry goes when a thread takes it, or when
        # all inodes are invalidated instead.
        self._inodes: dict[int, bool] = {}
        # Maps a directory and a queued name to True for an invalidation and False for an expiry, until a
        # thread takes it.
        self._entries: dict[int, dict[bytes, bool]] = {}
        self._name_count = 0  # this counts the names in `_entries`
        # Each pair has a time, and the inode to invalidate again then.
        self._again: deque[tuple[float, int]] = deque()
        self._everything = False  # the invalidation of all inodes is queued
        # Maps an inode to the count of its invalidations that are queued or in progress, while it has any.
        # This and the next are read without the lock: one dictionary lookup is atomic.
        self._unfinished: dict[int, int] = {}
        self._old_pages: dict[int, int] = {}  # this counts those of them that include the pages
        self._all_unfinished = 0  # this counts the unfinished invalidations of all inodes
        # Each call of `mark` ends a period, so that `is_finished` can ignore what was queued later.
        self._period = 0
        # Maps a period to the count of its unfinished invalidations, while it has any.
        self._unfinished_by_period: dict[int, int] = {}
        # Maps an inode, or a directory and a name, to the period in which it was queued, until a thread takes
        # it.
        self._period_of: dict[int | tuple[int, bytes], int] = {}
        self._busy: set[int] = set()  # a thread is working on each of these inodes
        self._waiting_for_names = 0  # this many threads are working on names
        self._idle = 0  # this many threads wait for work
        self._stopping = False
        # Write-backs get threads of their own, since the writes for which they wait need threads, too.
        self._write_backs = trio.CapacityLimiter(4)
        self._waiting_write_backs: set[trio.CancelScope] = set()
        self._threads: list[threading.Thread] = []
        # Maps a thread's id to the start of its call to the kernel, while that runs.
        self._began_s: dict[int, float] = {}
        self._kernel_calls = self._unknown = self._overflows = 0  # `NotifierStatistics` describes these
        self._warned: set[int | None] = set()  # these errnos have been logged

    @classmethod
    def without_kernel(cls) -> Self:
        """Returns the notifier of a member without a mount, whose invalidations go nowhere."""

        def ignore(*_: object, **__: object) -> None: ...

        return cls(
            workers=2, invalidate_inode=ignore, invalidate_entry=ignore, expiring=lambda: nullcontext(ignore)
        )

    def track(self, known_inodes: Callable[[], Iterable[int]], is_known: Callable[[int], bool]) -> None:
        """Registers the inodes that the kernel may know; call it before `start`.

        `known_inodes` is called in a notifier thread, so it must copy them in one atomic step, as
        `list(a_dict)` does. `is_known` tests a single inode.
        """
        self._known_inodes = known_inodes
        self._is_known = is_known

    def start(self) -> None:
        assert not self._threads, "a notifier is started once"
        # They are daemon threads, since one that the kernel does not let go must not keep the process from
        # its exit.
        for number in range(self._workers):
            thread = threading.Thread(target=self._run, name=f"fuse-notifier-{number}", daemon=True)
            self._threads.append(thread)
            thread.start()

    def stop(self, timeout_s: float = 1.0) -> bool:
        """Sends the pending invalidations and ends the threads. Returns False if one is still blocked in the
        kernel. Later invalidations are dropped.

        After False the session must not be destroyed yet: answer the requests in flight or abort the
        connection (`mounts.abort`), and call this again.
        """
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        deadline_s = monotonic() + timeout_s
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    # --- queuing ---

    def mark(self) -> int:
        """Returns a token for all invalidations queued so far, to pass to `is_finished`."""
        with self._changed:
            self._period += 1
            return self._period - 1

    def is_finished(self, mark: int) -> bool:
        """Whether the kernel has carried out all invalidations that were queued before `mark` was taken.
        Never after `stop`, which drops invalidations.
        """
        with self._changed:
            return min(self._unfinished_by_period, default=self._period) > mark and not self._stopping

    def invalidate_inode(self, inode: int, data: bool) -> None:
        """Queues the invalidation of an inode's attributes; with `data` also of its pages or directory
        listing.
        """
        with self._changed:
            inodes = self._inodes
            has_pages = inodes.get(inode)  # it is None unless the inode is queued already
            if has_pages is None:
                if not self._admit():
                    return
                _count_up(self._unfinished, inode)
                self._note(inode)
                self._wake()  # for an inode that is queued already, a further thread would find no work
            if data and not has_pages:
                _count_up(self._old_pages, inode)
            inodes[inode] = data or bool(has_pages)

    def invalidate_entry(self, parent_inode: int, name: bytes) -> None:
        """Queues the invalidation of a name that was created, removed, or now leads to another inode."""
        self._note_name(parent_inode, name, changed=True)

    def expire_entry(self, parent_inode: int, name: bytes) -> None:
        """Queues the expiry of a name, so that the kernel looks it up again before using it. Call it only if
        `expiry.is_supported`, and while `has_room_for_names`.
        """
        self._note_name(parent_inode, name, changed=False)

    def _note_name(self, parent_inode: int, name: bytes, *, changed: bool) -> None:
        with self._changed:
            names = self._entries.get(parent_inode, {})
            was_changed = names.get(name)  # it is None unless the name is queued already
            if was_changed is None:
                if self._stopping or self._name_count >= self._pending_max:
                    return
                self._entries[parent_inode] = names
                self._name_count += 1
                self._note((parent_inode, name))
            names[name] = changed or bool(was_changed)
            self._wake()

    @property
    def has_room_for_names(self) -> bool:
        """Whether the queue of names is less than half full, which leaves room for names that change
        meanwhile.
        """
        return self._name_count < self._pending_max // 2

    def invalidate_all(self) -> None:
        """Queues the invalidation of the attributes and pages of all inodes that the kernel knows."""
        with self._changed:
            if not self._stopping:
                self._note_everything()
                self._wake()

    def is_pending(self, inode: int) -> bool:
        """Whether an invalidation of `inode` is queued or in progress."""
        return inode in self._unfinished or bool(self._all_unfinished)

    def holds_old_pages(self, inode: int) -> bool:
        """Whether an invalidation of the inode's pages is queued or in progress."""
        return inode in self._old_pages or bool(self._all_unfinished)

    def drop_attributes(self, inode: int) -> bool:
        """Drops an inode's cached attributes synchronously, in the caller's thread. The kernel never blocks
        that. Returns False if it lacks the inode.
        """
        failure = self._call(self._invalidate_inode, inode, True)
        with self._changed:
            self._kernel_calls += 1
            if failure in _HARMLESS:
                self._unknown += 1
        return not failure

    async def extend(self, inode: int, content: bytes, *, offset: int = 0, is_open: bool = True) -> None:
        """Raises the kernel's size of a file to the end of `content` at `offset`, by storing a byte. The
        kernel may wait for a page that is being read, so a thread does it if the file `is_open`. Otherwise no
        page is: the kernel sends RELEASE only when the file's read-ahead and write-back have ended.
        """
        last_byte = inode, offset + len(content) - 1, content[-1:]
        with suppress(OSError):  # it has forgotten the inode
            if is_open:
                await trio.to_thread.run_sync(pyfuse3.notify_store, *last_byte, abandon_on_cancel=True)
            else:
                tap.store_byte(*last_byte)

    async def write_back(self, inode: int, start: int, end: int) -> None:
        """Returns when the pages of [start, end) that were changed through mappings have been written, and
        are dropped."""
        with trio.CancelScope() as waiting:
            self._waiting_write_backs.add(waiting)
            try:
                await trio.to_thread.run_sync(
                    tap.drop_pages, inode, start, end, limiter=self._write_backs, abandon_on_cancel=True
                )
            finally:
                self._waiting_write_backs.remove(waiting)

    def abandon_write_backs(self) -> None:
        """Ends the waits in `write_back` unfinished. Call it when no request is read or answered any more."""
        for waiting in self._waiting_write_backs:
            waiting.cancel()

    def statistics(self) -> NotifierStatistics:
        with self._changed:
            now_s = monotonic()
            return NotifierStatistics(
                pending=len(self._inodes) + self._name_count,
                calls=self._kernel_calls,
                unknown=self._unknown,
                overflows=self._overflows,
                busy_s=max((now_s - began_s for began_s in list(self._began_s.values())), default=0.0),
            )

    # --- under the lock ---

    def _note(self, what: int | tuple[int, bytes], period: int | None = None) -> None:
        """Counts a newly queued inode or name for a period, by default the present one."""
        self._period_of[what] = period = self._period if period is None else period
        _count_up(self._unfinished_by_period, period)

    def _wake(self) -> None:
        if self._idle:
            self._changed.notify()

    def _admit(self) -> bool:
        """Returns True if another inode may be queued. A full queue invalidates all inodes instead."""
        if self._everything or self._stopping:
            return False
        if len(self._inodes) < self._pending_max:
            return True
        self._overflows += 1
        self._note_everything()
        return False

    def _note_everything(self) -> None:
        """Queues the invalidation of all inodes, which replaces those of single inodes in the queue."""
        if not self._everything:
            self._everything = True
            self._all_unfinished += 1
            # It takes the earliest period of those that it replaces, so that their marks wait for it.
            periods = [self._period_of.pop(inode) for inode in self._inodes]
            for period in periods:
                _count_down(self._unfinished_by_period, period)
            self._note(_EVERYTHING, min(periods, default=self._period))
        self._count_done(self._inodes)
        self._inodes.clear()

    def _count_done(self, inodes: Mapping[int, bool]) -> None:
        for inode, data in inodes.items():
            _count_down(self._unfinished, inode)
            if data:
                _count_down(self._old_pages, inode)

    def _take(self) -> _Work | None:
        """Takes the next batch from the queue, or returns None. Names come first, so that they lead to the
        right inodes when those are invalidated. One thread is always kept free of names, which can block for
        long.
        """
        if self._everything:
            self._everything = False
            return _Work(everything=True, periods=[self._period_of.pop(_EVERYTHING)])
        if self._waiting_for_names < max(1, self._workers - 1):
            for directory in self._entries:
                if directory not in self._busy:
                    return self._take_names(directory)
        return self._take_inodes()

    def _take_names(self, directory: int) -> _Work:
        names = self._entries[directory]
        batch = dict(islice(names.items(), NAMES_A_STEP))
        for name in batch:
            del names[name]
        if not names:
            del self._entries[directory]
        self._name_count -= len(batch)
        self._busy.add(directory)
        self._waiting_for_names += 1
        periods = [self._period_of.pop((directory, name)) for name in batch]
        return _Work(directory, batch, periods=periods)

    def _take_inodes(self) -> _Work | None:
        """Takes some queued inodes on which no thread works, and the repetitions that are due."""
        free = ((inode, data) for inode, data in self._inodes.items() if inode not in self._busy)
        due = dict(islice(free, INODES_A_STEP))
        again = set()
        while self._again and (self._again[0][0] <= monotonic() or self._stopping):
            _, inode = self._again.popleft()
            if inode not in self._inodes and inode not in self._busy:  # else it is invalidated anyway
                again.add(inode)
                due[inode] = False
                _count_up(self._unfinished, inode)
        if not due:
            return None
        for inode in due:
            self._inodes.pop(inode, None)
        self._busy.update(due)
        periods = [self._period_of.pop(inode) for inode in due if inode in self._period_of]
        return _Work(inodes=due, again=again, periods=periods)

    def _finished(self, work: _Work) -> None:
        if work.names:
            self._busy.discard(work.directory)
            self._waiting_for_names -= 1
        self._busy.difference_update(work.inodes)
        self._count_done(work.inodes)
        for period in work.periods:
            _count_down(self._unfinished_by_period, period)
        if work.everything:
            self._all_unfinished -= 1
        if self._stopping:
            self._changed.notify_all()
        elif self._idle and (self._inodes or self._entries):
            self._changed.notify()  # this thread may have been in the way of one that waits

    # --- in the threads ---

    def _run(self) -> None:
        while True:
            with self._changed:
                while (work := self._take()) is None:
                    if self._stopping and not (self._inodes or self._entries):
                        return
                    self._idle += 1
                    self._changed.wait(max(0.0, self._again[0][0] - monotonic()) if self._again else None)
                    self._idle -= 1
            failures: list[int] = []
            try:
                failures.extend(self._tell(work))
            except Exception:
                # The thread must live on: without it every cache of this mount goes stale.
                logger.exception("invalidations lost: inodes=%d names=%d", len(work.inodes), len(work.names))
            with self._changed:
                self._kernel_calls += len(failures)
                self._unknown += sum(failure in _HARMLESS for failure in failures)
                self._finished(work)

    def _tell(self, work: _Work) -> Iterator[int]:
        """Sends a batch to the kernel, and yields the errno of each call, or 0."""
        for name, changed in work.names.items():
            if changed:
                yield self._call(self._invalidate_entry, work.directory, name)
        if not all(work.names.values()):
            with self._expiring() as expire:
                for name, changed in work.names.items():
                    if not changed:
                        yield self._call(expire, work.directory, name)
        for inode, data in work.inodes.items():
            failure = self._call(self._invalidate_inode, inode, not data)
            if failure == errno.ENOENT and inode not in work.again and self._is_known(inode):
                self._again.append((monotonic() + AGAIN_S, inode))
            yield failure
        if work.everything and self._invalidate_inodes is not None:
            inodes = list(self._known_inodes())
            known = self._invalidate_inodes(inodes)
            yield from [0] * known + [errno.ENOENT] * (len(inodes) - known)
        elif work.everything:
            for inode in self._known_inodes():
                yield self._call(self._invalidate_inode, inode, False)

    def _call(self, invalidate: Callable[..., None], inode: int, what: bytes | bool) -> int:
        """Sends one invalidation. Returns its errno, or 0 on success."""
        thread = threading.get_ident()
        self._began_s[thread] = monotonic()
        try:
            invalidate(inode, what)
            return 0
        except OSError as error:
            if error.errno == errno.EINVAL and (self._stopping or not self._threads):
                return errno.ENOSYS  # the session has ended or not begun; a successor invalidates everything
            if error.errno not in _HARMLESS and error.errno not in self._warned:
                # A cache may now be stale until its timeout. Such failures repeat, so one is logged.
                self._warned.add(error.errno)
                logger.warning("invalidation failed: inode=%d error=%s", inode, error)
            return error.errno or errno.EIO
        finally:
            del self._began_s[thread]


def _count_up(counts: dict[int, int], key: int) -> None:
    counts[key] = counts.get(key, 0) + 1


def _count_down(counts: dict[int, int], key: int) -> None:
    left = counts[key] - 1
    if left:
        counts[key] = left
    else:
        del counts[key]
