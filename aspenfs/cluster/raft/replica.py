"""Replica: a Raft node with proposals that take effect once, linearizable reads, and a state machine.

Belongs here: driving the core: carrying out each `Ready` in order, applying, compacting. `Replica` owns a
`ProposalTracker` and a `ProposalQueue` (`proposals.py`) and a `ReadTracker` (`reads.py`). Disk, network and
state machine come in through `ReplicaOwner`, so the daemon and the simulator run the same code. Steps and
their reasons: docs/dev/design/consensus.md.

All methods run in one thread, and none suspends. Inputs are only recorded; `pump` acts on them. So one turn
of the owner's loop may put in many proposals and messages for one write, and one message to each peer.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import ConfigurationChange
from aspenfs.cluster.raft.messages import Message, MessageType, Ready
from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.pacer import CommitTimer
from aspenfs.cluster.raft.proposals import ProposalQueue, ProposalTracker, TrackedProposal
from aspenfs.cluster.raft.reads import LEASE_NS, PendingRead, ReadOwner, ReadTracker, Scope
from aspenfs.cluster.raft.types import (
    NS_PER_MS,
    Completions,
    Configuration,
    Done,
    Entry,
    EntryKind,
    HardState,
    StatePosition,
)
from aspenfs.limits import PROPOSAL_TIMEOUT_MS, RAFT_APPEND_BYTES_MAX, RAFT_LOG_BYTES_MAX, TICK_MS

_PROPOSAL: Final = int(EntryKind.PROPOSAL)
_CONFIGURATION: Final = int(EntryKind.CONFIGURATION)
_GRACE_FACTOR: Final = 3  # the wait for other members after a slow entry, in multiples of the own pause
_LEADER_GRACE_MS_MAX: Final = 30_000  # of that wait
_FOLLOWER_GRACE_MS_MAX: Final = 4_000  # shorter, since it delays a failover
_LEADERLESS_WAIT_NS: Final = 2_000 * NS_PER_MS  # an election with a majority takes less
_LOG_BYTES_MAX_ALONE: Final = 1 << 20
_EARLY_WRITE_BYTES: Final = 256 << 10  # queued proposals that are worth a write during a sync
_APPENDS: Final = frozenset((MessageType.APP, MessageType.APP_RESP))
_REQUESTS: Final = frozenset((MessageType.PROP, MessageType.READ_INDEX, MessageType.LEASE))
_LEASE_MESSAGES: Final = frozenset((MessageType.LEASE, MessageType.LEASE_GRANT, MessageType.LEASE_RECALL))


class EntryNotReady(Exception):
    """The owner needs time for an entry, and has changed nothing. It calls `Raft.continue_apply` later."""


class ReplicaOwner(ReadOwner, Protocol):
    """The disk, network and state machine of a replica."""

    def write(
        self, truncate_after: int | None, entries: Sequence[Entry], hard_state: HardState | None
    ) -> int:
        """Writes to the log, all or nothing, and returns an increasing ticket for `Replica.synced`.

        Raises NoSpace if nothing was written; the replica will try again.
        """

    def request_sync(self) -> None:
        """Makes all writes durable soon, then calls `Replica.synced`."""

    def apply(self, entry: Entry, context: object) -> object:
        """Evaluates a NORMAL or PROPOSAL entry as revision `entry.index`, and returns its result.

        `context` is the argument of `propose` if a caller on this node waits for the entry, else None. Raises
        Corrupt if the state is damaged: nothing was evaluated, and the owner suspends the replica. Raises
        EntryNotReady to get the entry again.
        """

    def apply_configuration(self, entry: Entry, configuration: Configuration) -> None:
        """Records the configuration that `entry` produced, as revision `entry.index`."""

    def committed(self, index: int) -> None:
        """Records that all entries up to `index` are committed and evaluated; called once a batch."""

    def fetch_state(self, position: StatePosition, leader: int) -> None:
        """Fetches a state of at least that index, then reports success or failure to the `Replica`."""


class Replica:
    """Drives a `Raft` node over its owner's disk, network and state machine. Attributes are read-only."""

    def __init__(
        self,
        raft: Raft,
        owner: ReplicaOwner,
        monotonic_ns: Callable[[], int],
        *,
        incarnation: int,
        proposal_timeout_ms: int = PROPOSAL_TIMEOUT_MS,
        batch_bytes: int = RAFT_APPEND_BYTES_MAX,
    ) -> None:
        """`monotonic_ns` counts suspend (CLOCK_BOOTTIME); `incarnation` is greater with each start.
        `batch_bytes` limits the proposals in one message or one write to the log."""
        self.raft = raft
        self._owner = owner
        self._now = monotonic_ns
        self._timeout_ns = proposal_timeout_ms * NS_PER_MS
        self._completions: Completions = []
        self.queue = ProposalQueue(raft, owner.send, batch_bytes)
        self.proposals = ProposalTracker(
            raft, self.queue, owner.send, self._completions, incarnation=incarnation, batch_bytes=batch_bytes
        )
        self.reads = ReadTracker(
            raft, owner, self._completions, monotonic_ns, self._is_keeping_up, incarnation=incarnation
        )
        self._timer = CommitTimer(raft.log, monotonic_ns)
        self._leader_seen_ns = monotonic_ns()
        self._batch_count = 0  # of the entries that were applied together last
        self._pause_began_ns: int | None = None  # see `before_long_entry`
        self._written = 0  # the ticket of the last write, see `ReplicaOwner.write`
        self._synced = 0  # the ticket of the last write that is durable
        # Messages that may leave only when a write is durable, each batch with that write's ticket.
        self._after_sync: deque[tuple[int, Sequence[Message]]] = deque()
        self._truncated: deque[tuple[int, int]] = deque()  # ticket of the write, last index that it kept
        self._stalled: Ready | None = None  # not written yet, because the disk is full
        self.installing: StatePosition | None = None  # offered by the leader, being fetched by the owner
        self.alone = False  # the only member and its leader, with all entries evaluated and no change pending
        self._update_alone()

    @property
    def proposed_bytes(self) -> int:
        """The size of this node's unresolved proposals."""
        return self.proposals.size_bytes

    @property
    def is_idle(self) -> bool:
        """Whether proposals come one at a time: none is unresolved, and the last batch had only one."""
        return not self.proposals.size_bytes and self._batch_count == 1

    @property
    def is_stalled(self) -> bool:
        """Whether a write to the log waits for space. The owner must not empty the log meanwhile."""
        return self._stalled is not None

    @property
    def leaderless(self) -> bool:
        """Whether no leader has been known for longer than a proposal would wait."""
        return not self.raft.leader and self._now() - self._leader_seen_ns > self._timeout_ns

    # --- proposals ---

    def propose(
        self,
        command: bytes,
        context: object,
        done: Done,
        *,
        repeatable: bool = False,
        patience: Callable[[], bool] | None = None,
    ) -> None:
        """Proposes `command`. Calls `done` once, with this node's result, NoQuorum or OutcomeUnknown."""
        self.proposals.add(
            TrackedProposal(command, context, done, self._now() + self._timeout_ns, repeatable, patience)
        )

    def accept(self, kind: int, data: bytes) -> Entry:
        """Appends an entry that the owner has written and evaluates itself. Only allowed while `alone`."""
        return self.raft.as_leader().append_alone(kind, data)

    def change_configuration(self, change: ConfigurationChange) -> int:
        """Proposes `change` and returns its index.

        Raises NotLeader, Busy if another change is pending, InvalidArgument if it is impossible.
        """
        index = self.raft.as_leader().propose_configuration(change)
        self._update_alone()
        return index

    def propose_to_members(self, command: bytes) -> int:
        """Proposes a command that is valid only for the current members, and returns its index.

        It is not repeated under a later leader. Raises NotLeader or Busy, like `change_configuration`.
        """
        index = self.raft.as_leader().propose_to_members(command)
        self._update_alone()
        return index

    def transfer_leader(self, to: int) -> None:
        """Starts handing leadership over. Success shows as a new term; failure is not reported."""
        self.raft.transfer_leader(to)

    # --- reads ---

    def can_read(self, scope: Scope = None) -> bool:
        """Whether the local state has every committed change of `scope`, which takes a lease or being alone.

        Check again after reading, if a pause in between could have outlasted the lease.
        """
        if self.alone:
            return self.raft.leadership is not None
        index = self.reads.index_under_lease(scope)
        return index is not None and index <= self._owner.revision

    def lease_ns(self) -> int:
        """Returns what is left of the lease by which `can_read` was true. A node alone needs none."""
        return LEASE_NS if self.alone else self.reads.lease_ns()

    def keep_lease(self, scope: Scope = None) -> None:
        """Keeps the leader lease or read lease renewed for a while.

        Call it once for each read, before `read`.
        """
        if not self.alone:
            self.reads.keep_lease(scope)

    def read(self, done: Done, scope: Scope = None) -> None:
        """Starts a linearizable read of `scope`.

        Calls `done` with an applied index that is current, or with NoQuorum.
        """
        self.reads.add(PendingRead(done, self._now() + self._timeout_ns), scope)

    def _is_keeping_up(self) -> bool:
        return self._stalled is None and self.installing is None and not self.raft.suspended

    def _on_read_index(self, request: Message) -> None:
        """Answers another node's read at once under the leader lease; else the core asks a quorum first."""
        raft = self.raft
        node = request.sender
        self.reads.keep_lease()
        if self.reads.has_lease():
            self._owner.send(
                node,
                Message(
                    MessageType.READ_INDEX_RESP,
                    node,
                    raft.node_id,
                    raft.term,
                    index=raft.commit,
                    context=request.context,
                ),
            )
        else:
            raft.step(request)

    # --- messages, time and syncs ---

    def receive(self, message: Message) -> None:
        """Handles an authenticated message of another member. After EntriesLost, the node must stop."""
        if self.raft.stopped is not None:
            raise self.raft.stopped.with_traceback(None)
        kind = message.type
        if kind in _APPENDS:  # first, because most messages are these
            self.raft.step(message)
            return
        if kind in _REQUESTS and self.raft.leadership is not None:
            self.raft.leadership.note_request(message.sender)
        if kind == MessageType.PROP:
            self.queue.receive(message)
        elif kind == MessageType.PROP_RESP:
            self.proposals.on_response(message)
        elif kind == MessageType.READ_INDEX:
            self._on_read_index(message)
        elif kind in _LEASE_MESSAGES:
            self.reads.on_lease_message(message)
        else:
            self.raft.step(message)

    def tick(self) -> None:
        """Advances all timers by TICK_MS. An owner that is late calls it once, not for each missed tick."""
        self.raft.tick()
        self._expire()
        self.proposals.tick()
        self.reads.tick()
        self.pump()

    @property
    def is_deferring(self) -> bool:
        """Whether the owner should call `send_deferred` every RAFT_DEFER_MS. Only a tick makes it true."""
        return self.raft.leadership is not None and self.raft.leadership.pacer.is_busy

    def send_deferred(self) -> None:
        """Sends the appends that a busy leader has deferred. A tick does so too."""
        if self.raft.leadership is not None:
            self.raft.leadership.send_deferred()
            self.pump()

    def _expire(self) -> None:
        now_ns = self._now()
        if self.raft.leader:
            self._leader_seen_ns = now_ns
        elif self.leaderless:
            # Fail sooner: callers may be queued on a directory's lock, and would time out one after another.
            now_ns += max(0, self._timeout_ns - _LEADERLESS_WAIT_NS)
        if not self.raft.is_apply_paused:  # else they wait for this node, not for a quorum
            self.proposals.expire(now_ns, self._no_quorum)
            self.reads.expire(now_ns, self._no_quorum)

    def _no_quorum(self) -> errors.NoQuorum:
        leader = self.raft.leader
        voters = len(self.raft.configuration.voters)
        cause = f"leader {leader} has not completed the request" if leader else "there is no leader"
        return errors.NoQuorum(f"no quorum of {voters} voters has agreed in time: {cause}")

    def synced(self, ticket: int, index: int) -> None:
        """Records that the writes up to `ticket` are durable, and that they ended with entry `index`."""
        self._synced = max(self._synced, ticket)
        raft = self.raft
        truncated = self._truncated
        while truncated and truncated[0][0] <= ticket:
            truncated.popleft()
        # The sync does not cover entries that a later truncation has replaced.
        index = min(index, raft.log.last_index)
        for _, last_kept_index in truncated:
            index = min(index, last_kept_index)
        term = raft.log.term_at(index)
        while self._after_sync and self._after_sync[0][0] <= ticket:
            _, messages = self._after_sync.popleft()
            for message in messages:
                self._owner.send(message.to, message)
        if term is not None:
            raft.persisted(index, term)
        self.pump()

    # --- state transfers and failures ---

    def state_is_at(self, position: StatePosition) -> None:
        """Offers the durable state to lagging members, and compacts the log in memory if it is long."""
        raft = self.raft
        raft.offer_state(position)
        limit = _LOG_BYTES_MAX_ALONE if self.alone else RAFT_LOG_BYTES_MAX
        if raft.log.bytes > limit:
            raft.compact(min(position.index, raft.log.applied, raft.log.index_of_tail(limit // 2)))

    def state_installed(self, position: StatePosition) -> None:
        """Continues after a state transfer has replaced the owner's state and log."""
        self.installing = None
        self.raft.state_installed(position)
        self.proposals.on_state_installed(position.term)
        self.resume()

    def state_transfer_failed(self) -> None:
        """Gives up the state transfer; the leader offers another state."""
        self.installing = None
        self.raft.state_transfer_failed()
        self.pump()

    def suspend(self, error: errors.AspenError) -> None:
        """Stops applying until `resume` or `state_installed`, and fails all waiting callers with `error`.

        Their proposals may still be applied later. The node goes on voting and appending, and may lead.
        """
        self.raft.suspend()
        self.reads.release_lease()
        self.proposals.fail_all(error)
        self.reads.fail_all(error)
        self._run_callbacks()

    def resume(self) -> None:
        """Applies entries again. The owner's state must be sound, and at or after the applied index."""
        self.raft.resume()
        self._update_alone()
        self.pump()

    def stop(self, error: errors.AspenError) -> None:
        """Fails all waiting callers with `error`, because the node stops."""
        self.proposals.stop(error)
        self.reads.fail_all(error)
        self._run_callbacks()

    # --- driving the core ---

    def pump(self) -> None:
        """Does all work that is possible now."""
        raft = self.raft
        self._timer.observe()
        # The kernel's worker syncs on this thread's CPU, so an evaluation would delay the acknowledgement.
        # A follower therefore applies after the sync, unless a caller on this node waits.
        raft.defer_apply(raft.leadership is None and not (self.proposals.size_bytes or self.reads.is_waiting))
        while True:
            if self.proposals.unsent:
                self.proposals.send_batch()
            if self.queue.size_bytes:
                self._append_proposals()
            if self.reads.queued:
                self.reads.start_round()
            if self._stalled is not None and not self._carry_out(self._stalled):
                break
            if not raft.has_ready:
                break
            self._carry_out(raft.ready())
        self._run_callbacks()

    def _append_proposals(self) -> None:
        """Moves queued proposals into the log.

        Small batches wait while a sync or commit is in flight: it cannot cover them, and one write after it
        is cheaper.
        """
        is_early = self._written > self._synced or (self._timer.is_worth_waiting and self.is_deferring)
        if self.queue.append_batch(_EARLY_WRITE_BYTES if is_early else 0) > 1:
            self._timer.start()

    def _carry_out(self, ready: Ready) -> bool:
        """Carries out `ready`: writes, sends, starts a state transfer, applies, and completes reads.

        docs/dev/design/consensus.md explains that order. On a full disk it keeps `ready` and returns False.
        """
        if ready.must_sync:
            try:
                self._written = self._owner.write(ready.truncate_after, ready.entries, ready.hard_state)
            except errors.NoSpace:
                self._stalled = ready
                self.alone = False  # the retries need ticks
                self.reads.release_lease()
                return False
            self._stalled = None
            if ready.truncate_after is not None:
                self._truncated.append((self._written, ready.truncate_after))
        for state in ready.reads:  # first, so that a lease reaches a follower before its read index
            self.reads.on_read_state(state)
        self._send(ready)
        if ready.position is not None and self.installing is None:
            self.installing = ready.position
            self.reads.release_lease()
            self._owner.fetch_state(ready.position, self.raft.leader)
        if ready.committed:
            self._apply(ready.committed)
            if self._pause_began_ns is not None:
                self._after_long_entry(self._pause_began_ns)
        self.reads.complete_applied()
        self._update_alone()
        return True

    def _send(self, ready: Ready) -> None:
        send = self._owner.send
        for message in ready.messages:
            send(message.to, message)
        if self._written == self._synced and not ready.must_sync:
            for message in ready.messages_after_sync:
                send(message.to, message)
        elif ready.messages_after_sync or ready.must_sync:
            self._after_sync.append((self._written, ready.messages_after_sync))
            self._owner.request_sync()

    def _run_callbacks(self) -> None:
        """Calls the callbacks of completed requests.

        This comes last in a turn, because they may call the replica.
        """
        while self._completions:
            batch = self._completions.copy()
            self._completions.clear()
            for done, result in batch:
                done(result)

    def _update_alone(self) -> None:
        leader = self.raft.leadership
        alone = leader is not None and leader.is_alone and leader.log.last_index == self._owner.revision
        if alone and not self.alone:
            self.reads.abandon_round()  # a node alone gets no ticks, which would detect a lost round
        self.alone = alone

    # --- applying ---

    def before_long_entry(self) -> None:
        """Prevents an election while the members evaluate a slow entry. The owner calls it from `apply`.

        A leader sends its deferred commits, so that a quorum pauses at the same time. Afterwards each member
        waits for slower ones, in proportion to its own pause.
        """
        if self._pause_began_ns is None:
            self._pause_began_ns = self._now()
            if self.raft.leadership is not None:
                for message in self.raft.leadership.unsent_commits():
                    self._owner.send(message.to, message)

    def _after_long_entry(self, began_ns: int) -> None:
        """Stops the election timers for a while, since other members may still evaluate the slow entry."""
        pause_ms = (self._now() - began_ns) // NS_PER_MS
        self._pause_began_ns = None
        most_ms = _FOLLOWER_GRACE_MS_MAX if self.raft.leadership is None else _LEADER_GRACE_MS_MAX
        self.raft.tolerate_silence(min(_GRACE_FACTOR * pause_ms, most_ms) // TICK_MS)

    def _apply(self, committed: Sequence[Entry]) -> None:
        """Applies the entries in order. If the owner cannot evaluate one, the core takes the rest back."""
        if self.raft.suspended:  # this happened while the Ready waited for disk space
            self.raft.suspend(applied=committed[0].index - 1)
            return
        owner = self._owner
        evaluated = owner.revision
        for entry in committed:
            try:
                if entry.index > evaluated:
                    self._evaluate(entry)
                else:
                    self._skip(entry)
            except errors.Corrupt:
                owner.committed(entry.index - 1)
                self.raft.suspend(applied=entry.index - 1)
                return
            except EntryNotReady:
                owner.committed(entry.index - 1)
                self.raft.pause_apply(entry.index - 1)
                return
        last = committed[-1].index
        self._batch_count = len(committed)
        owner.committed(last)
        self.raft.applied_to(last)

    def _evaluate(self, entry: Entry) -> None:
        if entry.kind == _PROPOSAL and (proposal := self.proposals.take(entry)) is not None:
            try:
                result = self._owner.apply(entry, None if proposal.abandoned else proposal.context)
            except errors.Corrupt as error:
                self.proposals.resolve(proposal, error)  # the entry is applied later, to a repaired state
                raise
            except EntryNotReady:
                self.proposals.put_back(entry, proposal)
                raise
            self.proposals.resolve(proposal, result)
        elif entry.kind == _CONFIGURATION:
            change = ConfigurationChange.decode(entry.data)
            self._owner.apply_configuration(entry, self.raft.apply_configuration(change))
        else:
            self._owner.apply(entry, None)
            if not entry.data:  # a leader's first entry: unapplied proposals of earlier terms are lost
                self.proposals.retry_before(entry.term)

    def _skip(self, entry: Entry) -> None:
        """Accounts for an entry that the state includes already: by `accept`, or because it was fetched."""
        if entry.kind == _PROPOSAL:
            self.proposals.skip(entry)
        elif entry.kind == _CONFIGURATION:
            self.raft.apply_configuration(ConfigurationChange.decode(entry.data))
        elif not entry.data:
            self.proposals.retry_before(entry.term)
