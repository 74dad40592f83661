"""Read leases: while a follower's lease runs, nothing is committed that is not in the follower's log.

Belongs here: the leader's side (`ReadLeaseTable`) and the follower's (`FollowerLease`). Not here: the
leader's own lease and reads under either (`reads.py`). Rules and reasons: docs/dev/design/consensus.md.

A read lease never outlasts the leader lease, so it ends before another leader can be elected.

That holds through each of these events:

- The holder dies, hangs or is cut off: commits wait until its lease expires, 11 ticks at most.
- The holder is unmounted, cannot write its log, enters quarantine or fetches a state: it releases the lease
  and requests none meanwhile.
- The holder restarts, or learns of a higher term: it has no lease.
- The holder is removed: it has that entry before the commit, and so reads no more; later commits do not wait
  for it.
- The leader dies or is cut off: all read leases expire before another leader can be elected, so that one
  waits for nothing.
- The leader steps down with holders, or restarts: it grants no vote for an election timeout, like the rest of
  its quorum.
- The only voter restarts: it leads at once, so for an election timeout it treats every learner as a holder.
- The leader hands over, or is removed: it recalls all leases, and sends TIMEOUT_NOW when they have ended.
- A clock is in doubt: a leader that doubts it grants no read lease; a follower that doubts it uses none.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs.cluster.raft.messages import INCARNATION_SHIFT, RESEND_TICKS, Message, MessageType, Send
from aspenfs.cluster.raft.progress import ProgressState, ProgressTracker
from aspenfs.cluster.raft.types import NS_PER_MS
from aspenfs.limits import (
    CLOCK_DRIFT_PPM_MAX,
    ELECTION_TICKS,
    READ_LEASE_LATE_TICKS_MAX,
    READ_LEASE_MS,
    READ_LEASE_PAUSE_TICKS,
    TICK_MS,
)

_MARGIN_NS: Final = 10 * NS_PER_MS
_INHERITED: Final = 0  # in place of a request's number


class _Lease(NamedTuple):
    number: int  # of the holder's newest request
    end_tick: int


class ReadLeaseTable:
    """The read leases that a leader has granted in its term.

    It counts time in ticks, which are never early, so a holder stops using its lease before it ends here.
    """

    def __init__(self, members: ProgressTracker) -> None:
        self._members = members
        self.holders: dict[int, _Lease] = {}
        self._ticks = 0
        self._reached = self._due = 0  # the quorum's index at the last tick, and at the one before
        self._late_ticks: dict[int, deque[int]] = {}  # by holder: the last ticks at which it delayed a commit
        self._paused_until: dict[int, int] = {}

    def inherit(self) -> None:
        """Assumes that each learner has a lease from before this node's restart."""
        for node in self._members.configuration.learners:
            self.holders[node] = _Lease(_INHERITED, ELECTION_TICKS)

    def grant(self, node: int, number: int, duration_ms: int) -> bool:
        """Records a lease. Returns False, without effect, for a node that would delay commits."""
        progress = self._members.progress.get(node)
        if progress is None or progress.state is not ProgressState.REPLICATE:
            return False
        if progress.match < self._due or self.is_paused(node):
            return False
        end_tick = self._ticks + 1 + -(-duration_ms // TICK_MS)  # the next tick may come at once
        old = self.holders.get(node, _Lease(0, 0))
        self.holders[node] = _Lease(max(number, old.number), max(end_tick, old.end_tick))
        return True

    def release(self, node: int, number: int) -> None:
        """Ends the lease of `node`, unless a request after `number` has renewed it."""
        if node in self.holders and self.holders[node].number <= number:
            del self.holders[node]

    def limit(self, index: int) -> int:
        """Returns the highest index up to `index` that all holders have acknowledged.

        A removed member does not count: it has acknowledged its removal, which ends its reads.
        """
        for node in self.holders:
            progress = self._members.progress.get(node)
            if progress is not None and progress.match < index:
                index = progress.match
        return index

    def is_paused(self, node: int) -> bool:
        """Whether `node` has delayed commits so much that it gets no lease for now."""
        return self._ticks < self._paused_until.get(node, 0)

    def to_recall(self, *, all_holders: bool) -> list[int]:
        """Returns the holders whose leases should be recalled: the paused ones, or all.

        Inherited leases are left out: their holders' releases may not cover them.
        """
        granted = [node for node, lease in self.holders.items() if lease.number != _INHERITED]
        return [node for node in granted if all_holders or self.is_paused(node)]

    def tick(self, reached: int) -> None:
        """Expires leases, and pauses late holders. A quorum has the entries up to `reached` on disk."""
        self._ticks += 1
        self._due, self._reached = self._reached, reached
        for node, lease in list(self.holders.items()):
            progress = self._members.progress.get(node)
            if lease.end_tick <= self._ticks:
                del self.holders[node]
            elif lease.number != _INHERITED and progress is not None and progress.match < self._due:
                self._note_late(node)

    def _note_late(self, node: int) -> None:
        """Records that `node` delays a commit in this tick, and pauses its leases if it often does."""
        late = self._late_ticks.setdefault(node, deque(maxlen=READ_LEASE_LATE_TICKS_MAX))
        late.append(self._ticks)
        if len(late) == late.maxlen and self._ticks - late[0] < READ_LEASE_PAUSE_TICKS:
            self._paused_until[node] = self._ticks + READ_LEASE_PAUSE_TICKS


class FollowerLease:
    """This node's read lease. While it runs, the log has all committed entries once `index` is applied."""

    def __init__(self, node_id: int, send: Send, monotonic_ns: Callable[[], int], incarnation: int) -> None:
        self._node_id = node_id
        self._send = send
        self._now = monotonic_ns
        self._number = incarnation << INCARNATION_SHIFT  # of the last request
        self._requested_ns: int | None = None  # None: that request is answered or withdrawn
        self._term = self.until_ns = self.index = 0

    def is_running(self, term: int) -> bool:
        return term == self._term and self._now() < self.until_ns

    def renew(self, leader: int, term: int) -> None:
        """Requests a lease, unless half of one is left or a recent request may still be answered."""
        now_ns = self._now()
        if term != self._term:
            self._term = term
            self.until_ns = 0
            self._requested_ns = None
        if self.until_ns - now_ns > READ_LEASE_MS * NS_PER_MS // 2:
            return
        if self._requested_ns is None or now_ns - self._requested_ns >= RESEND_TICKS * TICK_MS * NS_PER_MS:
            self._number += 1
            self._requested_ns = now_ns
            self._send(leader, Message(MessageType.LEASE, leader, self._node_id, term, index=self._number))

    def on_grant(self, grant: Message) -> None:
        """Starts or extends the lease. It counts from the request, because the grant may have been
        delayed.
        """
        if grant.index != self._number or grant.term != self._term or self._requested_ns is None:
            return
        if not self.is_running(grant.term):  # else no commit has bypassed this node since the first grant
            self.index = grant.commit
        # In a grant, `reject_hint` carries the duration in ms. A millisecond has a million ns, so
        # subtracting the ppm from it shortens the lease by the greatest drift.
        duration_ns = min(grant.reject_hint, READ_LEASE_MS) * (NS_PER_MS - CLOCK_DRIFT_PPM_MAX) - _MARGIN_NS
        self.until_ns = max(self.until_ns, self._requested_ns + duration_ns)
        self._requested_ns = None

    def release(self, leader: int, term: int, *, recalled: bool = False) -> None:
        """Gives up the lease and any grant in flight, so that the leader need not wait for their end."""
        is_held = self.until_ns or self._requested_ns is not None
        self.until_ns = 0
        self._requested_ns = None
        if recalled or (is_held and leader and term == self._term):
            release = Message(MessageType.LEASE_RELEASE, leader, self._node_id, term, index=self._number)
            self._send(leader, release)
