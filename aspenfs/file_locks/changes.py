"""The queued changes to one file's locks: requests, releases, deadlock checks, ends of delegations.

A commit can time out and still take effect. So each change defines its effect on the table, and what replaces
it after a failure: an unlock is repeated, whereas a request is undone. The queue is in `queues.py`.
"""

from collections.abc import Callable, Collection, Sequence
from functools import reduce

from aspenfs import errors
from aspenfs.file_locks.delegations import holders_to_recall
from aspenfs.file_locks.parking import PARKED, includes, parked, tag_of, with_tag
from aspenfs.limits import LOCKS_MAX
from aspenfs.state_machine.types import Compare
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.table import (
    Lock,
    Table,
    blocking_locks,
    earlier_requests,
    is_request,
    with_lock,
    with_request,
    with_request_undone,
    without_range,
)


def _unchanged(table: Table) -> Table:
    return table


class LockChange:
    """A queued change of a file's lock table. It is retried until it commits, or until this node's session
    ends with all its locks. Even an empty change grants the waiting requests and tidies the file's rows.
    """

    def __init__(self, change: Callable[[Table], Table] = _unchanged) -> None:
        self._change = change
        self.over: Signal | None = None  # it is set after the first attempt to commit the change

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        """Returns the table with this change applied. Appends any further compares for its commit to
        `conditions`.
        """
        return self._change(table)

    def take_lapsed(self, lapsed: Table) -> Table:
        """Returns the lapsed locks that stay. It is called before each `made`."""
        return lapsed

    def foreseen(self, table: Table) -> Table:
        """Returns the table as local processes see it while the change is queued. A release counts at once,
        because it cannot be refused; a request or a deadlock check counts only once it is committed.
        """
        return self._change(table)

    def failed(self, error: errors.AspenError) -> "LockChange | None":
        """Returns the change to queue instead, if any, after a commit that failed or whose outcome is
        unknown.
        """
        return self

    def end(self) -> None:
        if self.over is not None:
            self.over.set()


class DelegationEnd(LockChange):
    """Gives this node's delegation back, if it has one: its locks move from memory into its row."""


class Departure(DelegationEnd):
    """Removes the locks of some handles of `host`, and parks them with the time `since` unless it is None."""

    def __init__(self, host: int, handles: Collection[int], since: int | None) -> None:
        super().__init__()
        self._host = host
        self._handles = handles
        self._since = since

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        gone = {lock for lock in table if lock.host == self._host and lock.handle in self._handles}
        rest = tuple(lock for lock in table if lock.turn or lock not in gone)
        return rest if self._since is None else rest + parked(filter(tag_of, gone), self._since)


class Unparking(LockChange):
    """Removes the parked locks with a tag, whether lapsed or not."""

    def __init__(self, tag: int) -> None:
        super().__init__(self.take_lapsed)
        self._tag = tag
        self.has_found = False

    def take_lapsed(self, lapsed: Table) -> Table:
        rest = tuple(lock for lock in lapsed if lock.host != PARKED or tag_of(lock) != self._tag)
        self.has_found |= rest != lapsed
        return rest


class Reclaim(DelegationEnd):
    """Replaces all locks and requests with a tag by the first of `choices` that those locks include, whose
    index is then `chosen`. Lapsed locks count too, and so does a lock without a tag if the choices name its
    own handle.
    """

    def __init__(self, tag: int, choices: Sequence[Table]) -> None:
        super().__init__()
        self._tag = tag
        self._choices = choices
        self._lapsed: Table = ()
        self.chosen: int | None = None
        self.error: errors.AspenError | None = None

    def take_lapsed(self, lapsed: Table) -> Table:
        self._lapsed = lapsed
        return tuple(lock for lock in lapsed if tag_of(lock) != self._tag)

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        # A lock that release 0.3.0 has taken gets its tag here.
        handles = {(lock.host, lock.handle) for wanted in self._choices for lock in wanted}
        table = tuple(
            with_tag(lock, tag_of(lock) or self._tag) if (lock.host, lock.handle) in handles else lock
            for lock in table
        )
        held = [lock for lock in (*table, *self._lapsed) if tag_of(lock) == self._tag and not lock.turn]
        rest = tuple(lock for lock in table if tag_of(lock) != self._tag)
        self.chosen = None
        for index, wanted in enumerate(self._choices):
            if includes(held, wanted) and len(rest) + len(wanted) <= LOCKS_MAX:
                self.chosen = index
                return rest + wanted
        return rest

    def failed(self, error: errors.AspenError) -> LockChange | None:
        self.error = error
        return LockChange()  # the empty change sets the fence if this one has committed after all


