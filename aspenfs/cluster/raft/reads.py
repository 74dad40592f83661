"""ReadTracker: linearizable reads of this node, by one ReadIndex round for all readers or by a lease.

Belongs here: requesting an index, waiting until it is applied, the leader's own lease, and when read leases
are requested and granted (docs/dev/design/consensus.md). Not here: their bookkeeping (`read_leases.py`), how
a leader confirms a round (`read_rounds.py`), comparing clocks (`clock_rates.py`).
"""

from collections import deque
from collections.abc import Callable, Collection
from typing import Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.cluster.raft.messages import HEADER, INCARNATION_SHIFT, RESEND_TICKS, Message, MessageType
from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.read_leases import FollowerLease
from aspenfs.cluster.raft.types import NS_PER_MS, Completions, Done, Entry, ReadState
from aspenfs.limits import CLOCK_DRIFT_PPM_MAX, ELECTION_TICKS, READ_LEASE_MS, READ_PENDING_BYTES_MAX, TICK_MS

# A quorum that answered a round sent at t elects no other node before t + LEASE_NS (Raft §6.4.1): an election
# timeout, less the greatest drift of two clocks, the tick that a follower may be ahead, and a 10 ms margin.
LEASE_NS: Final = NS_PER_MS * (
    ELECTION_TICKS * TICK_MS * (1_000_000 - CLOCK_DRIFT_PPM_MAX) // 1_000_000 - TICK_MS - 10
)
_RENEW_TICKS: Final = 20  # after the last read; then the lease is left to lapse
# So many reads within so many ticks are worth a read lease. Periodic maintenance makes fewer.
_FREQUENT_READS = 4
_FREQUENT_TICKS = 10

Scope = Collection[int] | None  # the part of the state that is read, in the owner's terms; None: all


class ReadOwner(Protocol):
    """The part of `ReplicaOwner` that reads need."""

    @property
    def revision(self) -> int:
        """The index of the last entry that the state machine has evaluated."""

    @property
    def supports_read_leases(self) -> bool:
        """Whether all members understand the LEASE messages."""

    def affects(self, entry: Entry, scope: Scope) -> bool:
        """Whether applying `entry` may change the result of a read of `scope`."""

    def send(self, to: int, message: Message) -> None: ...


class PendingRead(NamedTuple):
    done: Done
    deadline_ns: int


