"""ReadTracker: linearizable reads of this node, by one ReadIndex round for all readers or by a lease.

Belongs here: requesting an index, waiting until it is applied, the leader's lease (docs/design/leases.md).
Not here: how a leader confirms a round (`readonly.py`), comparing clocks (`clock_rates.py`).
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.cluster.messages import HEADER, INCARNATION_SHIFT, RESEND_TICKS
from aspenfs.cluster.raft import Raft
from aspenfs.cluster.types import NS_PER_MS, Completions, Done, ReadState
from aspenfs.limits import CLOCK_DRIFT_PPM_MAX, ELECTION_TICKS, TICK_MS

# A quorum that answered a round sent at t elects no other node before t + LEASE_NS (Raft §6.4.1): an election
# timeout, less the greatest drift of two clocks, the tick that a follower may be ahead, and a 10 ms margin.
LEASE_NS: Final = NS_PER_MS * (
    ELECTION_TICKS * TICK_MS * (1_000_000 - CLOCK_DRIFT_PPM_MAX) // 1_000_000 - TICK_MS - 10
)
_RENEW_TICKS: Final = 20  # after the last read; then the lease is left to lapse


class Read(NamedTuple):
    done: Done
    deadline_ns: int


class ReadTracker:
    """A read waits for the next round, then for that round's index, then for the index to be applied."""

    def __init__(self, raft: Raft, completions: Completions, monotonic_ns: Callable[[], int],
                 revision: Callable[[], int], *, incarnation: int) -> None:  # fmt: skip
        """`revision()` is the index of the last entry that the state machine has evaluated."""
        self._raft, self._completions, self._now, self._revision = raft, completions, monotonic_ns, revision
        self._incarnation = incarnation << INCARNATION_SHIFT
        self.queued: list[Read] = []
        self._in_round: list[Read] = []
        self._indexed: list[tuple[int, Read]] = []
        self._context: bytes | None = None  # of the round in flight
        self._round_count = self._round_sent_ns = self._round_tick = self._round_term = 0
        self._lease_until_ns = self._lease_term = 0
        self._leases_allowed: Callable[[], bool] = lambda: True
        self._ticks = self._renew_until_tick = 0

    # --- the lease ---

    def has_lease(self) -> bool:
        leadership = self._raft.leadership
        return (
            leadership is not None
            and self._lease_term == leadership.term
            and not leadership.transferred_in_term
            and leadership.committed_in_term
            and self._now() < self._lease_until_ns
            and self._leases_allowed()
        )

    def keep_lease(self) -> None:
        """Records a read, so that the next ticks renew the lease before it lapses."""
        self._renew_until_tick = self._ticks + _RENEW_TICKS

    def guard_lease(self, allowed: Callable[[], bool]) -> None:
        """From now on the lease counts only while `allowed()`; otherwise reads take a round."""
        self._leases_allowed = allowed

    # --- rounds ---

    def add(self, read: Read) -> None:
        self.keep_lease()
        self.queued.append(read)

    def start_round(self) -> None:
        """Requests an index for the queued reads, unless a round is in flight or no leader can answer."""
        raft = self._raft
        if self._context is not None or not raft.leader:
            return
        if raft.leadership is not None and not raft.leadership.committed_in_term:
            return
        self._in_round, self.queued = self.queued, []
        self._round_count += 1
        self._round_sent_ns, self._round_tick, self._round_term = self._now(), self._ticks, raft.term
        if self.has_lease() and self._in_round:
            self._end_round(raft.commit)
        else:
            self._context = HEADER.pack(raft.node_id, self._incarnation | self._round_count)
            raft.read_index(self._context)

    def on_read_state(self, state: ReadState) -> None:
        if state.context != self._context:
            return  # of an abandoned round
        raft = self._raft
        if raft.leadership is not None and raft.term == self._round_term:
            self._lease_term, self._lease_until_ns = raft.term, self._round_sent_ns + LEASE_NS
        self._end_round(state.index)

    def _end_round(self, index: int) -> None:
        self._indexed += [(index, read) for read in self._in_round]
        self._context, self._in_round = None, []
        self.complete_applied()

    def abandon_round(self) -> None:
        """Moves the reads of the round in flight, if any, to the next round."""
        self.queued[:0] = self._in_round
        self._context, self._in_round = None, []

    def complete_applied(self) -> None:
        """Completes the reads whose index is applied."""
        if not self._indexed:
            return
        revision, waiting = self._revision(), []
        for index, read in self._indexed:
            if index <= revision:
                self._completions.append((read.done, index))
            else:
                waiting.append((index, read))
        self._indexed = waiting

    # --- time and failure ---

    def tick(self) -> None:
        """Abandons a round that seems lost, and renews a lease that is in use and half spent."""
        self._ticks += 1
        if self._ticks - self._round_tick >= RESEND_TICKS or self._round_term != self._raft.term:
            self.abandon_round()
        if (
            self._ticks < self._renew_until_tick
            and self.has_lease()
            and self._lease_until_ns - self._now() < LEASE_NS // 2
        ):
            self.start_round()

    def expire(self, now_ns: int, error: Callable[[], errors.AspenError]) -> None:
        """Fails the reads whose deadline has passed."""
        expired = [(read.done, error()) for read in self._all() if read.deadline_ns <= now_ns]
        if expired:
            self._completions.extend(expired)
            self.queued = [read for read in self.queued if read.deadline_ns > now_ns]
            self._in_round = [read for read in self._in_round if read.deadline_ns > now_ns]
            self._indexed = [(index, read) for index, read in self._indexed if read.deadline_ns > now_ns]

    def fail_all(self, error: errors.AspenError) -> None:
        self._completions.extend((read.done, error) for read in self._all())
        self.queued, self._in_round, self._indexed = [], [], []

    def _all(self) -> list[Read]:
        return [*self.queued, *self._in_round, *(read for _, read in self._indexed)]
