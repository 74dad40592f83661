"""Keeps the kernel's size and pages of an inode to one value at a time.

read(2) needs neither, but sendfile(2) and mappings do, and all open files of an inode share them. So an open
file has a *claim* on them for a moment, and a file with another value waits until that has ended.

fstat(2) sends no handle. So GETATTR gives each process the size of its own draft or unfinished read, and the
largest if it has several. While sizes differ, the name is not cached: a GETATTR that follows a LOOKUP in
the same system call is for a path. Where /proc does not show the call, that is a guess, so the reply is never
smaller than a read that the process has under way.

- A reader claims them until its last byte or its close, for a second at most. So does a writer, from its
  truncation to its next request, from its first byte until the draft is stored, and during a write in place.
- An open for reading waits for the claims of writers and of other values. A truncation and a first write wait
  for those of readers. No call waits more than two seconds, and read(2) is right without any claim.
- These times leave out stalls of the daemon, its start, and up to 20 s in which a client has no member
  (`ServingClock`). A handover leaves new readers to the successor, and first lets the claims of the others
  end.
- Each reply that the kernel keeps has the claimant's size. Before a GETATTR reply with another size the
  attributes are invalidated, so the kernel passes it on and discards it. A reply with a new mode or owner is
  always kept.
- If the size has changed within a second, an open stores the last byte in the kernel, which raises its size.
  Storing no bytes has no effect. A size that is too large shrinks at the first short page, unless an
  invalidation overtakes it. So during such a reader's claim invalidations wait, and with them the replies
  that need one.
"""

from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from aspenfs.state_machine.patience import is_patient
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.kernel.inodes import VALUE
from aspenfs.vfs.tree import Attr, Invalidation
from aspenfs.vfs.values.shared import SMALL_BYTES, UNKNOWN_SIZE, OpenValue, Shared

CLAIM_NS: Final = 10**9
WAIT_NS_MAX: Final = 2 * CLAIM_NS  # one call waits no longer for all claims together
_WAIT_NS_MIN: Final = 10**7  # the clock may stand still
_LOOKUPS_MAX: Final = 64  # the LOOKUPs of this many threads are remembered for one inode
_UNKNOWN_ACCESS: Final = 0, 0, 0  # this equals no file's, since a mode has a type