class ReadTracker:
    """This node's linearizable reads. Each gets an index by a round or a lease, and waits for that entry."""

    def __init__(
        self,
        raft: Raft,
        owner: ReadOwner,
        completions: Completions,
        monotonic_ns: Callable[[], int],
        is_keeping_up: Callable[[], bool],
        *,
        incarnation: int,
    ) -> None:
        """`is_keeping_up()`: this node writes and applies the entries that it receives."""
        self._raft = raft
        self._owner = owner
        self._completions = completions
        self._now = monotonic_ns
        self._is_keeping_up = is_keeping_up
        self._is_retired = False
        self._read_lease = FollowerLease(raft.node_id, owner.send, monotonic_ns, incarnation)
        self._lease_requests: dict[int, Message] = {}  # by sender; they wait for the leader's own lease
        self._read_ticks: deque[int] = deque(maxlen=_FREQUENT_READS)
        self._incarnation = incarnation << INCARNATION_SHIFT
        # Each read is in one of these four lists.
        self.queued: list[PendingRead] = []  # for the next round
        self._in_round: list[PendingRead] = []
        self._indexed: list[tuple[int, PendingRead]] = []  # with the index that a round has given
        # With an index from the local log, under a lease. The next tick moves them to `queued`.
        self._leased: list[tuple[int, PendingRead]] = []
        self._context: bytes | None = None  # of the round in flight
        self._round_count = 0
        self._round_sent_ns = self._round_tick = self._round_term = 0  # when the last round began
        self._lease_until_ns = self._lease_term = 0  # of the leader lease
        self._leases_allowed: Callable[[], bool] = lambda: True
        self._ticks = 0
        self._renew_until_tick = 0  # see `keep_lease`

    @property
    def is_waiting(self) -> bool:
        return bool(self.queued or self._in_round or self._indexed or self._leased)

    @property
    def is_catching_up(self) -> bool:
        """Whether a read has got its index from a majority, and waits until this node has applied it."""
        return bool(self._indexed)

    # --- leases ---

    def has_lease(self) -> bool:
        """Whether this node holds the leader lease: it leads, and no other node can have been elected."""
        leadership = self._raft.leadership
        if leadership is None or self._lease_term != leadership.term:
            return False
        if leadership.transferred_in_term or not leadership.committed_in_term:
            return False
        return self._now() < self._lease_until_ns and self._leases_allowed()

    def has_read_lease(self) -> bool:
        """Whether this node, a follower, holds a running read lease."""
        raft = self._raft
        return self._read_lease.is_running(raft.term) and raft.is_member and self._leases_allowed()

    def lease_ns(self) -> int:
        """Returns what is left of the leader lease or the read lease, if that has just been valid."""
        until_ns = self._read_lease.until_ns if self._raft.leadership is None else self._lease_until_ns
        return max(0, until_ns - self._now())

    def index_under_lease(self, scope: Scope) -> int | None:
        """Returns the index that must be applied before `scope` is read, or None without a lease."""
        log = self._raft.log
        revision = self._owner.revision
        if self.has_lease():
            last = log.committed
        elif self.has_read_lease():
            last = log.last_index  # any of these entries may be committed by now
            if revision < self._read_lease.index:  # the commit index at the grant is not applied yet
                return max(last, self._read_lease.index)
        else:
            return None
        return revision if last <= revision else self._last_affecting(scope, revision, last)

    def _last_affecting(self, scope: Scope, revision: int, last: int) -> int:
        """Returns the last index in (revision, last] whose entry may change `scope`, else `revision`."""
        entries = self._raft.log.slice(revision + 1, last, READ_PENDING_BYTES_MAX)
        if entries[-1].index < last:
            return last  # too many bytes to examine
        for entry in reversed(entries):
            if self._owner.affects(entry, scope):
                return entry.index
        return revision

    def keep_lease(self, scope: Scope = None) -> None:
        """Records a read, so that the next ticks renew the lease before it lapses.

        Every commit waits for a follower with a lease, so its occasional reads without a scope do not count.
        """
        if scope is None and self._raft.leadership is None:
            ticks = self._read_ticks
            ticks.append(self._ticks)
            if len(ticks) < _FREQUENT_READS or self._ticks - ticks[0] > _FREQUENT_TICKS:
                return
        self._renew_until_tick = self._ticks + _RENEW_TICKS

    def guard_lease(self, allowed: Callable[[], bool]) -> None:
        """From now on leases count only while `allowed()`; otherwise reads take a round."""
        self._leases_allowed = allowed

    def release_lease(self) -> None:
        """Gives up the read lease, if any. Call it when `is_keeping_up` becomes false."""
        self._read_lease.release(self._raft.leader, self._raft.term)

    def retire(self) -> None:
        """Gives up the read lease for good, because this node is about to stop."""
        self._is_retired = True
        self.release_lease()

    def _renew_read_lease(self) -> None:
        raft = self._raft
        if self._ticks >= self._renew_until_tick or self._is_retired or raft.leader in (0, raft.node_id):
            return
        if self._owner.supports_read_leases and self._is_keeping_up() and self._leases_allowed():
            self._read_lease.renew(raft.leader, raft.term)

    def on_lease_message(self, message: Message) -> None:
        """Handles LEASE, LEASE_GRANT and LEASE_RECALL. A request that is refused gets no answer."""
        if message.term != self._raft.term:
            return
        if message.type == MessageType.LEASE_GRANT:
            self._read_lease.on_grant(message)
        elif message.type == MessageType.LEASE_RECALL:
            self._read_lease.release(message.sender, message.term, recalled=True)
        elif self._raft.leadership is not None:
            self.keep_lease()
            if self._grantable_ms() > READ_LEASE_MS // 2:
                self._grant(message)
            else:
                self._lease_requests[message.sender] = message
                self.start_round()

    def _grantable_ms(self) -> int:
        """Returns how long a read lease granted now may last: never beyond the leader lease."""
        left_ms = (self._lease_until_ns - self._now()) // NS_PER_MS
        return min(READ_LEASE_MS, left_ms) if self.has_lease() else 0

    def _grant(self, request: Message) -> None:
        raft = self._raft
        leadership = self._raft.leadership
        node = request.sender
        if leadership is None or leadership.transferring or request.term != raft.term:
            return
        duration_ms = self._grantable_ms()
        if duration_ms > 0 and leadership.leases.grant(node, request.index, duration_ms):
            grant = Message(
                MessageType.LEASE_GRANT,
                node,
                raft.node_id,
                raft.term,
                index=request.index,
                commit=raft.commit,
                reject_hint=duration_ms,
            )
            self._owner.send(node, grant)

    # --- rounds ---

    def add(self, read: PendingRead, scope: Scope) -> None:
        index = self.index_under_lease(scope)
        if index is None:
            self._renew_read_lease()
            self.queued.append(read)
        else:
            self._leased.append((index, read))
            self.complete_applied()

    def start_round(self) -> None:
        """Requests an index for the queued reads, unless a round is in flight or no leader can answer."""
        raft = self._raft
        if self._context is not None or not raft.leader:
            return
        if raft.leadership is not None and not raft.leadership.committed_in_term:
            return
        self._in_round, self.queued = self.queued, []
        self._round_count += 1
        self._round_sent_ns = self._now()
        self._round_tick = self._ticks
        self._round_term = raft.term
        # A round without reads is there to renew the lease, so it asks a quorum even under a lease.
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
            self._lease_term = raft.term
            self._lease_until_ns = self._round_sent_ns + LEASE_NS
        while self._lease_requests:
            self._grant(self._lease_requests.popitem()[1])
        self._end_round(state.index)

    def _end_round(self, index: int) -> None:
        self._indexed += [(index, read) for read in self._in_round]
        self._context = None
        self._in_round = []
        self.complete_applied()

    def abandon_round(self) -> None:
        """Moves the reads of the round in flight, if any, to the next round."""
        self.queued[:0] = self._in_round
        self._context = None
        self._in_round = []

    def complete_applied(self) -> None:
        """Completes the reads whose index is applied."""
        if self._indexed:
            self._indexed = self._complete(self._indexed)
        if self._leased:
            self._leased = self._complete(self._leased)

    def _complete(self, reads: list[tuple[int, PendingRead]]) -> list[tuple[int, PendingRead]]:
        """Completes those of `reads` whose index is applied, and returns the rest."""
        revision = self._owner.revision
        waiting = []
        for index, read in reads:
            if index <= revision:
                self._completions.append((read.done, index))
            else:
                waiting.append((index, read))
        return waiting

    # --- time and failure ---

    def tick(self) -> None:
        """Abandons a round that seems lost, and renews a lease that is in use."""
        raft = self._raft
        self._ticks += 1
        if self._ticks - self._round_tick >= RESEND_TICKS or self._round_term != raft.term:
            self.abandon_round()
        # A read under a lease may wait for an entry that is committed late or never, so it gets a round now.
        self.queued += [read for _, read in self._leased]
        self._leased = []
        if raft.leadership is None:
            self._renew_read_lease()
        elif self._ticks < self._renew_until_tick and self.has_lease():
            needed_ns = READ_LEASE_MS * NS_PER_MS if raft.leadership.leases.holders else LEASE_NS // 2
            if self._lease_until_ns - self._now() < needed_ns:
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
        self._completions.extend((read.done, error) for _, read in self._leased)
        self.queued = []
        self._in_round = []
        self._indexed = []
        self._leased = []

    def _all(self) -> list[PendingRead]:
        return [*self.queued, *self._in_round, *(read for _, read in self._indexed)]
