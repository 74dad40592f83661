"""Checks that no node could serve stale data under a read lease, even when no client is reading.

It inspects the running processes at the critical moments (docs/dev/design/consensus.md). Actual reads are
checked in `client_requests.py` and `consistency/`.
"""

from collections import Counter
from collections.abc import Mapping

from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.cluster.raft.types import Entry
from aspenfs.limits import READ_LEASE_MS
from tools.simulator.invariants import Invariants
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import MS, SimScheduler


class LeaseChecks:
    def __init__(
        self, running: Mapping[int, SimProcess], scheduler: SimScheduler, invariants: Invariants
    ) -> None:
        self._running = running
        self._scheduler = scheduler
        self._invariants = invariants
        self._requests: Counter[int] = Counter()  # that have arrived, by sender

    def _holders(self) -> list[SimProcess]:
        return [process for process in self._running.values() if process.replica.reads.has_read_lease()]

    def first_applied(self, entry: Entry) -> None:
        """Checks, when the first node applies `entry`, that no other node can still serve a local read that
        misses it.
        """
        for process in self._running.values():
            if process.revision < entry.index and process.replica.can_read() and process.affects(entry, None):
                self._invariants.may_read(
                    process.node, process.revision, entry.index, "any read under its lease"
                )

    def elected(self, leader: SimProcess) -> None:
        """Checks that each member's read lease from an earlier term has ended, unless the new leader waits
        for it.
        """
        awaited = leader.raft.as_leader().leases.holders
        for holder in self._holders():
            if holder.term < leader.term and holder.node in leader.configuration.members - awaited.keys():
                self._invariants.lease_outlives(holder.node, f"the election of node {leader.node}")

    def delivered(self, receiver: SimProcess, message: Message) -> None:
        if message.type is MessageType.LEASE:
            self._requests[message.sender] += 1
            node = message.sender
            count = self._requests[message.sender]
            self._scheduler.after(READ_LEASE_MS * MS, lambda: self._check_expired(node, count), "lease")
        elif message.type is MessageType.LEASE_GRANT:
            receiver.do(self._check_log, receiver)
        elif message.type is MessageType.TIMEOUT_NOW:
            for holder in self._holders():
                if holder.term == message.term:
                    self._invariants.lease_outlives(holder.node, f"the transfer to node {receiver.node}")

    def _check_expired(self, node: int, request_count: int) -> None:
        """Checks that a node's read lease has ended, unless a further request of it has arrived."""
        if self._requests[node] == request_count and self._running.get(node) in self._holders():
            self._invariants.lease_outlives(node, "the duration since its last request")

    def _check_log(self, holder: SimProcess) -> None:
        """Checks that a node which may read under its lease has every committed entry."""
        if holder.replica.can_read():
            known = max(holder.revision, holder.last_index)
            self._invariants.may_read(holder.node, known, self._invariants.commit, "any read under its lease")
