"""The locks of one file, held and waited for, on all hosts: who gets what, and in which order.

A table is a tuple of `Lock`s; every function takes one and gives another. flock(2) and fcntl(2) keep out of
each other's way, as on Linux. A request that has to wait stands in the table with a ticket. It gets its lock
when no lock of others is in its way and no earlier request either, so nobody starves; but who waits for a
lock does not keep its holder from widening or strengthening it. Belongs here: these rules, and the search for
deadlocks. Not here: how tables are stored and who may change them (`locks.py`).
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

END_MAX: Final = (1 << 63) - 1  # of a range that goes to the end of the file, wherever that is
Table = tuple["Lock", ...]


class Lock(NamedTuple):
    """A range from `start` to `end`, both included. `owner` is what the kernel of `host` calls a process
    (fcntl) or an open file (flock, OFD locks); `handle` is the open file by which it was taken, `pid` the
    process as that host sees it, `since` when it was asked for, in ns. `ticket`: the place in the queue of a
    request that waits, 0 of a lock that is held."""

    host: int
    owner: int
    is_flock: bool
    is_exclusive: bool
    start: int
    end: int
    handle: int
    pid: int
    since: int
    ticket: int = 0


def conflict(one: Lock, other: Lock) -> bool:
    """Whether two owners may not have both."""
    return (
        (one.is_exclusive or other.is_exclusive)
        and one.start <= other.end
        and other.start <= one.end
        and one.is_flock == other.is_flock
        and (one.owner != other.owner or one.host != other.host)
    )


def same_owner(one: Lock, other: Lock) -> bool:
    return one.owner == other.owner and one.host == other.host and one.is_flock == other.is_flock


def holders(table: Iterable[Lock], wanted: Lock) -> list[Lock]:
    """The locks that others hold and that are in its way."""
    return [lock for lock in table if not lock.ticket and conflict(lock, wanted)]


def ahead(table: Table, wanted: Lock) -> list[Lock]:
    """The requests of others that come before one that waits, or is about to (ticket 0)."""
    before = [
        lock
        for lock in table
        if lock.ticket and (not wanted.ticket or lock.ticket < wanted.ticket) and conflict(lock, wanted)
    ]
    if not before:
        return before
    own = [lock for lock in table if not lock.ticket and same_owner(lock, wanted)]
    return [lock for lock in before if not any(conflict(held, lock) for held in own)]


def granted(table: Table, wanted: Lock) -> Table:
    """With a lock that nothing is in the way of; its owner's former ones there give way to it, and its
    request, if it has waited."""
    kept = tuple(lock for lock in table if not wanted.ticket or lock.ticket != wanted.ticket)
    held = wanted._replace(ticket=0)
    start, end = held.start, held.end
    rest = released(kept, held, start, end)
    joined = []
    for lock in rest:
        if (
            not lock.ticket
            and same_owner(lock, held)
            and lock.is_exclusive == held.is_exclusive
            and lock.handle == held.handle
            and (lock.end + 1 == start or end + 1 == lock.start)
        ):
            held = held._replace(
                start=min(held.start, lock.start),
                end=max(held.end, lock.end),
                since=min(held.since, lock.since),
            )
        else:
            joined.append(lock)
    return (*joined, held)


def released(table: Table, owner: Lock, start: int = 0, end: int = END_MAX) -> Table:
    """Without what the owner of a lock holds between `start` and `end`, both included."""
    rest: list[Lock] = []
    for lock in table:
        if lock.ticket or lock.start > end or start > lock.end or not same_owner(lock, owner):
            rest.append(lock)
            continue
        if lock.start < start:
            rest.append(lock._replace(end=start - 1))
        if end < lock.end:
            rest.append(lock._replace(start=end + 1))
    return tuple(rest)


def restored(table: Table, wanted: Lock, before: Table) -> Table:
    """Takes back a grant, or a request that waits, of which nobody was told: in that range the owner has what
    it had `before`, as far as it still has as much."""
    if wanted.ticket:
        table = tuple(lock for lock in table if not is_request(lock, wanted))
    now, old = [
        {lock for lock in some if not lock.ticket and same_owner(lock, wanted)} for some in (table, before)
    ]
    if now == old:
        return table
    both = [
        lock._replace(
            start=max(lock.start, new.start, wanted.start),
            end=min(lock.end, new.end, wanted.end),
            is_exclusive=lock.is_exclusive and new.is_exclusive,
        )
        for lock in sorted(old)
        for new in sorted(now)
    ]
    kept = (lock for lock in both if lock.start <= lock.end)
    return (*released(table, wanted, wanted.start, wanted.end), *kept)


def waiting(table: Table, wanted: Lock) -> Table:
    """With a request at the end of the queue, which is the last item. Its ticket is unique in this table
    only: after a ticket from a fast clock, two nodes can compute the same one."""
    ticket = max(wanted.since, 1 + max((lock.ticket for lock in table), default=0))
    return (*table, wanted._replace(ticket=ticket))


def is_request(lock: Lock, request: Lock) -> bool:
    """Whether `lock` is the entry of this waiting request."""
    return lock.ticket == request.ticket and same_owner(lock, request)


def promoted(table: Table) -> Table:
    """After something has gone: all requests have their locks that nothing is in the way of any more."""
    while True:
        for request in sorted((lock for lock in table if lock.ticket), key=_ticket):
            if not holders(table, request) and not ahead(table, request):
                table = granted(table, request)
                break
        else:
            return table


def _ticket(lock: Lock) -> int:
    return lock.ticket


def cycle(request: Lock, tables: Sequence[Table]) -> list[Lock]:
    """The requests of others over which a fcntl request in one of the `tables` waits for itself; none if it
    does not. `tables`: those of all files of which somebody waits for a lock."""
    reached, left = set[tuple[int, int]](), [(request, list[Lock]())]
    while left:
        waits, way = left.pop()
        table = next(table for table in tables if waits in table)
        for other in (*holders(table, waits), *ahead(table, waits)):
            if same_owner(other, request):
                return way
            if (other.host, other.owner) not in reached:
                reached.add((other.host, other.owner))
                own = [lock for some in tables for lock in some if lock.ticket and same_owner(lock, other)]
                left += [(lock, [*way, lock]) for lock in own]
    return []
