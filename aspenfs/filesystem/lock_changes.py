"""Changes to the locks of one file, as they wait in that file's queue.

Belongs here: what each change does to the table of locks, and what remains of it after a failed commit. Not
here: the queue (`locks.py`), which locks conflict (`lock_table.py`).
"""

from collections.abc import Callable

from aspenfs import errors
from aspenfs.filesystem.lock_table import (
    Lock,
    Table,
    ahead,
    granted,
    holders,
    is_request,
    released,
    restored,
    waiting,
)
from aspenfs.kv.types import Compare
from aspenfs.kv.watch import Signal
from aspenfs.limits import LOCKS_MAX


class LockChange:
    """A queued change. It is retried until it commits, or this node's session ends with all its locks."""

    def __init__(self, change: Callable[[Table], Table] = tuple) -> None:
        self._change = change
        self.over: Signal | None = None  # set when it is committed, or could not be for a while

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        """The table after this change. Appends to `conditions` any further compares for its commit."""
        return self._change(table)

    def foreseen(self, table: Table) -> Table:
        """The table as this node's processes see it while the change is queued. A release counts at once,
        because it cannot be refused; a request or a check for deadlocks counts only when it is committed."""
        return self._change(table)

    def failed(self, error: errors.AspenError) -> "LockChange | None":
        """The change to queue in its place after a commit that failed, or whose outcome is unknown."""
        return self

    def end(self) -> None:
        if self.over is not None:
            self.over.set()


class LockRequest(LockChange):
    """A request for a lock. Afterwards it has an `error`, or is held, or waits (`wanted.ticket`)."""

    def __init__(self, wanted: Lock, *, waits: bool) -> None:
        super().__init__()
        self.wanted, self.waits = wanted, waits
        self.before: Table | None = None  # the table without it
        self.error: errors.AspenError | None = None
        self.is_dropped = False

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        if self.is_dropped:
            return table
        self.before, self.error, wanted = table, None, self.wanted._replace(ticket=0)
        self.wanted = wanted
        blocking_lock = holders(table, wanted)
        if not blocking_lock and not (self.waits and ahead(table, wanted)):
            after = granted(table, wanted)
        else:
            # As on Linux: a stronger flock(2) lock is a new one, and its owner has none meanwhile.
            after = released(table, wanted) if wanted.is_flock else table
            if not self.waits:
                self.error = errors.WouldBlock("somebody else has a lock there")
                return after
            after = waiting(after, wanted)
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
        return LockChange(
            lambda table: table if self.before is None else restored(table, self.wanted, self.before)
        )


class DeadlockCheck(LockChange):
    """Withdraws a request that is part of a deadlock. Only one request of a cycle is withdrawn: the
    transaction compares that the other requests still wait."""

    def __init__(self, request: LockRequest, circle: Callable[[], list[Compare]]) -> None:
        super().__init__()
        self.request, self._circle, self.found = request, circle, False

    def made(self, table: Table, conditions: list[Compare]) -> Table:
        circle = self._circle()
        self.found = bool(circle)
        conditions += circle
        return tuple(lock for lock in table if not self.found or not is_request(lock, self.request.wanted))

    def failed(self, error: errors.AspenError) -> LockChange | None:
        # The withdrawal may still commit, and a caller that kept waiting would take that for its grant.
        return self.request.undo() if self.found else None
