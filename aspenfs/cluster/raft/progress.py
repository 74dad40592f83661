"""A leader's record of each member's log, and the flow control for its appends.

Belongs here: etcd's `ProgressTracker`, `Progress` and `Inflights`. Not here: computing a new configuration
(`configuration_changes.py`), sending (`leader.py`).

    PROBE           the match index is unknown: one append at a time
    REPLICATE       it is known: appends are sent ahead of their answers, as many as `Inflights` allows
    STATE_TRANSFER  the member is fetching a state: nothing is sent
"""

from collections import deque
from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from aspenfs.cluster.raft.log import RaftLog
from aspenfs.cluster.raft.quorum import INFINITY, VoteResult, joint_committed, joint_vote, majority_committed
from aspenfs.cluster.raft.types import Configuration, RaftLimits

_SILENT_MAX: Final = 2  # heartbeat responses that report no fetch; the first may have crossed the offer


class ProgressState(IntEnum):
    PROBE = 0
    REPLICATE = 1
    STATE_TRANSFER = 2


class ProgressView(NamedTuple):
    """A copy of one member's progress, for status output and decisions on members."""

    state: ProgressState
    match: int
    next: int
    active: bool  # it answered within the last election timeout
    learner: bool
    position: int  # index of the state offered to it, or 0
    inflight: int  # appends not yet answered


class Inflights:
    """The unacknowledged appends to one member: the last index and the size of each."""

    __slots__ = ("_appends", "_bytes", "_bytes_max", "_messages_max")

    def __init__(self, messages_max: int, bytes_max: int) -> None:
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._appends: deque[tuple[int, int]] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._appends)

    @property
    def full(self) -> bool:
        return len(self._appends) >= self._messages_max or self._bytes >= self._bytes_max

    def add(self, index: int, size: int) -> None:
        assert not self.full, "more appends on their way than allowed"
        self._appends.append((index, size))
        self._bytes += size

    def free_to(self, index: int) -> None:
        """Frees the appends that end at or before `index`."""
        appends = self._appends
        while appends and appends[0][0] <= index:  # each is (last index, size)
            self._bytes -= appends.popleft()[1]

    def clear(self) -> None:
        self._appends.clear()
        self._bytes = 0


