"""Outages: intervals of log time in which the cluster had no leader, so that no lease could be renewed.

They do not count against a user's lease. The deadline in the state stays unchanged; the leader only waits
longer before it proposes LEASE_EXPIRE. So evaluation is the same in every release, and a node that has
recorded too many outages ends a lease late, never early. `cluster/store/outage_detector.py` detects them.

Of a daemon's leases, which hold keys outside `k/`, only the sessions of mounts are prolonged. A leader lets
none expire before its TTL, at most two minutes, has passed on its own clock since it applied the last
renewal: a node that has just started stamps an old log time, and its new session would expire with the next
stamp of a node that has stayed up.

etcd starts every lease anew at each election instead. Under frequent elections a dead holder's lease then
never expires.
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
        """Adds an outage, merged with any that it touches. Beyond LEASE_OUTAGES_MAX, the shortest
        is dropped.
        """
        apart = []
        for first, last in self._intervals:
            if last < start_ns or end_ns < first:
                apart.append((first, last))
            else:
                start_ns = min(first, start_ns)
                end_ns = max(last, end_ns)
        if len(apart) >= LEASE_OUTAGES_MAX:
            apart.remove(min(apart, key=lambda interval: interval[1] - interval[0]))
        self._intervals = sorted([*apart, (start_ns, end_ns)])

    def keep_between(self, start_ns: int, end_ns: int) -> None:
        """Drops the parts of all outages that lie outside [start_ns, end_ns]."""
        cut = ((max(first, start_ns), min(last, end_ns)) for first, last in self._intervals)
        self._intervals = [(first, last) for first, last in cut if first < last]

    def prolonged(self, renewed_ns: int, deadline_ns: int) -> int:
        """Returns a lease's deadline, extended by the outages since its renewal and by time to reconnect."""
        for first, last in self._intervals:
            if renewed_ns < last and first < deadline_ns:
                deadline_ns = max(deadline_ns + last - max(first, renewed_ns), last + _RETURN_NS)
        return deadline_ns
