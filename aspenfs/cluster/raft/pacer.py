"""The work that a busy leader defers, so that a commit costs fewer messages and syncs.

Belongs here: which members need entries and commits at once (`Pacer`), and whether proposals wait for a
commit (`CommitTimer`). Not here: sending (`leader.py`), periods (the owner).

A deferred append is like a slow one, so safety does not depend on anything in this file.

A busy leader sends entries at once only to a quorum, and to the members on which a caller waits. The others
get them every RAFT_DEFER_MS.

So on three nodes a commit of the leader's own takes two messages and two syncs, in place of six and three.
That has two costs:

- Watches and cache invalidations on other members are up to one period later. Watches of etcd's API avoid
  that while they have events.
- If a voter of the chosen majority fails, one commit waits for the end of the period. After that another
  voter is the most advanced.
"""

from collections.abc import Callable
from typing import Final

from aspenfs.cluster.raft.log import RaftLog
from aspenfs.cluster.raft.progress import ProgressTracker
from aspenfs.cluster.raft.read_leases import ReadLeaseTable

_UNCOMMITTED_MIN: Final = 3  # entries; fewer callers gain more from commits that overlap
_SYNCS_MAX: Final = 4  # the longest commit that proposals wait for, in durations of a sync
_SAMPLES: Final = 8  # the number of commits that a moving average spans


class Pacer:
    """Decides which members a busy leader must send appends to at once. Lives for one term of leadership."""

    def __init__(
        self, leader: int, members: ProgressTracker, leases: ReadLeaseTable, busy_commits: int
    ) -> None:
        self._leader = leader
        self._members = members
        self._leases = leases
        self._busy_commits = busy_commits
        self.is_busy = False
        self._commits = 0  # since the last tick
        self._requesters: set[int] = set()  # the members that have sent a request in this period
        self._earlier_requesters: set[int] = set()  # in the period before

    def count_commit(self) -> None:
        self._commits += 1

    def tick(self) -> None:
        self.is_busy = self._commits >= self._busy_commits
        self._commits = 0

    def note_request(self, node: int) -> None:
        self._requesters.add(node)

    def end_period(self) -> None:
        self._earlier_requesters, self._requesters = self._requesters, set()

    def waiting(self) -> set[int]:
        """Returns the members on which a caller may be waiting for a commit."""
        return {*self._requesters, *self._earlier_requesters, *self._leases.holders}

    def quorum(self, waiting: set[int]) -> list[int]:
        """Returns the most advanced voters that form a majority with the leader, preferring
        `waiting` ones.
        """
        progress = self._members.progress
        voters = self._members.configuration.voters
        others = [node for node in voters if node != self._leader]
        others.sort(key=lambda node: (progress[node].match, node in waiting), reverse=True)
        return others[: len(voters) // 2]


class CommitTimer:
    """Compares the time until a leader's entries are committed with the time until its own disk has them.

    Holding proposals back until a commit makes batches larger, but on a slow network it costs a round trip.
    """

    def __init__(self, log: RaftLog, monotonic_ns: Callable[[], int]) -> None:
        self._log = log
        self._now = monotonic_ns
        self._index = self._began_ns = 0  # of the entry that is being timed
        self._sync_ns: int | None = None
        self._syncs_ns = self._commits_ns = 0  # decaying sums

    def observe(self) -> None:
        """Records whether the timed entry is durable or committed by now. Call it in each turn."""
        log = self._log
        if not self._index:
            return
        elapsed_ns = self._now() - self._began_ns
        if self._sync_ns is None and log.persisted >= self._index:
            self._sync_ns = elapsed_ns
        if self._sync_ns is not None and log.committed >= self._index:
            self._syncs_ns += self._sync_ns - self._syncs_ns // _SAMPLES
            self._commits_ns += elapsed_ns - self._commits_ns // _SAMPLES
            self._index = 0

    def start(self) -> None:
        """Times the entry that was just appended, unless an earlier one is being timed."""
        if not self._index:
            self._index, self._began_ns, self._sync_ns = self._log.last_index, self._now(), None

    @property
    def is_worth_waiting(self) -> bool:
        """Whether several entries wait for their commit, and commits take little longer than syncs."""
        uncommitted = self._log.last_index - self._log.committed
        return uncommitted >= _UNCOMMITTED_MIN and self._commits_ns < _SYNCS_MAX * self._syncs_ns
