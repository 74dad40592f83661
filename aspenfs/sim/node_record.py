"""The simulator's own record of one node, against which `invariants.py` checks the node's reports."""

from aspenfs.cluster.raft.types import Configuration, HardState, Role


class NodeRecord:
    """The expected log, hard state and durability of one node, tracked across all its restarts."""

    def __init__(self) -> None:
        self.terms: dict[int, int] = {}  # of the log's entries, by index; those before `base` may lack
        self.base = 0  # the log begins after it
        self.last = 0
        self.durable = 0  # entries up to this one are on disk
        self.covered = 0  # those that the sync under way will make durable
        self.state_durable = 0  # and all up to this one are in the durable state
        self.hard = self.hard_durable = self.hard_covered = HardState(0, 0)
        self.commit = 0
        self.applied = 0
        self.role = Role.FOLLOWER
        self.voters = Configuration(())  # as it was when the commit index was last looked at
        # Reset at each start:
        self.started_ns = self.heard_ns = 0  # by its own clock; heard: from a leader of its term
        self.heard_term = 0
        self.committed_own_term = 0  # the last term in which it saw an entry of that term committed

    def holds_durably(self, index: int, term: int) -> bool:
        if index <= self.state_durable:
            return True
        return index <= self.durable and self.terms.get(index) == term
