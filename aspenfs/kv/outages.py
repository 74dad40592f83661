"""Outages: stretches of log time in which the cluster had no leader, so no lease could be renewed.

They do not count against a user's lease. The deadline in the state stays as it is; the leader only waits
longer before it proposes LEASE_EXPIRE. So evaluation is the same on every release, and a node that knows of
too many outages ends a lease late, never early. Not here: noticing them (`runtime/store/outage_watch.py`).
"""

from collections.abc import Iterator
from typing import Final

from aspenfs.limits import LEASE_OUTAGES_MAX, LEASE_RETURN_MS

_RETURN_NS: Final = LEASE_RETURN_MS * 1_000_000


class Outages:
    """Disjoint intervals (start, end) of log time in ns, oldest first."""

    def __init__(self) -> None:
        self._intervals: list[tuple[int, int]] = []

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return iter(self._intervals)

    def add(self, start_ns: int, end_ns: int) -> None:
        """Merges it with those that it touches. Beyond LEASE_OUTAGES_MAX the shortest one is dropped."""
        apart = []
        for first, last in self._intervals:
            if last < start_ns or end_ns < first:
                apart.append((first, last))
            else:
                start_ns, end_ns = min(first, start_ns), max(last, end_ns)
        if len(apart) >= LEASE_OUTAGES_MAX:
            apart.remove(min(apart, key=lambda interval: interval[1] - interval[0]))
        self._intervals = sorted([*apart, (start_ns, end_ns)])

    def keep_between(self, start_ns: int, end_ns: int) -> None:
        """Forgets what lies outside these times."""
        cut = ((max(first, start_ns), min(last, end_ns)) for first, last in self._intervals)
        self._intervals = [(first, last) for first, last in cut if first < last]

    def prolonged(self, renewed_ns: int, deadline_ns: int) -> int:
        """Returns when a lease ends. After an outage it lasts at least until its holder has reconnected."""
        for first, last in self._intervals:
            if renewed_ns < last and first < deadline_ns:
                deadline_ns = max(deadline_ns + last - max(first, renewed_ns), last + _RETURN_NS)
        return deadline_ns
