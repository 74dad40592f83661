"""Lock delegations: a node that locks a file again and again keeps a lock on all of it, and grants the locks
of its processes from memory.

In the rows a delegation is a lock of the owner NODE, so the rules of `vfs/locks/table.py` hold for it. It is
exclusive, or shared with other nodes. This module decides when a node takes one and gives it back. A wrong
choice costs a recall, never correctness. `holder.py` acts on it.

Under a delegation a change waits for all that a committed one waits for, and a barrier replaces the commit of
a grant. So a node that is cut off grants nothing once its read lease has ended, and a grant shows everything
that was committed before it.

Whenever a node's row is a delegation, its locks are those of its last completed change. A transaction takes a
delegation only if that covers the locks before and after it. So if its outcome is unknown, the changes in it
count as not made, and are repeated or undone as usual. Nothing changes in memory while a change of the file
is queued or in doubt. A successor commits an empty transaction before it trusts its rows.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from aspenfs import limits
from aspenfs.file_locks.parking import tag_of
from aspenfs.vfs.locks.table import END_MAX, Lock, Table, blocking_locks

# A delegation has these owners before and after its recall through the log. The kernel's are never negative.
NODE: Final = -1
RECALLED: Final = -2
_NS_PER_MS: Final = 1_000_000

# The node's session and `Store.abandoned_total` must not have changed since a delegation was taken. A
# write that has timed out may still commit, and only a later commit keeps it from the next holder's turn.
Validity = tuple[int, int]


def is_delegation(lock: Lock) -> bool:
    return lock.owner < 0


def delegation_of(host: int, is_exclusive: bool, since: int) -> Table:
    """Returns the entries that stand for a delegation: one for fcntl(2) and one for flock(2)."""
    return tuple(
        Lock(host, NODE, is_flock, is_exclusive, 0, END_MAX, 0, 0, since) for is_flock in (False, True)
    )


def holders_to_recall(table: Table, wanted: Lock) -> list[int]:
    """Returns the nodes whose delegations conflict with `wanted`; none if a process's lock does too."""
    blocking = blocking_locks(table, wanted)
    return [lock.host for lock in blocking] if all(map(is_delegation, blocking)) else []


def with_recalls(table: Table, wanted: Lock) -> Table:
    """Returns the table with those delegations marked RECALLED that block `wanted`, if only they do."""
    hosts = holders_to_recall(table, wanted)
    return tuple(
        lock._replace(owner=RECALLED) if lock.host in hosts and is_delegation(lock) else lock
        for lock in table
    )


def is_in_demand(locks: Iterable[Lock]) -> bool:
    """Whether a request waits or a delegation is recalled. Then all delegations of the file must end."""
    return any(lock.turn or lock.owner == RECALLED for lock in locks)


def covers(delegation: Lock, locks: Table) -> bool:
    """Whether a node's locks may be in memory under this delegation. One with a tag stands for the locks of
    that client alone, which can then reclaim them after this node's death.
    """
    tag = tag_of(delegation)
    if any(tag_of(lock) != tag for lock in locks):
        return False
    if len(locks) > limits.DELEGATED_LOCKS_MAX or is_in_demand(locks):
        return False
    return delegation.is_exclusive or not any(lock.is_exclusive for lock in locks)


@dataclass(slots=True)
class _Use:
    """How this node has locked a file lately. The time is that of the round after the last grant."""

    in_a_row: int = 0  # this counts the grants since another node has changed the file's locks
    without_writer: int = 0  # this counts those since another node has had or awaited an exclusive lock
    is_used: bool = True  # the file was locked since the last round
    last_ns: int = 0


class LockDelegations:
    """This node's lock delegations, and the statistics by which it takes them.

    `open` has those under which locks are granted: by file, their `Validity` and an entry of each. One
    that is in the rows and not in `open` is given back by the next change of that file's locks.
    """

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        # An entry comes with the commit that takes the delegation, and goes by `close`.
        self.open: dict[int, tuple[Validity, Lock]] = {}
        self.taken = self.grants = 0  # these count the delegations, and the locks that needed no commit
        self._now = monotonic_ns
        # Maps a file to its recent use, from a grant until it is idle for `LOCK_IDLE_MS` or its delegation is
        # closed.
        self._uses: dict[int, _Use] = {}
        self._has_ended = False

    def is_open(self, ino: int, validity: Validity) -> bool:
        return ino in self.open and self.open[ino][0] == validity

    def note_grant(self, ino: int) -> None:
        use = self._uses.get(ino) or self._uses.setdefault(ino, _Use())
        use.in_a_row += 1
        use.without_writer += 1
        use.is_used = True
        if ino in self.open:
            self.grants += 1

    def watches(self, ino: int) -> bool:
        """Whether `note_foreign` has an effect for this file."""
        return ino in self._uses

    def note_foreign(self, ino: int, locks: Table) -> None:
        """Records that another node's row has changed from or to these locks."""
        use = self._uses[ino]
        use.in_a_row = 0
        if any(lock.is_exclusive or lock.turn for lock in locks):
            use.without_writer = 0

    def may_take(self, ino: int, others: Table, *, is_exclusive: bool) -> bool:
        """Whether this node should take a delegation now, beside the locks of the other nodes."""
        use = self._uses.get(ino)
        if use is None or self._has_ended or len(self.open) >= limits.LOCK_DELEGATIONS_MAX:
            return False
        if is_exclusive:
            return not others and use.in_a_row >= limits.LOCKS_IN_A_ROW
        is_read_often = use.without_writer >= limits.LOCKS_IN_A_ROW or any(map(is_delegation, others))
        return is_read_often and not any(lock.is_exclusive for lock in others)

    def close(self, ino: int) -> None:
        """Stops granting locks under a delegation. The next one takes a new series of grants."""
        self.open.pop(ino, None)
        self._uses.pop(ino, None)

    def idle(self) -> list[int]:
        """Forgets the files that were not locked for long, and returns those that have a delegation."""
        now = self._now()
        for ino, use in list(self._uses.items()):
            if use.is_used:
                use.is_used = False
                use.last_ns = now
            elif now - use.last_ns >= limits.LOCK_IDLE_MS * _NS_PER_MS:
                del self._uses[ino]
        return [ino for ino in self.open if ino not in self._uses]

    def end(self) -> None:
        """Takes no more delegations."""
        self._has_ended = True
