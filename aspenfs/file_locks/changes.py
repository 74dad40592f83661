"""The queued changes to one file's locks: requests, releases, deadlock checks, ends of delegations.

A commit can time out and still take effect. So each change defines its effect on the table, and what replaces
it after a failure: an unlock is repeated, whereas a request is undone. The queue is in `queues.py`.

A *table* has all locks of a file. A lock with a `turn` is a request that waits; one without is held. The
locks of an absent host are *parked*, and have *lapsed* once others may take them. A *tag* names the host or
client whose locks they are (`parking.py`). A node with a *delegation* holds a lock on the whole file, and
grants its processes' locks from memory; a *recall* asks it to give that back (`delegations.py`). A *fence*
makes a write fail if its host has lost the file's locks meanwhile (`fences.py`).
"""

from collections.abc import Callable, Collection, Sequence
from functools import reduce
from typing import override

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
        self.done: Signal | None = None  # it is set after the first attempt to commit the change

    def apply(self, table: Table, conditions: list[Compare]) -> Table:
        """Returns the table with this change applied. Appends any further compares for its commit to
        `conditions`.
        """
        return self._change(table)

    def apply_to_lapsed(self, lapsed: Table) -> Table:
        """Returns the file's lapsed locks with this change applied.

        It is called before each `apply`, and like that may record what it has found.
        """
        return lapsed

    def preview(self, table: Table) -> Table:
        """Returns the table as local processes see it while the change is queued. A release counts at once,
        because it cannot be refused; a request or a deadlock check counts only once it is committed.
        """
        return self._change(table)

    def on_failure(self, error: errors.AspenError) -> LockChange | None:
        """Returns the change to queue instead, if any, after a commit that failed or whose outcome is
        unknown.
        """
        return self

    def set_done(self) -> None:
        if self.done is not None:
            self.done.set()


class DelegationEnd(LockChange):
    """Gives this node's delegation back, if it has one: its locks move from memory into its row."""


class Departure(DelegationEnd):
    """Removes the locks of some handles of `host`, and parks them with the time `since` unless it is None."""

    def __init__(self, host: int, handles: Collection[int], since: int | None) -> None:
        super().__init__()
        self._host = host
        self._handles = handles
        self._since = since

    @override
    def apply(self, table: Table, conditions: list[Compare]) -> Table:
        departing = {lock for lock in table if lock.host == self._host and lock.handle in self._handles}
        # A waiting request stays, since its caller would take its removal for the grant.
        remaining = tuple(lock for lock in table if lock.turn or lock not in departing)
        if self._since is None:
            return remaining
        reclaimable = filter(tag_of, departing)  # a reclaim finds parked locks by their tag
        return remaining + parked(reclaimable, self._since)


class Unparking(LockChange):
    """Removes the parked locks with a tag, whether lapsed or not."""

    def __init__(self, tag: int) -> None:
        super().__init__(self._without_parked)
        self._tag = tag
        self.has_removed = False

    @override
    def apply_to_lapsed(self, lapsed: Table) -> Table:
        return self._without_parked(lapsed)

    def _without_parked(self, locks: Table) -> Table:
        """Returns `locks` without the parked ones of this tag, and sets `has_removed` if there were any."""
        remaining = tuple(lock for lock in locks if lock.host != PARKED or tag_of(lock) != self._tag)
        if remaining != locks:
            self.has_removed = True
        return remaining


class Reclaim(DelegationEnd):
    """Gives a returning host those of its locks back that no other host has taken meanwhile.

    `choices` has the sets of locks that the host would accept, the best first.

    1. The host still *holds* the granted locks that have its tag, lapsed or not. A lock without a tag counts
       too if a choice has the same host and handle.
    2. All its locks and requests are removed.
    3. It gets the first choice that lies wholly within what it held, and fits into the table. `chosen_index`
       is the index of that choice. If there is none, it is None, and the host has lost all its locks.
    """

    def __init__(self, tag: int, choices: Sequence[Table]) -> None:
        super().__init__()
        self._tag = tag
        self._choices = choices
        self._lapsed: Table = ()
        self.chosen_index: int | None = None
        self.error: errors.AspenError | None = None

    @override
    def apply_to_lapsed(self, lapsed: Table) -> Table:
        self._lapsed = lapsed  # `apply` needs the ones that are removed here
        return tuple(lock for lock in lapsed if tag_of(lock) != self._tag)

    @override
    def apply(self, table: Table, conditions: list[Compare]) -> Table:
        # A lock that release 0.3.0 has taken gets its tag here.
        handles = {(lock.host, lock.handle) for wanted in self._choices for lock in wanted}
        table = tuple(
            with_tag(lock, tag_of(lock) or self._tag) if (lock.host, lock.handle) in handles else lock
            for lock in table
        )
        held = [lock for lock in (*table, *self._lapsed) if tag_of(lock) == self._tag and not lock.turn]
        others = tuple(lock for lock in table if tag_of(lock) != self._tag)
        self.chosen_index = None
        for index, wanted in enumerate(self._choices):
            if includes(held, wanted) and len(others) + len(wanted) <= LOCKS_MAX:
                self.chosen_index = index
                return others + wanted
        return others

    @override
    def on_failure(self, error: errors.AspenError) -> LockChange | None:
        self.error = error
        # This change may have committed after all. An empty one finds that out, and fences the new locks.
        return LockChange()


