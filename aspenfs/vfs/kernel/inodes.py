"""The inodes of the kernel that have changed lately: one record for each, and their invalidations.

When another host appends to `log`, this kernel must have the new size before sendfile(2) reads the file.
The kernel discards a reply with attributes if an invalidation has overtaken it, and goes on with the size and
the mode that it had. So a *hold* keeps an inode's invalidations back while a reply must take effect.
docs/dev/design/coherence.md, "Inodes", has the table of states and holds. Inode numbers are the kernel's.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, Protocol

from aspenfs.vfs.kernel.ageing import SHORT_TICKS, Ageing, Record
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.tasks import Tasks

# A holder is a thread's id, or one of these. The holds of threads and of SETTLING end by themselves.
SETTLING = "settling"  # a GETATTR is expected, as after new permissions
VALUE = "value"  # an open key or secret needs its size in the kernel
READ = "read"  # a READ of the previous daemon is unanswered, and an invalidation would wait for it
# A wait for the kernel gives up after this many calls of `pause`. It needs a bound, since the system call
# that is being served may itself hold up the invalidation.
PAUSES_MAX: Final = 100
_STEP_S: Final = 0.01  # holds are counted in steps, which stand still while the daemon stalls
_BRIEF_STEPS: Final = 2  # a request that is on its way gets this long to arrive
_CALL_STEPS: Final = 10  # a thread gets this long to wake up with its reply, and to send its next request
_DUE_STEPS_MAX: Final = 100  # after this long, an invalidation is sent despite timed holds


class KernelCache(Protocol):
    """Invalidates the kernel's caches. Invalidations are queued; only `write_back` waits."""

    def invalidate_inode(self, inode: int, data: bool) -> None:
        """Drops the attributes of `inode`; with `data` also its pages (of a directory: its listing)."""

    def invalidate_entry(self, parent_inode: int, name: bytes) -> None:
        """Drops the cached entry `name` in `parent_inode`, including a negative one."""

    def invalidate_all(self) -> None:
        """Drops the attributes and pages of all inodes that have no hold."""

    def is_pending(self, inode: int) -> bool:
        """Whether an invalidation of `inode` is queued or under way."""

    def holds_old_pages(self, inode: int) -> bool:
        """Whether an invalidation of the inode's pages is queued or in progress."""

    def drop_attributes(self, inode: int) -> bool:
        """Drops the inode's cached attributes synchronously. Returns False if the kernel lacks the inode."""

    async def extend(self, inode: int, content: bytes, *, offset: int = 0, is_open: bool = True) -> None:
        """Raises the size that the kernel has for a file to that of `content`. `is_open` may be False only if
        the kernel has released all open files of the inode.
        """

    def mark(self) -> int:
        """Returns a token for all invalidations queued so far, to pass to `is_finished`."""

    def is_finished(self, mark: int) -> bool:
        """Whether the kernel has carried out all invalidations that were queued before `mark` was taken."""

    async def write_back(self, inode: int, start: int, end: int) -> None:
        """Returns when the pages of [start, end) that were changed through mappings have been written."""


@dataclass(slots=True, eq=False)
class _Inode(Record):
    """The record of one inode. It counts as *changed* until it has aged, and stays for longer while it
    `is_resized` or has `holds`.

    Two clocks are in use. *Ticks* are those of `Ageing`: the inherited `ends` is the tick at which the inode
    stops counting as changed, or 0 if it does not count so now. *Steps* last _STEP_S, and time the holds.
    """

    inode: int
    is_dropped: bool = False  # an open has dropped its attributes since the change
    is_resized: bool = False  # no open has shown since that the kernel has the size
    # The threads that will send a GETATTR before their OPEN (`expect_getattr`), and so get the current size.
    # A further change, or a drop of the attributes, may overtake that reply, and empties the tuple.
    walkers: tuple[int, ...] = ()
    # The last change of mode, owner or ACL: [0] is its number from `Ageing.next_change`, and [1] the tick
    # until which it counts as recent.
    permissions: tuple[int, int] = 0, 0
    is_unasked: bool = False  # no GETATTR has come since that change
    # Maps a holder to the step at which its hold ends, from `hold` until `release`. VALUE and READ have no
    # end, which is stored as math.inf.
    holds: dict[int | str, float] = field(default_factory=dict)
    # The invalidation that the holds keep back. None: there is none. False: one of the attributes. True: one
    # of the attributes and the pages.
    due: bool | None = None
    # The deadline of `due`, as a step, or math.inf if nothing is due. From then on, timed holds no longer
    # keep it back; only GETATTRs that began before the deadline are still waited for.
    limit: float = math.inf
    # The step by which the kernel should have applied the replies to the GETATTRs that began before `limit`.
    settled: float = 0