class KernelView[H: OpenValue]:
    """The open files of one inode, oldest first, and the calls that wait for their claims."""

    _size_min = 0  # the kernel's size is at least this
    stored_count = 0  # the number of drafts that these files have stored
    unlocking = 0  # the number of closed files whose locks last until another file's draft is stored
    # The mode, uid and gid that the kernel has last been allowed to cache, or None before the first reply.
    access: tuple[int, int, int] | None = None
    has_old_pages = False  # the kernel has got pages of a former value, and a task will drop them
    _is_deferring = False  # the inode has the hold VALUE, which keeps its invalidations back
    _is_fitting_size = False  # `fit_size` is running
    _signal: Signal | None = None

    def __init__(self, inode: int, shared: Shared, now_ns: int) -> None:
        self.inode = inode
        self._shared = shared
        self._host = shared.host
        self._since_ns = now_ns
        self.handles: list[H] = []
        self.queue: list[object] = []  # each call that has or awaits its `turn` has a token here
        # Maps a thread to the system call of its LOOKUP, until `end_walk`, or until _LOOKUPS_MAX evicts it.
        self._lookup_calls: dict[int, Hashable | None] = {}

    # --- claims ---

    def claimant(self) -> H | None:
        """Returns the open file whose value the kernel shows, or None if it shows the stored value."""
        now_ns = self._host.clock.monotonic_ns()
        claimant = None
        for handle in self.handles:
            if handle.claim_ends_ns <= now_ns:
                continue
            # The newest claim counts. But a reader goes before a writer, which may still be waiting for it.
            yields_to_reader = claimant is not None and handle.writes and not claimant.writes
            if not yields_to_reader:
                claimant = handle
        return claimant

    def notify_waiters(self) -> None:
        """Wakes the calls that wait, and lets invalidations pass again once no claim defers them."""
        if self._is_deferring and not (self._is_fitting_size or self.claim_left_ns(_defers_invalidations)):
            self._is_deferring = False
            self._shared.inodes.coherence.inodes.release(self.inode, VALUE)
        if self._signal is not None:
            self._signal.set()
            self._signal = None

    def _next_change(self) -> Signal:
        if self._signal is None:
            self._signal = self._host.tasks.event()
        return self._signal

    async def wait_changed(self, timeout_ns: int = CLAIM_NS) -> None:
        await self._host.tasks.wait(self._next_change(), timeout_ns / 1e9)

    async def wait_for_saver(self) -> None:
        """Waits like `wait_changed`, for a call that may be storing a draft through an outage. Raises
        NoQuorum in a task without patience.
        """
        signal = self._next_change()
        await self.wait_changed()
        if not (signal.is_set() or is_patient()):
            await self._host.check_quorum()

    def claim_left_ns(self, matches: Callable[[H], object]) -> int:
        """Returns the time that is left of the longest claim among the open files that match."""
        if not any(map(matches, self.handles)):
            return 0
        now_ns = self._host.clock.monotonic_ns()
        longest_ns = 0
        for handle in self.handles:
            if handle.claim_ends_ns > now_ns and matches(handle):
                longest_ns = max(longest_ns, handle.claim_ends_ns - now_ns)
        return longest_ns

    async def wait_for(self, matches: Callable[[H], object], end_ns: int = 0) -> bool:
        """Waits for the claims of the open files that match, until `end_ns` at the latest. Returns whether it
        has waited.
        """
        clock = self._host.clock
        has_waited = False
        end_ns = end_ns or clock.monotonic_ns() + WAIT_NS_MAX
        while (left_ns := min(self.claim_left_ns(matches), end_ns - clock.monotonic_ns())) > 0:
            await self.wait_changed(max(left_ns, _WAIT_NS_MIN))
            has_waited = True
        return has_waited

    @asynccontextmanager
    async def turn(self, *, may_lock_page: bool = False) -> AsyncIterator[None]:
        """Admits opens in their order, so that readers and writers cannot starve each other.

        A write without direct I/O may hold the lock of a page (`may_lock_page`). `fit_size` needs that page
        during an earlier turn, so such a write does not wait for it: both would wait for ever.
        """
        self.queue.append(turn := object())
        try:
            while self.queue[0] is not turn:
                await self.wait_changed(_WAIT_NS_MIN if may_lock_page else CLAIM_NS)
                if may_lock_page and self._is_fitting_size:
                    break
            yield
        finally:
            self.queue.remove(turn)
            self.notify_waiters()

    async def wait_for_readers(self, end_ns: int = 0) -> None:
        if self.claim_left_ns(_is_reader):
            await self.wait_for(_is_reader, end_ns)

    # --- values ---

    def deduplicate(self, handle: H, content: bytes) -> bytes:
        """Returns a value for a reader to keep: another reader's copy, if that is equal."""
        if len(content) > SMALL_BYTES:
            self._shared.reserve(handle, len(content))
            for other in reversed(self.handles):
                if other.reader is not None and other.reader.content == content:
                    return other.reader.content
        return content

    async def store_drafts(self) -> None:
        """Stores the drafts of a key before it is edited in place. Their next writes keep that edit."""
        for handle in [other for other in self.handles if other.is_key and other.writes]:
            if handle.draft_size is not None:
                await handle.store_quietly()
            handle.may_begin = False

    # --- the kernel's size and pages ---

    def note_lookup(self, thread: int) -> None:
        self._lookup_calls[thread] = self._host.callers.current_call(thread)
        if len(self._lookup_calls) > _LOOKUPS_MAX:
            del self._lookup_calls[next(iter(self._lookup_calls))]

    def follows_lookup(self, thread: int) -> bool:
        """Whether a thread's request belongs to the system call of its last LOOKUP, and so is for a path.

        Some calls end with their LOOKUP, such as readlink(2). The time between the requests tells nothing,
        since a busy host can delay the second one. If the LOOKUP's call is unknown, the answer is True.
        """
        if thread not in self._lookup_calls:
            return False
        call = self._lookup_calls[thread]
        return call is None or call == self._host.callers.current_call(thread)

    def end_walk(self, thread: int) -> None:
        self._lookup_calls.pop(thread, None)

    def has_differing_sizes(self, stored_size: int) -> bool:
        """Whether the stored size may be wrong for some open file."""
        for handle in self.handles:
            if handle.size not in (None, stored_size):  # it uses a value of another size
                return True
            if handle.writes and handle.draft_size is not None:  # it has an unstored draft
                return True
        return self._is_deferring

    def kernel_size(self, stored_size: int) -> int:
        """Returns the size that the kernel should have. A secret's last reader keeps it beyond its claim."""
        claimant = self.claimant()
        if claimant is None:
            claimant = next((handle for handle in reversed(self.handles) if not handle.is_key), None)
        return stored_size if claimant is None or claimant.size is None else claimant.size

    def has_cached_permissions(self, attr: Attr) -> bool:
        """Whether the kernel checks permissions by this mode and owner already."""
        if self.access is None:  # it has had them for the first open
            return self._host.clock.monotonic_ns() - self._since_ns < WAIT_NS_MAX
        return self.access == (attr.mode, attr.uid, attr.gid)

    def forget_permissions(self) -> None:
        """Makes the kernel cache the next reply, since it may lack the current mode and owner."""
        self.access = _UNKNOWN_ACCESS

    def note_cached(self, attr: Attr) -> None:
        """Records attributes that the kernel is about to cache."""
        self.access = attr.mode, attr.uid, attr.gid
        if attr.size != self._size_min:
            self._size_min = 0

    def resized(self) -> None:
        """Records that the kernel is about to change its size by itself, after a write or a truncation."""
        self._size_min = 0
        self._shared.sizes.note(self.inode, UNKNOWN_SIZE)

    async def fit_size(self, reader: H, content: bytes) -> None:
        """Makes the kernel's size fit a new reader.

        A size that is too large shrinks at the first short page, unless an invalidation overtakes that READ:
        sendfile(2) would then add zeros. So invalidations wait for this reader's claim.
        """
        sizes = self._shared.sizes
        coherence = self._shared.inodes.coherence
        clock = self._host.clock
        if sizes.is_certain(self.inode, len(content), clock.monotonic_ns()):
            return
        sizes.doubt(self.inode, len(content))
        was_deferring = self._is_deferring
        self._is_deferring = True
        self._is_fitting_size = True
        try:
            coherence.inodes.hold(self.inode, VALUE)
            await coherence.inodes.wait_invalidated(self.inode)
            if not was_deferring or self._size_min != len(content):
                coherence.kernel.drop_attributes(self.inode)
            if content and self._size_min != len(content):
                self._size_min = len(content)
                is_open = self.inode in self._shared.inodes.open_counts  # this reader does not count yet
                await coherence.kernel.extend(self.inode, content, is_open=is_open)
        finally:
            self._is_fitting_size = False
        reader.defers_invalidations = True
        reader.claim_ends_ns = clock.monotonic_ns() + CLAIM_NS
        self._shared.start_timer(reader, partial(self._wake_at_end, reader))

    async def _wake_at_end(self, reader: H) -> None:
        await self.wait_for(lambda handle: handle is reader)
        self.notify_waiters()

    async def wait_for_deferring_claims(self) -> None:
        """Waits for the claims during which the attributes must not be dropped (`fit_size`)."""
        await self.wait_for(_defers_invalidations)

    async def wait_to_report_size(self, size: int, stored_size: int) -> None:
        """Waits until a GETATTR may report `size`. If that is not the kernel's size, the attributes must be
        dropped first, which the claims that defer invalidations forbid.

        It does not wait otherwise, since the caller may have such a claim itself.
        """
        await self.wait_for(
            lambda handle: handle.defers_invalidations and size != self.kernel_size(stored_size)
        )

    def draft_ended(self, *, changes_permissions: bool = False) -> None:
        """Drops what the kernel and the clients have cached of the inode."""
        inodes = self._shared.inodes
        tree, ino = inodes.locate(self.inode)
        if changes_permissions or not self._is_deferring:
            inodes.coherence.kernel.drop_attributes(self.inode)
        inodes.fronts.invalidate(tree, Invalidation(ino, True, permissions=changes_permissions))
        self.drop_pages()

    def drop_pages(self) -> None:
        """Drops the pages that an open file may use. The next open does that anyway."""
        inodes = self._shared.inodes
        # A file that was opened under release 0.3.0 is not among `handles`.
        has_inherited = inodes.open_counts.get(self.inode, 0) > len(self.handles)
        if has_inherited or any(handle.reader and handle.is_key for handle in self.handles):
            inodes.coherence.inode_changed(self.inode, True)


def _is_reader(handle: OpenValue) -> bool:
    return not handle.writes


def _defers_invalidations(handle: OpenValue) -> bool:
    return handle.defers_invalidations