class Progress:
    """The progress of one member. `match` < `next` always; `match` is on that member's disk."""

    __slots__ = (
        "inflights",
        "match",
        "next",
        "paused",
        "pending_transfer",
        "read_round",
        "recently_active",
        "sent_commit",
        "silent",
        "state",
        "wanted",
    )

    def __init__(self, next_index: int, inflights: Inflights, *, recently_active: bool = False) -> None:
        self.state = ProgressState.PROBE
        self.match = 0
        self.next = next_index
        self.inflights = inflights
        self.paused = False  # until a heartbeat is answered: PROBE has sent its append, REPLICATE is full
        self.wanted = False  # an append is due, even an empty one
        self.pending_transfer = 0  # the index of the state that it was offered, or 0
        self.silent = 0  # heartbeat responses in a row that reported no fetch
        self.sent_commit = 0  # the highest commit index that was sent and that the member could use
        self.read_round = 0  # the last round of reads that it answered
        self.recently_active = recently_active  # cleared by each check of the quorum

    def become_probe(self) -> None:
        if self.state is ProgressState.STATE_TRANSFER:
            # The state may have arrived: continue after it.
            self.next = max(self.match, self.pending_transfer) + 1
        else:
            self.next = self.match + 1
        self._reset(ProgressState.PROBE)
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        self._reset(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_state_transfer(self, index: int) -> None:
        self._reset(ProgressState.STATE_TRANSFER)
        self.pending_transfer = index
        self.next = max(self.match, index) + 1
        self.sent_commit = index

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_transfer = 0
        self.silent = 0
        self.inflights.clear()

    @property
    def is_paused(self) -> bool:
        return self.paused or self.state is ProgressState.STATE_TRANSFER

    def sent_entries(self, count: int, size: int) -> None:
        """Records that `count` entries from `next` on, of `size` bytes in all, were sent."""
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            self.paused = self.inflights.full
        else:
            self.paused = True

    def could_use_commit(self, commit: int) -> bool:
        """Whether an empty append would advance the member's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Records an acknowledgement up to `index`. Returns False if it is outdated."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.paused = False
        return True

    def maybe_decrement(self, rejected: int, hint: int) -> bool:
        """Records a refused append after `rejected`; the logs may match up to `hint`. False if outdated."""
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            # The appends in flight were lost: continue after the match index.
            self.next = self.match + 1
        else:
            if self.next - 1 != rejected:
                return False
            self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.paused = False
        return True

    def track_fetch(self, index: int, last_index: int) -> None:
        """Records the index of the state that the member is fetching, or 0 for none.

        A member that should be fetching but repeatedly reports none is probed again.
        """
        if index:
            if self.match < index <= last_index:
                if self.state is not ProgressState.STATE_TRANSFER:
                    self.become_state_transfer(index)  # another leader had offered it
                self.silent = 0
        elif self.state is ProgressState.STATE_TRANSFER:
            self.silent += 1
            if self.silent >= _SILENT_MAX:
                self.pending_transfer = 0
                self.become_probe()


class ProgressTracker:
    """The configuration in effect, the `Progress` of its members, and quorums over them."""

    def __init__(self, configuration: Configuration, log: RaftLog, limits: RaftLimits) -> None:
        self._log = log
        self._limits = limits
        self.restore(configuration)

    def replace(self, configuration: Configuration, progress: dict[int, Progress]) -> None:
        self.configuration = configuration
        self.progress = progress

    def restore(self, configuration: Configuration) -> None:
        """Adopts `configuration` and forgets all progress."""
        self.replace(configuration, {node: self.new_progress() for node in sorted(configuration.members)})

    def new_progress(self) -> Progress:
        """Returns the progress of a new member. It counts as active, to survive the next quorum check."""
        return Progress(max(self._log.last_index, 1), self._new_inflights(), recently_active=True)

    def _new_inflights(self) -> Inflights:
        return Inflights(self._limits.inflight_messages_max, self._limits.inflight_bytes_max)

    def begin_term(self, leader: int) -> None:
        """Starts probing all members at the end of the new leader's log."""
        for node in self.progress:
            self.progress[node] = Progress(self._log.last_index + 1, self._new_inflights())
        self.progress[leader].maybe_update(self._log.persisted)

    def is_voter(self, node: int) -> bool:
        return node in self.configuration.voters or node in self.configuration.outgoing

    def is_only_voter(self, node: int) -> bool:
        """Whether `node` is a quorum by itself; there may be learners."""
        return self.configuration.voters == (node,) and self.configuration.outgoing in ((), (node,))

    def quorum_of(self, figure: Callable[[Progress], int]) -> int:
        """Returns the highest value of `figure` that a quorum of voters has reached."""
        progress = self.progress
        configuration = self.configuration
        incoming = [figure(progress[node]) for node in configuration.voters]
        if configuration.outgoing:
            reached = joint_committed(incoming, [figure(progress[node]) for node in configuration.outgoing])
        else:
            reached = majority_committed(incoming)
        return reached if reached != INFINITY else 0

    def tally(self, votes: Mapping[int, bool]) -> VoteResult:
        configuration = self.configuration
        return joint_vote(map(votes.get, configuration.voters), map(votes.get, configuration.outgoing))

    def has_active_quorum(self, leader: int) -> bool:
        """Whether a quorum, counting `leader`, has answered since `reset_activity`."""
        active = {node: member.recently_active or node == leader for node, member in self.progress.items()}
        return self.tally(active) is VoteResult.WON

    def reset_activity(self, leader: int) -> None:
        for node, member in self.progress.items():
            member.recently_active = node == leader

    def views(self) -> dict[int, ProgressView]:
        learners = self.configuration.learners
        return {
            node: ProgressView(
                member.state,
                member.match,
                member.next,
                member.recently_active,
                node in learners,
                member.pending_transfer,
                len(member.inflights),
            )
            for node, member in self.progress.items()
        }
