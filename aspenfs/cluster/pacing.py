"""Pacer: chooses the appends that a busy leader defers, because no caller waits for them.

Belongs here: when a leader is busy, and which members need entries and commits at once. Not here: sending
(`leader.py`), the timer (the owner). Rules: docs/design/cluster.md.

A deferred append is like a slow one, so safety does not depend on anything in this file.
"""

from aspenfs.cluster.leases import LeaseTable
from aspenfs.cluster.progress import ProgressTracker


class Pacer:
    """Lives for one term of leadership."""

    def __init__(self, leader: int, members: ProgressTracker, leases: LeaseTable, busy_commits: int) -> None:
        self._leader, self._members, self._leases, self._busy_commits = leader, members, leases, busy_commits
        self.is_busy = False
        self._commits = 0  # since the last tick
        self._requesters: set[int] = set()  # in this period
        self._earlier_requesters: set[int] = set()  # in the period before

    def count_commit(self) -> None:
        self._commits += 1

    def tick(self) -> None:
        self.is_busy, self._commits = self._commits >= self._busy_commits, 0

    def note_request(self, node: int) -> None:
        self._requesters.add(node)

    def end_period(self) -> None:
        self._earlier_requesters, self._requesters = self._requesters, set()

    def waiting(self) -> set[int]:
        """The members on which a caller may be waiting for a commit."""
        return {*self._requesters, *self._earlier_requesters, *self._leases.holders}

    def quorum(self, waiting: set[int]) -> list[int]:
        """The most advanced voters that form a majority with the leader; among equals, `waiting` ones."""
        progress, voters = self._members.progress, self._members.configuration.voters
        others = [node for node in voters if node != self._leader]
        others.sort(key=lambda node: (progress[node].match, node in waiting), reverse=True)
        return others[: len(voters) // 2]