class KernelInodes:
    """The records of the changed and the held inodes.

    `pause` sleeps for about as long as one invalidation takes. Without it nothing waits or is timed.
    """

    def __init__(
        self, kernel: KernelCache, ageing: Ageing, pause: Callable[[], Awaitable[None]] | None, table: Tables
    ) -> None:
        self._kernel = kernel
        self._ageing = ageing
        self._pause = pause
        # Maps an inode to its record, from a change or a hold until `_tidy` finds nothing left of either.
        self._records: dict[int, _Inode] = {}
        # `all_changed` has changed these inodes. Each gets its record if that is needed within SHORT_TICKS.
        self._unrecorded: set[int] = set()
        self._all = Record()  # `_unrecorded` is emptied when this has aged
        self.permissions_until = 0  # until this tick, some inode has new permissions
        # These inodes were written past their pages since their last open. A page that was read meanwhile
        # lacks those bytes.
        self.bypassed: set[int] = set()
        # While the kernel writes to these inodes it may keep former permissions. Each maps to whether a
        # change is certain. An entry comes with new permissions, or for an open file with `all_changed`. It
        # goes at FORGET, or when `check_mode` finds the file closed and the change aged.
        self.unsure_modes: dict[int, bool] = table("unsure modes")
        self._timed: set[_Inode] = set()  # `_count_steps` ends the holds of these records
        # Maps an inode to the steps at which its GETATTRs began, while any is under way.
        self._getattrs: dict[int, list[int]] = {}
        self._step = 0
        self._is_stepping = False
        self._tasks: Tasks | None = None
        self._has_requests: Callable[[], bool] = lambda: False

    def use(self, tasks: Tasks, has_requests: Callable[[], bool]) -> None:
        self._tasks = tasks
        self._has_requests = has_requests

    # --- questions ---

    def _find(self, inode: int) -> _Inode | None:
        """Returns the record of an inode, or None if it has none.

        `all_changed` only lists its inodes in `_unrecorded`. Such an inode gets its record here, at the first
        use, as changed and resized.
        """
        if inode in self._unrecorded:
            self._unrecorded.remove(inode)
            self._mark(inode).is_resized = True
        return self._records.get(inode)

    def is_quiet(self, inode: int) -> bool:
        """Whether an inode has no recent change and no hold, so that its requests need no further checks."""
        return inode not in self._records and inode not in self._unrecorded

    def is_size_in_doubt(self, inode: int, thread: int | None = None) -> bool:
        """Whether the kernel may have admitted a thread's OPEN with a former size."""
        record = self._find(inode)
        return record is not None and record.is_resized and record.ends > 0 and thread not in record.walkers

    def new_permissions(self, inode: int) -> int | None:
        """Returns the number of a recent change of an inode's mode, owner or ACL, or None."""
        record = self._records.get(inode)
        return record.permissions[0] if record and record.permissions[1] > self._ageing.now else None

    def is_held(self, inode: int, holder: int | str | None = None) -> bool:
        """Whether an inode has a hold of this holder, or of any. Any thread of the daemon may call it."""
        record = self._records.get(inode)
        return record is not None and (bool(record.holds) if holder is None else holder in record.holds)

    def holds_old_pages(self, inode: int) -> bool:
        """Whether an invalidation of an inode's pages is needed, held back, queued or in progress."""
        record = self._records.get(inode)
        return bool(record and record.due) or inode in self.bypassed or self._kernel.holds_old_pages(inode)

    @property
    def held_count(self) -> int:
        """The number of invalidations that a hold with a time limit keeps back."""
        return sum(record.due is not None for record in self._timed)

    # --- transitions ---

    def _record(self, inode: int) -> _Inode:
        """Returns the record of an inode, and creates one if it has none."""
        return self._find(inode) or self._records.setdefault(inode, _Inode(inode))

    def _mark(self, inode: int) -> _Inode:
        """Makes an inode count as changed for the next SHORT_TICKS, and returns its record."""
        record = self._record(inode)
        record.is_dropped = False
        record.walkers = ()
        self._ageing.keep(record, SHORT_TICKS, self._tidy)
        return record

    def _tidy(self, record: _Inode) -> None:
        """Deletes a record once its inode is neither changed nor resized, and has no hold."""
        if not (record.ends or record.is_resized or record.holds):
            del self._records[record.inode]

    def changed(self, inode: int, data: bool, *, resizes: bool = False) -> None:
        """Invalidates an inode's attributes, and with `data` its pages, as soon as no hold prevents it."""
        record = self._mark(inode)
        record.is_resized |= resizes
        if not record.holds:
            self._kernel.invalidate_inode(inode, data)
        else:
            record.due = record.due or data
            record.limit = min(record.limit, self._step + _DUE_STEPS_MAX)

    def permissions_changed(self, inode: int) -> None:
        """Records that an inode has a new mode, owner or ACL. Call it before `changed`.

        The brief hold is for a call that the former permissions have just denied.
        """
        self.permissions_until = self._ageing.now + SHORT_TICKS
        record = self._mark(inode)
        record.permissions = (self._ageing.next_change(), self.permissions_until)
        record.is_unasked = True
        self.unsure_modes[inode] = True
        self.hold(inode, SETTLING, _BRIEF_STEPS)

    def all_changed(self, known: Iterable[int], opened: Iterable[int]) -> None:
        """Invalidates all inodes. A reader of an `opened` one may be waiting for its first GETATTR."""
        for inode in opened:
            self.unsure_modes.setdefault(inode, False)
            self.hold(inode, SETTLING)
        for inode in [inode for inode, record in self._records.items() if record.holds]:
            self.changed(inode, True)
        self._unrecorded.update(known)
        self._ageing.keep(self._all, SHORT_TICKS, lambda _: self._unrecorded.clear())
        self._kernel.invalidate_all()

    def expect_getattr(self, inode: int, thread: int) -> None:
        """Records a reply after which a thread sends a GETATTR before any OPEN."""
        if thread and (record := self._find(inode)) and not self._kernel.is_pending(inode):
            # Only the latest threads are kept. PAUSES_MAX serves as a mere bound on their number here.
            record.walkers = (*record.walkers[-PAUSES_MAX:], thread)

    def opened(self, inode: int, thread: int) -> None:
        """Records that a thread's OPEN for reading has passed."""
        if (record := self._find(inode)) is not None:
            record.is_resized = self.is_size_in_doubt(inode, thread)
            self._tidy(record)
            if thread:
                self.release(inode, thread)

    def drop_old_attributes(self, inode: int, *, despite_holds: bool = False) -> None:
        """Drops the attributes of a changed inode, once: a reply under way may have brought old ones back."""
        record = self._find(inode)
        if record is None or record.is_dropped or not record.ends or VALUE in record.holds:
            return
        if despite_holds or record.holds.keys() <= {READ}:
            self._drop_attributes(record)

    def _drop_attributes(self, record: _Inode) -> None:
        record.is_dropped = True
        record.walkers = ()
        self._kernel.drop_attributes(record.inode)

    def forgotten(self, inode: int) -> None:
        self._unrecorded.discard(inode)
        self.bypassed.discard(inode)
        self.unsure_modes.pop(inode, None)
        if (record := self._records.get(inode)) is not None:
            record.is_resized = False
            self._ageing.drop(record)
            self._tidy(record)

    # --- holds ---

    def hold(self, inode: int, holder: int | str, steps: int = _CALL_STEPS) -> None:
        """Keeps an inode's invalidations back. Those that are queued already need `wait_invalidated`.
        Replies get no timeouts meanwhile, and a thread's hold begins without cached attributes.
        """
        if holder in (VALUE, READ):
            self._record(inode).holds[holder] = math.inf
        elif self._tasks is not None and self._pause is not None:
            self._timed.add(record := self._record(inode))
            if holder != SETTLING and not record.holds:
                self._drop_attributes(record)
            record.holds[holder] = max(record.holds.get(holder, 0), self._step + steps)
            if not self._is_stepping:
                self._is_stepping = True
                self._tasks.spawn(self._count_steps)

    def release(self, inode: int, holder: int | str) -> None:
        record = self._records.get(inode)
        if record is not None and record.holds.pop(holder, None) is not None and not record.holds:
            self._send_due(record)
            self._tidy(record)

    def _send_due(self, record: _Inode) -> None:
        """Sends the invalidation that holds have kept back, if there is one."""
        due = record.due
        record.due = None
        record.limit = math.inf
        if due is not None:
            self._mark(record.inode)
            # Mere attributes are dropped at once, since a queued invalidation would overtake later replies.
            if due or not self._kernel.drop_attributes(record.inode):
                self._kernel.invalidate_inode(record.inode, due)

    def begin_getattr(self, inode: int) -> int:
        """Keeps an inode's holds from ending until after `end_getattr`, which takes the result. The first
        GETATTR after new permissions gets a hold, since the kernel would go on with the former ones.
        """
        if (record := self._records.get(inode)) is not None and record.is_unasked:
            record.is_unasked = False
            self.hold(inode, SETTLING, _BRIEF_STEPS)
        self._getattrs.setdefault(inode, []).append(self._step)
        return self._step

    def end_getattr(self, inode: int, began: int) -> None:
        """Extends the inode's holds, so that the caller has time for its next request after this reply."""
        under_way = self._getattrs[inode]
        under_way.remove(began)
        if not under_way:
            del self._getattrs[inode]
        if self._timed and (record := self._records.get(inode)):
            earliest_end = self._step + _CALL_STEPS
            record.holds = {holder: max(end, earliest_end) for holder, end in record.holds.items()}
            if began < record.limit:
                record.settled = self._step + _BRIEF_STEPS

    def has_getattr(self, inode: int) -> bool:
        """Whether a GETATTR of an inode is under way."""
        return inode in self._getattrs

    async def _count_steps(self) -> None:
        """Advances `_step` and ends the holds that are over, for as long as any record has a timed hold."""
        assert self._tasks is not None
        while self._timed:
            await self._tasks.wait(self._tasks.event(), _STEP_S)
            await self.wait_for_requests()
            self._step += 1
            for record in list(self._timed):
                self._end_holds(record)
        self._is_stepping = False

    def _end_holds(self, record: _Inode) -> None:
        """Ends the holds whose time is over, and sends an invalidation that they have delayed too long."""
        # The step at which the oldest running GETATTR began, or math.inf if none is running.
        oldest_getattr = self._getattrs.get(record.inode, (math.inf,))[0]
        # The deadline has passed, and each GETATTR from before it is answered and has had its effect.
        is_overdue = oldest_getattr >= record.limit and self._step >= max(record.limit, record.settled)
        if is_overdue and math.inf not in record.holds.values():  # VALUE and READ outlast any deadline
            self._send_due(record)
        if oldest_getattr == math.inf:  # no hold ends while a GETATTR is under way
            for holder in [holder for holder, end in record.holds.items() if end <= self._step]:
                self.release(record.inode, holder)
        if min(record.holds.values(), default=math.inf) == math.inf:  # no timed hold is left
            self._timed.remove(record)

    # --- waiting ---

    async def _wait(self, is_over: Callable[[], object], pauses: float = PAUSES_MAX) -> None:
        """Pauses until `is_over()`, at most `pauses` times. With math.inf it waits without a bound."""
        while pauses and self._pause is not None and not is_over():
            await self._pause()
            pauses -= 1

    async def wait_for_requests(self) -> None:
        """Waits a moment if the kernel has queued requests, so that their handlers begin first."""
        await self._wait(lambda: not self._has_requests(), PAUSES_MAX // 10)

    async def wait_invalidated(self, inode: int) -> None:
        """Waits, for a bounded time, until no invalidation of an inode is queued or in progress."""
        await self._wait(lambda: not self._kernel.is_pending(inode))

    async def wait_queued(self, pauses: float = PAUSES_MAX) -> bool:
        """Waits, for a bounded time, for all invalidations so far. Returns whether they are finished."""
        mark = self._kernel.mark()
        await self._wait(lambda: self._kernel.is_finished(mark), pauses)
        return self._kernel.is_finished(mark)

    async def wait_settled(self, inode: int | None = None) -> None:
        """Hastens the invalidation that timed holds keep back, of an inode or of all, and waits for it."""
        held_back = (record for record in self._timed if record.due is not None)
        waited = [record for record in held_back if inode in (None, record.inode)]
        limit = self._step + _BRIEF_STEPS
        for record in waited:
            record.limit = min(record.limit, limit)

        def are_sent() -> bool:  # `_send_due` resets a record's limit to math.inf
            return all(record not in self._timed or record.limit > limit for record in waited)

        await self._wait(are_sent, math.inf)

    async def wait_all_invalidated(self, inode: int) -> None:
        """Waits until all changes so far have reached the kernel, before a lock on `inode` is granted. A lock
        may protect names or other files, so the wait has no time limit.
        """
        self.release(inode, READ)
        await self.wait_settled()
        await self.wait_queued(math.inf)
        self.drop_old_attributes(inode)

    def poll_all_invalidated(self, inode: int) -> bool:
        """Does what `wait_all_invalidated` does if that need not wait, and returns whether it has."""
        if self.is_held(inode) or any(record.due is not None for record in self._timed):
            return False
        if is_finished := self._kernel.is_finished(self._kernel.mark()):
            self.drop_old_attributes(inode)
        return is_finished