class LockCopy(DelegationEnd):
    """Adds held locks of another file, also beside locks that conflict: a rename waits for none.

    It does not recall another node's delegation. That node still sees the new locks, because it reads the
    rows after a barrier for each queued request. `Locks.lock_now` bypasses the queue, so this class does not
    suit files that are locked that way.
    """

    def __init__(self, locks: Callable[[], Table]) -> None:
        super().__init__()
        self._locks = locks
        self.error: errors.AspenError | None = None

    @override
    def apply(self, table: Table, conditions: list[Compare]) -> Table:
        return reduce(with_lock, self._locks(), table)

    @override
    def on_failure(self, error: errors.AspenError) -> LockChange | None:
        self.error = error
        # This change may have committed after all. An empty one finds that out, and fences the new locks.
        return LockChange()


class LockRequest(LockChange):
    """A request for a lock. After its commit, the first of these that holds is its outcome:

    - It has an `error`, and was refused.
    - It `needs_recall`, and has changed nothing.
    - `wanted.turn` is not 0, and it waits in the table.
    - It was granted.
    """

    def __init__(self, wanted: Lock, *, waits: bool) -> None:
        super().__init__()
        self.wanted = wanted
        self.waits = waits
        self.before: Table | None = None  # the file had this table before the request
        self.error: errors.AspenError | None = None
        self.is_cancelled = False  # it was undone, and has no effect if it is still queued
        self.needs_recall = False  # another node's delegation hides whether it conflicts
        self.awaits_delegations = False  # it is woken by every change of the rows, not only by its grant

    @override
    def apply(self, table: Table, conditions: list[Compare]) -> Table:
        if self.is_cancelled:
            return table
        # This resets what an earlier attempt to commit it has left.
        self.before = table
        self.error = None
        wanted = self.wanted._replace(turn=0)
        self.wanted = wanted
        self.needs_recall = not self.waits and bool(holders_to_recall(table, wanted))
        if self.needs_recall:
            return table
        # A request that can wait also yields to earlier ones, so that those do not starve.
        is_blocked = blocking_locks(table, wanted) or (self.waits and earlier_requests(table, wanted))
        if not is_blocked:
            after = with_lock(table, wanted)
        else:
            # As on Linux: a stronger flock(2) lock is a new one, and its owner has none meanwhile.
            after = without_range(table, wanted) if wanted.is_flock else table
            if not self.waits:
                self.error = errors.WouldBlock("the range is locked by another owner")
                return after
            after = with_request(after, wanted)
            self.wanted = after[-1]  # it has its turn now
        if len(after) > max(LOCKS_MAX, len(table)):  # a table beyond the limit may change, but not grow
            self.error = errors.NoLocks(f"a file may have at most {LOCKS_MAX} locked ranges")
            return table
        return after

    @override
    def on_failure(self, error: errors.AspenError) -> LockChange | None:
        self.error = error
        return self.undo()

    def undo(self) -> LockChange:
        """Cancels the request; returns a change that releases the lock if it was granted."""
        self.is_cancelled = True

        def undone(table: Table) -> Table:
            return table if self.before is None else with_request_undone(table, self.wanted, self.before)

        return LockChange(undone)


class DeadlockCheck(LockChange):
    """Withdraws a request that is part of a deadlock. Only one request of a cycle is withdrawn: the
    transaction compares that the other requests still wait."""

    def __init__(self, request: LockRequest, cycle_compares: Callable[[], list[Compare]]) -> None:
        """`cycle_compares` returns the compares that hold while the cycle exists, or none without a cycle."""
        super().__init__()
        self.request = request
        self._cycle_compares = cycle_compares
        self.is_deadlocked = False

    @override
    def apply(self, table: Table, conditions: list[Compare]) -> Table:
        compares = self._cycle_compares()
        self.is_deadlocked = bool(compares)
        if not self.is_deadlocked:
            return table
        conditions += compares
        return tuple(lock for lock in table if not is_request(lock, self.request.wanted))

    @override
    def on_failure(self, error: errors.AspenError) -> LockChange | None:
        # The withdrawal may still commit, and a caller that kept waiting would take that for its grant.
        return self.request.undo() if self.is_deadlocked else None
