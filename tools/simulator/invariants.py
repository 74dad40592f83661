"""Checks Raft's safety properties (figure 3, §5-6) at every step of a simulation.

An observer that survives all crashes records what each node wrote, synced, sent, committed and applied. Nodes
report these facts in the order in which they occur, and a report that contradicts the record raises
Violation. Durability is derived from completed syncs, never from a node's own claims.

Client histories are checked separately, in `consistency/`.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.cluster.raft.types import Configuration, Entry, EntryKind, HardState, Role
from aspenfs.limits import ELECTION_TICKS, TICK_MS
from aspenfs.state_machine import records
from aspenfs.state_machine.state import Effect, State
from aspenfs.state_machine.types import Record
from tools.simulator.scheduler import MS

# After one of these messages a node grants no vote for STICKY_NS, by its own clock; one tick may be cut
# short.
_FROM_LEADER: Final = frozenset((MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP))
STICKY_NS: Final = (ELECTION_TICKS - 1) * TICK_MS * MS


class Violation(Exception):
    """A check of the simulator has failed. `check` is its name, and the message has the details."""

    def __init__(self, check: str, message: str) -> None:
        super().__init__(f"{check}: {message}")
        self.check = check


class EntryFingerprint(NamedTuple):
    """What must be equal on all nodes for the entry with one index and term (log matching, Raft §5.3)."""

    term_before: int
    kind: int
    digest: bytes


class NodeRecord:
    """The expected log, hard state and durability of one node, tracked across all its restarts."""

    def __init__(self) -> None:
        self.terms: dict[int, int] = {}  # of the log's entries, by index; those before `base` may be missing
        # Five indexes:
        self.base = 0  # the log begins after it
        self.last = 0  # the log ends with it
        self.durable = 0  # the log is on disk up to it
        self.covered = 0  # the sync under way will make the log durable up to it
        self.state_durable = 0  # the state database is on disk up to it
        # The term and vote: as written, as on disk, and as the sync under way will leave them.
        self.hard = self.hard_durable = self.hard_covered = HardState(0, 0)
        self.commit = 0
        self.applied = 0
        self.role = Role.FOLLOWER
        self.voters = Configuration(())  # as it was when the commit index was last looked at
        # Reset at each start:
        self.started_ns = 0  # by its own clock
        self.heard_ns = 0  # by its own clock: when the last message from a leader of its term arrived
        self.heard_term = 0  # that term
        self.committed_own_term = 0  # the last term in which it saw an entry of that term committed

    def holds_durably(self, index: int, term: int) -> bool:
        if index <= self.state_durable:
            return True
        return index <= self.durable and self.terms.get(index) == term


class Invariants:
    """The record of a whole cluster, with a method for each kind of fact that a node reports.

    Checks named in `ignored` never fail, which lets a test see whether later checks catch the same bug.
    """

    def __init__(self, ignored: frozenset[str] = frozenset()) -> None:
        self._ignored = ignored
        self.nodes: dict[int, NodeRecord] = {}
        self.leaders: dict[int, int] = {}  # term -> node
        self.written: dict[tuple[int, int], EntryFingerprint] = {}  # (index, term) -> entry
        self.told: set[tuple[int, int]] = set()  # those of `written` that were sent to anybody
        self.committed: dict[int, int] = {}  # index -> term
        self.commit = 0  # the highest index that any node has committed
        self._committed_in: list[int] = []  # by index, from 1: the term of the leader that committed it
        self.applied: dict[int, bytes] = {}  # index -> digest of entry and effects
        self.applied_index = 0
        self.configurations: dict[int, Configuration] = {}  # index -> as of that entry
        self.votes: dict[tuple[int, int], int] = {}  # (term, voter) -> candidate
        self.pre_votes: dict[tuple[int, int], set[int]] = {}  # (term to come, candidate) -> voters
        self.called: set[tuple[int, int]] = set()  # (term, node) of each TIMEOUT_NOW that has arrived
        self._accepting = 0  # the node that last applied an entry before its sync
        self.acknowledged = 0  # the highest revision of which any client was told
        self._state_sums: list[int] = [0]  # by index: sum of the hashes of all rows of the state
        self._state: dict[bytes, int] = {}  # key -> hash of its row
        self._undo: list[list[tuple[bytes, int]]] = []  # by index, from 1: keys and the hashes they had

    def _fail(self, check: str, message: str) -> None:
        if check not in self._ignored:
            raise Violation(check, message)

    def node(self, node: int) -> NodeRecord:
        return self.nodes.setdefault(node, NodeRecord())

    # --- the log and the disk ---

    def wrote(self, node: int, entries: Sequence[Entry], hard_state: HardState | None, role: Role) -> None:
        """Records that `node` wrote entries or a hard state to its log. They are not durable yet."""
        record = self.node(node)
        if hard_state is not None:
            self._wrote_hard_state(node, record, hard_state)
        for entry in entries:
            self._appended(node, record, entry)
        if role is Role.LEADER and any(entry.kind == EntryKind.CONFIGURATION for entry in entries):
            self._configuration_proposed(node, record)

    def truncates(self, node: int, after: int, role: Role) -> None:
        """Records that `node` is about to remove its entries above `after`. Checks that none is committed."""
        record = self.node(node)
        if after >= record.last:
            return
        if role is Role.LEADER:
            self._fail("leader-append-only", f"leader {node} truncates its log after {after}")
        for index in range(max(after, record.base) + 1, min(record.last, self.commit) + 1):
            if record.terms.get(index) == self.committed[index]:
                self._fail("committed-kept", f"node {node} truncates committed entry {index}")
        for index in range(after + 1, record.last + 1):
            record.terms.pop(index, None)
        record.last = after
        record.durable = min(record.durable, after)
        record.covered = min(record.covered, after)

    def _wrote_hard_state(self, node: int, record: NodeRecord, hard: HardState) -> None:
        before = record.hard
        if hard.term < before.term:
            self._fail("term-monotone", f"node {node} goes from term {before.term} to {hard.term}")
        if hard.term == before.term and before.vote and hard.vote != before.vote:
            self._fail("vote-kept", f"node {node} changes its vote in term {hard.term}")
        record.hard = hard

    def _record_vote(self, node: int, term: int, candidate: int) -> None:
        earlier = self.votes.setdefault((term, node), candidate)
        if earlier != candidate:
            both = f"{earlier} and {candidate}"
            self._fail("one-vote-a-term", f"node {node} votes for {both} in term {term}")

    def _appended(self, node: int, record: NodeRecord, entry: Entry) -> None:
        index = entry.index
        if index != record.last + 1:
            self._fail("log-contiguous", f"node {node} writes entry {index} behind {record.last}")
        before = record.terms.get(index - 1, 0)
        if entry.term < before:
            self._fail("log-terms", f"node {node}: term {entry.term} at {index} follows term {before}")
        digest = blake2b(entry.data, digest_size=8).digest()
        written = EntryFingerprint(before, entry.kind, digest)
        known = self.written.setdefault((index, entry.term), written)
        # The term before the first entry after a state transfer may be unknown.
        is_first = index - 1 == record.base
        has_same_content = (known.kind, known.digest) == (written.kind, written.digest)
        if known != written and not (is_first and has_same_content):
            self._fail("log-matching", f"node {node} has another entry {index} of term {entry.term}")
        record.terms[index] = entry.term
        record.last = index

    def _configuration_proposed(self, node: int, record: NodeRecord) -> None:
        """Checks that a leader changes the membership one step at a time, and after a commit in its term."""
        pending = [
            index
            for index in range(self.commit + 1, record.last + 1)
            if self.written[index, record.terms[index]].kind == EntryKind.CONFIGURATION
        ]
        if len(pending) > 1:
            self._fail("one-configuration", f"leader {node} has uncommitted configurations at {pending}")
        term = record.terms[record.last]
        alone = record.voters.voters == (node,) and not record.voters.outgoing
        if pending and record.committed_own_term != term and not alone:
            self._fail(
                "configuration-after-commit", f"leader {node} changes it before it committed in term {term}"
            )

    def sync_started(self, node: int) -> None:
        record = self.node(node)
        record.covered = record.last
        record.hard_covered = record.hard

    def sync_ended(self, node: int) -> None:
        record = self.node(node)
        record.durable = max(record.durable, record.covered)
        record.hard_durable = max(record.hard_durable, record.hard_covered)

    def state_synced(self, node: int, index: int) -> None:
        self.node(node).state_durable = index

    def state_installed(self, node: int, index: int, term: int) -> None:
        """Records a state transfer: the node's state is durable at `index`, and its log begins after it."""
        record = self.node(node)
        if self.committed.get(index) != term:
            self._fail("transfer-committed", f"node {node} takes a state transfer of {index} in term {term}")
        for after in range(index + 1, min(record.last, self.commit) + 1):
            if record.terms.get(after) == self.committed[after]:
                self._fail(
                    "committed-kept", f"node {node} drops committed {after} for a state transfer of {index}"
                )
        record.terms = {index: term}
        record.base = record.last = record.durable = record.covered = index
        record.state_durable = index
        record.applied = max(record.applied, index)

    # --- restarts ---

    def started(
        self,
        node: int,
        base: int,
        entries: Sequence[Entry],
        hard: HardState,
        applied: int,
        applied_term: int,
        configuration: Configuration,
        own_ns: int,
    ) -> None:
        """Records a node's start, and checks that it recovered everything that was durable.

        `entries` is the recovered log, which starts after `base`; `applied` is the index of the recovered
        state. `own_ns` is the node's clock, or 0 at its first start, when it cannot have promised anything to
        a leader.
        """
        record = self.node(node)
        if hard < record.hard_durable:
            self._fail("term-monotone", f"node {node} forgot {record.hard_durable}, it has {hard}")
        if applied < record.state_durable:
            self._fail("state-durable", f"node {node} lost its state of {record.state_durable}")
        former_terms = record.terms
        durable = record.durable
        # Entries up to `base` have left the log. `check_state` verifies that the state has them.
        record.terms = {index: term for index, term in former_terms.items() if index <= base}
        if base == applied:
            record.terms[base] = applied_term
        record.base = record.last = base
        for entry in entries:
            self._appended(node, record, entry)
        if self._accepting == node:
            self._forget_accepted(record.last)
        for index, term in former_terms.items():
            if index > record.last and (index, term) not in self.told:
                # No other node saw this entry, so the same index and term may be reused for a different one.
                self.written.pop((index, term), None)
        if record.last < durable:
            self._fail("log-durable", f"node {node} lost entries {record.last + 1} to {durable}")
        for index in range(base + 1, min(durable, record.last) + 1):
            if record.terms[index] != former_terms.get(index):
                self._fail("log-durable", f"node {node} has another entry {index} than the durable one")
        if applied > record.last:
            self._fail("applied-in-log", f"node {node}: state of {applied}, log up to {record.last}")
        expected = self.configuration_at(applied)
        if configuration != expected:
            self._fail(
                "configuration-kept",
                f"node {node} starts at {applied} with {configuration}, it was {expected}",
            )
        record.durable = record.covered = record.last
        record.hard = record.hard_durable = record.hard_covered = hard
        record.commit = applied
        record.applied = applied
        record.role = Role.FOLLOWER
        record.voters = configuration
        record.started_ns = own_ns
        record.heard_ns = 0
        record.heard_term = 0
        record.committed_own_term = 0

    def decides(self, node: int, upto: int) -> None:
        """Records that the only voter, at its start, treats its durable log up to `upto` as committed."""
        record = self.node(node)
        for index in range(record.commit + 1, upto + 1):
            if index > self.commit:
                self._newly_committed(index, record.terms[index], record.hard.term, record.voters)
            elif self.committed[index] != record.terms[index]:
                self._fail("state-machine-safety", f"node {node} decides on another {index}")
        record.commit = upto

    def configuration_at(self, index: int) -> Configuration:
        """Returns the configuration in effect at the log index `index`."""
        return self.configurations[max(at for at in self.configurations if at <= index)]

    def level_met(self, node: int, index: int) -> None:
        """Checks a node that receives, at `index`, a feature level which its release does not know.

        That may happen only to a node that was removed earlier: it stops, and no quorum depends on it.
        """
        was_member = any(
            node in earlier.members for at, earlier in self.configurations.items() if at <= index
        )
        if node in self.configuration_at(index).members or not was_member:
            self._fail("level", f"node {node} has an older release, and gets the feature level of {index}")

    # --- messages ---

    def sent(self, node: int, message: Message) -> None:
        """Checks that a vote or acknowledgement is durable on the disk of `node` before it is sent."""
        kind = message.type
        record = self.node(node)
        if kind == MessageType.APP_RESP and not message.reject and message.term >= record.hard.term:
            # An acknowledgement to a leader of an earlier term is not checked: its entries may have been
            # truncated since. That is harmless, because the new leader could not have been elected had a
            # majority written them.
            if message.index > max(record.durable, record.state_durable):
                self._fail(
                    "ack-durable", f"node {node} acknowledges {message.index}, durable is {record.durable}"
                )
        elif kind == MessageType.VOTE_RESP and not message.reject:
            if record.hard_durable < (message.term, message.to):
                self._fail(
                    "vote-durable",
                    f"node {node} votes for {message.to} in term {message.term}, "
                    f"durable is {record.hard_durable}",
                )
            self._record_vote(node, message.term, message.to)
        elif kind == MessageType.VOTE:
            if record.hard_durable < (message.term, node):
                self._fail(
                    "vote-durable",
                    f"node {node} stands in term {message.term}, durable is {record.hard_durable}",
                )
            self._record_vote(node, message.term, node)
        elif kind == MessageType.APP:
            self.told.update((entry.index, entry.term) for entry in message.entries)
        elif kind == MessageType.PRE_VOTE_RESP and not message.reject:
            self.pre_votes.setdefault((message.term, message.to), set()).add(node)

    def grants(self, node: int, candidate: int, own_term: int, own_ns: int) -> None:
        """Checks a vote or pre-vote that `node` grants outside of a leadership transfer.

        It must not have started or heard from its leader recently, since a leader lease may rely on that
        (Raft §6.4.1). `own_term` is its term before the vote.
        """
        record = self.node(node)
        since = own_ns - record.heard_ns
        if record.heard_term == own_term and since < STICKY_NS:
            self._fail(
                "stickiness",
                f"node {node} grants {candidate} a vote {since // MS} ms after it heard of its leader",
            )
        since = own_ns - record.started_ns
        if record.started_ns and since < STICKY_NS:
            self._fail(
                "stickiness", f"node {node} grants {candidate} a vote {since // MS} ms after it started"
            )

    def received(self, node: int, message: Message, term: int, own_ns: int) -> None:
        """Records a message from a leader, or a TIMEOUT_NOW. `term` is the node's term after handling it."""
        record = self.node(node)
        if message.type == MessageType.TIMEOUT_NOW:
            self.called.add((message.term, node))
        elif message.term == term and message.type in _FROM_LEADER:
            record.heard_ns = own_ns
            record.heard_term = term

    def conflict(self, node: int, term: int, leader: int, later: int) -> None:
        """Fails because `node` still had a lease of `term` when `leader` was elected in the term `later`."""
        self._fail(
            "lease-conflict",
            f"node {node} has a lease in term {term} when node {leader} is elected in term {later}",
        )

    # --- roles, commits ---

    def looked_at(self, node: int, role: Role, term: int, commit: int, configuration: Configuration) -> bool:
        """Records and checks a node's role, term and commit index after an event.

        Returns True if it has just become the leader.
        """
        record = self.node(node)
        elected = False
        if role is not record.role:
            # The only voter stands and wins within one event.
            has_won_at_once = role is Role.LEADER and record.role is not Role.CANDIDATE
            if role is Role.CANDIDATE or has_won_at_once:
                self._check_pre_vote(node, term, configuration)
            if role is Role.LEADER:
                self._elected(node, record, term)
                elected = True
            record.role = role
        if role is not Role.LEADER:
            commit = min(commit, record.last)  # a full disk: it knows of entries that it could not write
        if commit != record.commit:
            self._commits(node, record, role, term, commit, configuration)
        record.voters = configuration
        return elected

    def _check_pre_vote(self, node: int, term: int, configuration: Configuration) -> None:
        """Checks that a candidate has the pre-votes of a majority, unless a leader has handed over to it."""
        if (term - 1, node) in self.called:
            return
        supporters = self.pre_votes.get((term, node), set()) | {node}
        if not majority(configuration, supporters):
            self._fail(
                "pre-vote",
                f"node {node} stands for election in term {term}, for it were {sorted(supporters)}",
            )

    def _elected(self, node: int, record: NodeRecord, term: int) -> None:
        other = self.leaders.setdefault(term, node)
        self._record_vote(node, term, node)
        if other != node:
            self._fail("one-leader-a-term", f"nodes {other} and {node} lead in term {term}")
        # It needs the last entry that a leader of an earlier term has committed. It may lack those of later
        # terms, since it may learn of its own election late.
        last = bisect_left(self._committed_in, term)
        if last > record.base and record.terms.get(last) != self.committed[last]:
            self._fail("leader-completeness", f"leader {node} of term {term} lacks committed {last}")

    def _commits(
        self, node: int, record: NodeRecord, role: Role, term: int, commit: int, configuration: Configuration
    ) -> None:
        if commit < record.commit:
            self._fail("commit-monotone", f"node {node} goes back from {record.commit} to {commit}")
        for index in range(max(record.commit, record.base) + 1, commit + 1):
            entry_term = record.terms.get(index)
            if entry_term is None:
                self._fail("commit-in-log", f"node {node} commits {index}, its log ends with {record.last}")
                break
            known = self.committed.get(index)
            if known is None:
                self._newly_committed(index, entry_term, term, record.voters, configuration)
            elif known != entry_term:
                self._fail("state-machine-safety", f"{index} is committed in terms {known} and {entry_term}")
        if role is Role.LEADER and record.terms.get(commit) != term:
            self._fail(
                "commit-own-term",
                f"leader {node} of term {term} commits {commit} "
                f"of term {record.terms.get(commit)} by counting",
            )
        record.commit = commit
        record.committed_own_term = max(record.committed_own_term, record.terms.get(commit, 0))

    def _newly_committed(self, index: int, term: int, in_term: int, *configurations: Configuration) -> None:
        """Records the first commit of an entry, and checks that a majority has it on disk.

        `term` is the entry's own, and `in_term` that of the leader that commits it.
        """
        holders = {node for node, record in self.nodes.items() if record.holds_durably(index, term)}
        # The configuration may have changed in the very event in which this was committed.
        if not any(majority(configuration, holders) for configuration in configurations):
            self._fail(
                "commit-durable",
                f"{index} is committed, on the disks of {sorted(holders)} of {configurations[-1]}",
            )
        if index != self.commit + 1:
            self._fail("commit-contiguous", f"{index} is committed after {self.commit}")
        self.committed[index] = term
        self.commit = index
        self._committed_in.append(max(in_term, self._committed_in[-1] if self._committed_in else 0))

    # --- applying ---

    def applies(self, node: int, entry: Entry, effects: Sequence[Effect], *, accepted: bool = False) -> bool:
        """Records that `node` applied `entry`, and checks that all nodes get the same effects.

        Returns True for the first node that applies it. `accepted` means that a single node applied the entry
        before it was durable.
        """
        record = self.node(node)
        index = entry.index
        if index != record.applied + 1:
            self._fail("applied-in-order", f"node {node} applies {index} after {record.applied}")
        if not accepted:
            if self.committed.get(index) != entry.term:
                self._fail(
                    "applied-committed",
                    f"node {node} applies {index} of term {entry.term}, which is not committed",
                )
            if index > max(record.durable, record.state_durable):
                self._fail("applied-durable", f"node {node} applies {index}, durable is {record.durable}")
        else:
            self._accepting = node
        record.applied = index
        digest = blake2b(b"%d %d " % (entry.term, entry.kind), digest_size=16)
        digest.update(entry.data)
        for key, row in effects:
            digest.update(_row_hash(key, row))
        known = self.applied.get(index)
        if known is None:
            self._record_first_apply(index, digest.digest(), effects)
            return True
        if known != digest.digest():
            self._fail("state-machine-safety", f"node {node} does something else at {index}")
        return False

    def _record_first_apply(self, index: int, digest: bytes, effects: Sequence[Effect]) -> None:
        """Advances the expected state, which is kept as a sum of row hashes so that no copy is needed."""
        assert index == self.applied_index + 1
        self.applied[index] = digest
        self.applied_index = index
        total = self._state_sums[-1]
        replaced = []
        for key, row in effects:
            before = self._state.pop(key, 0)
            replaced.append((key, before))
            total -= before
            if row is not None:
                self._state[key] = after = int.from_bytes(_row_hash(key, row), "big")
                total += after
        self._state_sums.append(total)
        self._undo.append(replaced)

    def _forget_accepted(self, after: int) -> None:
        """Rolls back the entries above `after`, which the only voter applied unsynced and lost in a crash."""
        while self.applied_index > max(after, self.commit):
            del self.applied[self.applied_index]
            self.configurations.pop(self.applied_index, None)
            self.applied_index -= 1
            self._state_sums.pop()
            for key, before in reversed(self._undo.pop()):
                if before:
                    self._state[key] = before
                else:
                    self._state.pop(key, None)

    def check_state(self, node: int, state: State, index: int) -> None:
        """Checks that a recovered or transferred `state` is the result of the log up to `index`."""
        total = sum(int.from_bytes(_row_hash(key, row), "big") for key, row in state.items(b"", b""))
        if total != self._state_sums[index]:
            self._fail("state-hash", f"node {node}: its state of {index} is not what the log says")

    # --- clients ---

    def answered(self, revision: int) -> None:
        """Records that `revision` was acknowledged to a client."""
        self.acknowledged = max(self.acknowledged, revision)

    def lease_outlives(self, node: int, what: str) -> None:
        self._fail("lease-conflict", f"the read lease of node {node} outlives {what}")

    def may_read(self, node: int, revision: int, at_call: int, how: str) -> None:
        """Checks that a linearizable read at `revision` is not stale.

        `at_call` is the highest revision that had been acknowledged when the read began.
        """
        if revision < at_call:
            self._fail(
                "stale-read",
                f"{how} at node {node} is answered as of {revision}; {at_call} had been acknowledged before",
            )


def _row_hash(key: bytes, row: Record | None) -> bytes:
    packed = b"" if row is None else records.pack(row)
    return blake2b(key + packed, digest_size=16, key=b"%d" % len(key)).digest()


def majority(configuration: Configuration, nodes: Iterable[int]) -> bool:
    """Whether `nodes` include a majority of the voters, and in a joint configuration of the outgoing ones.

    It deliberately shares no code with the Raft core that it checks.
    """
    present = set(nodes)
    halves = [set(configuration.voters), set(configuration.outgoing)]
    return all(2 * len(half & present) > len(half) for half in halves if half)