class LockCopy(DelegationEnd):
    """Adds held locks of another file, also beside locks that conflict: a rename waits for none.

    It recalls no delegation, whose node reads the rows after a barrier for each queued request. So it does
    not suit files that are locked by `Locks.lock_now`.
    """

    def __init__(self, locks: Callable[[], Table]) -> None:
        super().__init__()
        self._locks = locks
        self.error: errors.AspenError | None = None

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        return reduce(with_lock, self._locks(), table)

    def failed(self, error: errors.AspenError) -> LockChange | None:
        self.error = error
        return LockChange()  # the empty change sets the fence if this one has committed after all


class LockRequest(LockChange):
    """A request for a lock. After its commit it has an `error`, or is granted, or waits with
    `wanted.turn`, or `needs_recall` and has changed nothing.
    """

    def __init__(self, wanted: Lock, *, waits: bool) -> None:
        super().__init__()
        self.wanted = wanted
        self.waits = waits
        self.before: Table | None = None  # the file had this table before the request
        self.error: errors.AspenError | None = None
        self.is_dropped = False  # it was undone, and has no effect if it is still queued
        self.needs_recall = False  # another node's delegation hides whether it conflicts
        self.awaits_delegations = False  # it is woken by every change of the rows, not only by its grant

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        if self.is_dropped:
            return table
        # This resets what an earlier attempt to commit it has left.
        self.before = table
        self.error = None
        self.wanted = wanted = self.wanted._replace(turn=0)
        self.needs_recall = not self.waits and bool(holders_to_recall(table, wanted))
        if self.needs_recall:
            return table
        is_blocked = blocking_locks(table, wanted) or (self.waits and earlier_requests(table, wanted))
        if not is_blocked:
            after = with_lock(table, wanted)
        else:
            # As on Linux: a stronger flock(2) lock is a new one, and its owner has none meanwhile.
            after = without_range(table, wanted) if wanted.is_flock else table
            if not self.waits:
                self.error = errors.WouldBlock("somebody else has a lock there")
                return after
            after = with_request(after, wanted)
            self.wanted = after[-1]
        if len(after) > max(LOCKS_MAX, len(table)):
            self.error = errors.NoLocks(f"a file has at most {LOCKS_MAX} locked ranges")
            return table
        return after

    def failed(self, error: errors.AspenError) -> LockChange | None:
        self.error = error
        return self.undo()

    def undo(self) -> LockChange:
        """Drops the request; returns a change that releases the lock if it was granted."""
        self.is_dropped = True

        def undone(table: Table) -> Table:
            return table if self.before is None else with_request_undone(table, self.wanted, self.before)

        return LockChange(undone)


class DeadlockCheck(LockChange):
    """Withdraws a request that is part of a deadlock. Only one request of a cycle is withdrawn: the
    transaction compares that the other requests still wait."""

    def __init__(self, request: LockRequest, circle: Callable[[], list[Compare]]) -> None:
        super().__init__()
        self.request = request
        self._deadlock_compares = circle
        self.found = False

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        circle = self._deadlock_compares()
        self.found = bool(circle)
        conditions += circle
        return tuple(lock for lock in table if not self.found or not is_request(lock, self.request.wanted))

    def failed(self, error: errors.AspenError) -> LockChange | None:
        # The withdrawal may still commit, and a caller that kept waiting would take that for its grant.
        return self.request.undo() if self.found else None
