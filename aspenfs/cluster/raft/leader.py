"""Leader: one term of leadership. Admits entries, replicates them, and commits what a quorum has on disk.

Belongs here: all state that ends with the leadership: appends, heartbeats, read rounds, pending changes of
the configuration, transfers. Not here: elections (`node.py`), flow control for one member (`progress.py`).

Inputs only record that an append is due; `end_turn` sends it. So a turn with many proposals and answers sends
one append to each member.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import Changer, ConfigurationChange
from aspenfs.cluster.raft.log import ENTRY_OVERHEAD_BYTES, LOST_ELSEWHERE, RaftLog
from aspenfs.cluster.raft.messages import Message, MessageType, RaftOutbox
from aspenfs.cluster.raft.pacer import Pacer
from aspenfs.cluster.raft.progress import Progress, ProgressState, ProgressTracker
from aspenfs.cluster.raft.read_leases import ReadLeaseTable
from aspenfs.cluster.raft.read_rounds import ReadRequest, ReadRounds
from aspenfs.cluster.raft.types import (
    NOBODY,
    Configuration,
    Entry,
    EntryKind,
    RaftLimits,
    ReadState,
    StatePosition,
)
from aspenfs.limits import ELECTION_TICKS, HEARTBEAT_TICKS, MEMBERS_MAX

_APP: Final = MessageType.APP
_APP_RESP: Final = MessageType.APP_RESP
_PROBE: Final = ProgressState.PROBE
_REPLICATE: Final = ProgressState.REPLICATE
_NORMAL: Final = int(EntryKind.NORMAL)
_CONFIGURATION: Final = int(EntryKind.CONFIGURATION)

_match = attrgetter("match")
_read_round = attrgetter("read_round")
_new = tuple.__new__  # builds a NamedTuple faster than its constructor, but has no defaults


class Leader:
    """The leader's role for one term. `Raft` drops it on stepping down, so do not keep a reference."""

    def __init__(
        self,
        term: int,
        log: RaftLog,
        members: ProgressTracker,
        outbox: RaftOutbox,
        limits: RaftLimits,
        *,
        position: Callable[[], StatePosition],
        step_down: Callable[[int], None],
        term_synced: bool,
        quietly: bool,
    ) -> None:
        """The callbacks return the state to offer a lagging member, and end this leadership (`step_down`)."""
        self.term = term
        self.log = log
        self.term_synced = term_synced  # false while the only voter's own vote is not on disk
        self.committed_in_term = False
        self.transferred_in_term = False  # a transfer was started, so no lease counts any more
        self.leases = ReadLeaseTable(members)
        self._node_id = outbox.sender
        self.pacer = Pacer(self._node_id, members, self.leases, limits.busy_commits)
        self._members = members
        self._outbox = outbox
        self._limits = limits
        self._position = position
        self._step_down = step_down
        self._reads = ReadRounds()
        self._quorum_elapsed = 0  # ticks since the last check that a quorum answers
        self._heartbeat_elapsed = 0  # ticks since the last heartbeats
        self._term_start = log.last_index + 1  # the index of this term's first entry
        # No change of the configuration starts before this index is applied. Any older entry may be one.
        self._pending_change = log.last_index
        self._transferee: int = NOBODY
        self._leaving = 0  # if set, this node has lost its vote and leads until this index is committed
        self._append_due = False  # `end_turn` has appends to send
        self._has_deferred = False  # the last appends left out a member, see `pacer.py`
        self._deferred_due = False  # the next appends must leave out none
        self._slices: dict[int, list[Entry]] = {}  # of this turn's appends, by first index
        self._alone = members.configuration == Configuration((self._node_id,))
        members.begin_term(self._node_id)
        if quietly and self._alone and log.applied == log.last_index:
            self.committed_in_term = True  # no other node can have committed anything, see `Raft.campaign`
        else:
            # Only an entry of its own term lets a leader commit those of earlier terms (Raft §5.4.2).
            self._append([(_NORMAL, b"")])

    def step(self, message: Message) -> None:
        """Handles a request or response of this term.

        Raises EntriesLost if this log lacks committed entries.
        """
        kind = message.type
        progress = self._members.progress.get(message.sender)
        if kind is _APP_RESP and progress is not None:
            self._on_append_response(message, progress)
        elif kind is MessageType.HEARTBEAT_RESP and progress is not None:
            self._on_heartbeat_response(message, progress)
        elif kind is MessageType.READ_INDEX:
            self.read_index(message.sender, message.context)
        elif kind is MessageType.LEASE_RELEASE and message.sender in self.leases.holders:
            self.leases.release(message.sender, message.index)
            self._on_leases_ended()
        elif kind is MessageType.TRANSFER_LEADER:
            with suppress(errors.InvalidArgument):  # the sender sees that the leader stays
                self.transfer(message.index)

    def tick(self, *, checks_quorum: bool = True) -> None:
        """Sends heartbeats; steps down if no quorum has answered for an election timeout (Raft §6.2)."""
        self._tick_leases()
        self.pacer.tick()
        self.send_deferred()
        self._heartbeat_elapsed += 1
        if checks_quorum:
            self._quorum_elapsed += 1
        if self._quorum_elapsed >= ELECTION_TICKS:
            self._quorum_elapsed = 0
            if not self._leaving:  # a leaving leader does no harm, and only it can announce the change
                if not self._members.has_active_quorum(self._node_id):
                    self._step_down(self.term)
                    return
                self._members.reset_activity(self._node_id)
            if self._transferee:
                self._abort_transfer()
        if self._heartbeat_elapsed >= HEARTBEAT_TICKS:
            self._heartbeat_elapsed = 0
            self._send_heartbeats()
            if self._reads.pending:  # the round may have been lost
                self._send_heartbeats(self._reads.context)

    @property
    def has_output(self) -> bool:
        return self._append_due or (self.committed_in_term and bool(self._reads.waiting))

    def end_turn(self) -> None:
        """Sends the appends that are due, and starts one round for all reads of this turn."""
        if self._append_due:
            self._send_appends()
        if self._leaving and self.log.committed >= self._leaving and not self.leases.holders:
            self._leave()
        elif self._reads.waiting and self.committed_in_term:
            self._start_round()

    # --- proposals ---

    def propose(self, entries: Sequence[tuple[int, bytes]]) -> int:
        """Appends (kind, data) pairs, all or none, and returns the first index. A later leader may drop them.

        Raises NotLeader during a leadership transfer, Overloaded if too many bytes wait to be committed or
        applied.
        """
        self._refuse_during_transfer()
        log = self.log
        limits = self._limits
        size = ENTRY_OVERHEAD_BYTES * len(entries)
        for _, data in entries:
            size += len(data)
        uncommitted = log.bytes_between(log.committed, log.last_index)
        # A proposal that exceeds the limit by itself passes when no other is waiting.
        too_much = uncommitted and uncommitted + size > limits.uncommitted_bytes_max
        if too_much or log.unapplied_bytes > limits.unapplied_bytes_max:
            raise errors.Overloaded(
                f"too many pending writes: {uncommitted} bytes of the log are waiting for a quorum, "
                f"and {log.unapplied_bytes} to be "
                "applied"
            )
        return self._append(entries)

    def append_alone(self, kind: int, data: bytes) -> Entry:
        """Appends an entry that the owner of the only member has written itself; no Ready repeats it.

        `Raft.ready` must have handed out all earlier entries. The owner limits the uncommitted bytes.
        """
        if not self._alone:
            raise errors.NotLeader(
                "cannot append without replication: this node is not the only member", self._node_id
            )
        entry = _new(Entry, (self.term, self.log.last_index + 1, kind, data))
        self.log.append_written(entry)
        return entry

    def _append(self, entries: Sequence[tuple[int, bytes]]) -> int:
        term = self.term
        first = self.log.last_index + 1
        self.log.append(
            [_new(Entry, (term, index, kind, data)) for index, (kind, data) in enumerate(entries, first)]
        )
        self._append_due = True
        return first

    # --- sending ---

    def send_deferred(self) -> None:
        """Schedules all deferred appends for the end of this turn."""
        self.pacer.end_period()
        if self._has_deferred:
            self._append_due = self._deferred_due = True

    def unsent_commits(self) -> list[Message]:
        """Returns heartbeats for the members that hold entries without knowing that they are committed."""
        heartbeats = []
        for node, progress in self._members.progress.items():
            if node == self._node_id or not self.term_synced:
                continue
            commit = min(progress.match, self.log.committed)
            if commit > progress.sent_commit:
                heartbeats.append(
                    Message(MessageType.HEARTBEAT, node, self._node_id, self.term, commit=commit)
                )
        return heartbeats

    def note_request(self, node: int) -> None:
        """Defers no appends to `node` for a while, because it has a proposal or a read in flight."""
        self.pacer.note_request(node)
        self._append_due |= self._has_deferred

    def _send_appends(self) -> None:
        """Sends each member as many entries as flow control allows, unless they can be deferred.

        A busy leader sends at once only to the members that wait for it, and to those of the chosen quorum
        that lack entries. The others get theirs with `send_deferred`.
        """
        log = self.log
        pacer = self.pacer
        may_defer = pacer.is_busy and not (self._deferred_due or self.transferring or self.change_pending)
        self._append_due = self._has_deferred = self._deferred_due = False
        waiting = pacer.waiting()
        quorum = pacer.quorum(waiting) if may_defer and log.committed < log.last_index else ()
        for node, progress in self._members.progress.items():
            if node == self._node_id:
                continue
            if may_defer and node not in waiting and (node not in quorum or progress.next > log.last_index):
                self._has_deferred = True
                continue
            even_empty = progress.wanted or progress.could_use_commit(log.committed)
            progress.wanted = False
            while not progress.is_paused and self._maybe_send_append(node, progress, even_empty):
                even_empty = False
        self._slices.clear()

    def _maybe_send_append(self, node: int, progress: Progress, even_empty: bool) -> bool:
        """Sends `node` its next entries, and returns whether an append went out.

        With `even_empty`, one goes out without entries too. A member whose next entry is compacted is offered
        a state instead.
        """
        log = self.log
        first = progress.next
        last = log.last_index
        if first > last and not even_empty:
            return False
        previous_term = log.term_at(first - 1)
        if previous_term is None:  # compacted
            if progress.recently_active:  # a silent member would miss the offer
                position = self._position()
                progress.become_state_transfer(position.index)
                self._outbox.send(MessageType.SNAP, node, self.term, position=position)
            return False
        entries: list[Entry] = []
        # With a full window, an empty append detects whether all appends in flight were lost.
        if progress.state is not _REPLICATE or not progress.inflights.full:
            if first not in self._slices:  # members at the same index share a list, which is encoded once
                self._slices[first] = log.slice(first, last, self._limits.append_bytes_max)
            entries = self._slices[first]
        if not entries and not even_empty:
            return False
        self._outbox.messages.append(
            _new(
                Message,
                (
                    _APP,
                    node,
                    self._node_id,
                    self.term,
                    previous_term,  # log_term
                    first - 1,  # index
                    log.committed,
                    entries,
                    False,  # reject
                    0,  # reject_hint
                    b"",  # context
                    None,  # position
                ),
            )
        )
        progress.sent_entries(len(entries), log.bytes_between(first - 1, first - 1 + len(entries)))
        progress.sent_commit = log.committed
        return True

    def _send_heartbeats(self, context: bytes = b"") -> None:
        for node, progress in self._members.progress.items():
            if node != self._node_id:
                commit = min(progress.match, self.log.committed)  # later entries may be another leader's
                self._outbox.send(MessageType.HEARTBEAT, node, self.term, commit=commit, context=context)

    # --- responses and commits ---

    def _on_append_response(self, message: Message, progress: Progress) -> None:
        progress.recently_active = True
        if message.reject:
            self._on_append_refused(message, progress)
            return
        index = message.index
        log = self.log
        if index > log.last_index:
            # This leader never sent that entry, so the member acknowledges its own commit index.
            raise errors.EntriesLost(
                f"node {message.sender} has committed entries up to {index}, but the log of this leader of "
                f"term {self.term} ends at {log.last_index}: this node has lost them. {LOST_ELSEWHERE}"
            )
        is_news = progress.maybe_update(index)
        # A repeated acknowledgement is ignored, unless it answers a probe: that shows where the logs agree.
        if not is_news and not (progress.match == index and progress.state is _PROBE):
            return
        if progress.state is _REPLICATE:
            progress.inflights.free_to(index)
        elif progress.state is _PROBE or progress.match >= log.compacted:
            progress.become_replicate()  # the probe has succeeded, or a state transfer has ended
        if index > log.committed:
            self._maybe_commit()
        if progress.next <= log.last_index or progress.could_use_commit(log.committed):
            self._append_due = True
        if message.sender == self._transferee:
            self._maybe_hand_over()

    def _on_append_refused(self, message: Message, progress: Progress) -> None:
        hint = message.reject_hint
        if message.log_term:
            # Up to the hint the member has no term above `log_term`, so entries of later terms cannot match.
            # Both sides skip whole terms, which keeps the probes few.
            hint, _ = self.log.find_conflict_by_term(hint, message.log_term)
        if progress.maybe_decrement(message.index, hint):
            if progress.state is _REPLICATE:
                progress.become_probe()
            progress.wanted = self._append_due = True

    def _on_heartbeat_response(self, message: Message, progress: Progress) -> None:
        progress.recently_active = True
        was_paused = progress.paused
        progress.paused = False
        progress.track_fetch(message.index, self.log.last_index)
        if message.context:  # the heartbeat belonged to a read round
            number = self._reads.round_of(message.context)
            if number > progress.read_round:
                progress.read_round = number
                self._confirm_reads()
        # Appends in flight may be lost unnoticed, so a lagging member gets another. Read rounds, of which
        # there may be hundreds a second, cause one only if the member was paused.
        lags = progress.match < self.log.last_index
        if progress.state is _PROBE or (lags and (was_paused or not message.context)):
            progress.wanted = self._append_due = True

    def on_unreachable(self, node: int) -> None:
        progress = self._members.progress.get(node)
        if progress is not None and progress.state is _REPLICATE:
            progress.become_probe()

    def on_persisted(self) -> None:
        """Counts the leader's own disk towards the quorum."""
        own_progress = self._members.progress.get(self._node_id)
        persisted = self.log.persisted
        if own_progress is not None and own_progress.maybe_update(persisted):
            if persisted >= self._term_start:
                self.term_synced = True
            if persisted > self.log.committed:
                self._maybe_commit()

    def can_commit_by_count(self, index: int) -> bool:
        """Whether a quorum suffices to commit entry `index`: only if it is of this term (Raft §5.4.2)."""
        return self.log.term_at(index) == self.term

    def _maybe_commit(self) -> None:
        """Commits the entries that a quorum and all holders of read leases have."""
        index = self.leases.limit(self._members.quorum_of(_match))
        if index > self.log.committed and self.can_commit_by_count(index):
            self.log.commit_to(index)
            self.pacer.count_commit()
            self.committed_in_term = self._append_due = True

    # --- reads ---

    def read_index(self, node: int, context: bytes) -> bool:
        """Adds a read of `node` to the next round. Returns False if this leader is leaving."""
        if not self._leaving:
            self._reads.add(node, context)
        return not self._leaving

    def _start_round(self) -> None:
        reads = self._reads
        if self._members.is_only_voter(self._node_id):
            self._answer_reads(self.log.committed, reads.take_waiting())
        else:
            self._send_heartbeats(reads.start(self.log.committed))
            self._members.progress[self._node_id].read_round = reads.last

    def _confirm_reads(self) -> None:
        for index, requests in self._reads.confirm(self._members.quorum_of(_read_round)):
            self._answer_reads(index, requests)

    def _answer_reads(self, index: int, requests: Sequence[ReadRequest]) -> None:
        for node, context in requests:
            if node == self._node_id:
                self._outbox.reads.append(ReadState(context, index))
            else:
                self._outbox.send(MessageType.READ_INDEX_RESP, node, self.term, index=index, context=context)

    # --- read leases ---

    def _tick_leases(self) -> None:
        count = len(self.leases.holders)
        self.leases.tick(self._members.quorum_of(_match))
        if len(self.leases.holders) < count:
            self._on_leases_ended()
        self._recall_leases()

    def _recall_leases(self) -> None:
        for node in self.leases.to_recall(all_holders=self.transferring):
            self._outbox.send(MessageType.LEASE_RECALL, node, self.term)

    def _on_leases_ended(self) -> None:
        self._maybe_commit()
        if self._transferee:
            self._maybe_hand_over()
        elif self._leaving:
            self._append_due = True  # causes an `end_turn`

    # --- changes of the configuration ---

    @property
    def change_pending(self) -> bool:
        """Whether the log may hold an unapplied change, or the configuration is joint."""
        return self._pending_change > self.log.applied or bool(self._members.configuration.outgoing)

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only member, and no pending change can end that."""
        return self._alone and not self.change_pending

    def propose_configuration(self, change: ConfigurationChange) -> int:
        """Appends a CONFIGURATION entry, which takes effect when it is applied, and returns its index.

        Raises NotLeader during a leadership transfer; Busy if a change cannot start yet; InvalidArgument if
        it is impossible.
        """
        self._check_change()
        configuration, _ = Changer.of(self._members).apply(change)
        if len(configuration.members) > MEMBERS_MAX:
            raise errors.InvalidArgument(f"a cluster can have at most {MEMBERS_MAX} members")
        self._pending_change = self._append([(_CONFIGURATION, change.encode())])
        return self._pending_change

    def propose_to_members(self, data: bytes) -> int:
        """Appends a NORMAL entry and returns its index; the members stay the same until it is applied.

        Raises NotLeader or Busy, like `propose_configuration`.
        """
        self._check_change()
        if self._members.configuration.outgoing:
            raise errors.Busy("a configuration change is in progress")
        self._pending_change = self._append([(_NORMAL, data)])
        return self._pending_change

    def _check_change(self) -> None:
        self._refuse_during_transfer()
        if not self.committed_in_term:
            # An earlier leader's change could still commit, by a disjoint majority (Ongaro's bug of 2015).
            raise errors.Busy("the leader has just been elected: try again in a moment")
        if self._pending_change > self.log.applied:
            raise errors.Busy("another configuration change is in progress")

    def on_configuration(self) -> None:
        """Adapts to a change that was just applied."""
        configuration = self._members.configuration
        self._alone = configuration == Configuration((self._node_id,))
        self._maybe_commit()  # a smaller quorum may have more entries
        self._append_due = True  # new members need not wait for a heartbeat
        if not self._members.is_voter(self._node_id):
            self._begin_to_leave()
        elif self._transferee and self._transferee not in configuration.voters:
            self._abort_transfer()
        else:
            self._confirm_reads()

    def maybe_leave_joint(self) -> None:
        """Proposes the end of a joint configuration with `auto_leave`, once its entry is applied."""
        if (
            self._members.configuration.auto_leave
            and self.log.applied >= self._pending_change
            and self.committed_in_term
            and not self._transferee
        ):
            self._pending_change = self._append([(_CONFIGURATION, ConfigurationChange().encode())])

    # --- succession ---

    @property
    def transferring(self) -> bool:
        """Whether proposals are refused because another node is to lead."""
        return bool(self._transferee or self._leaving)

    def _refuse_during_transfer(self) -> None:
        if self.transferring:
            raise errors.NotLeader("a leadership transfer is in progress")

    def transfer(self, to: int) -> None:
        """Hands leadership to the voter `to` once its log is complete; gives up after an election timeout."""
        if to not in self._members.configuration.voters:
            raise errors.InvalidArgument(f"node {to} is not a voter, so it cannot be the leader")
        if self._leaving or to in (self._node_id, self._transferee):
            return
        # Sticky voters may vote for the transferee, at any later time: no lease holds in this term any more.
        self.transferred_in_term = True
        self._transferee = to
        self._quorum_elapsed = 0
        progress = self._members.progress[to]
        if progress.match < self.log.last_index:
            progress.wanted = self._append_due = True
        self._recall_leases()
        self._maybe_hand_over()

    def _maybe_hand_over(self) -> None:
        """Sends TIMEOUT_NOW to the transferee once its log is complete and all read leases have ended.

        The next leader would commit without waiting for the holders of those leases.
        """
        if self._members.progress[self._transferee].match == self.log.last_index and not self.leases.holders:
            self._outbox.send(MessageType.TIMEOUT_NOW, self._transferee, self.term)

    def _abort_transfer(self) -> None:
        self._transferee = NOBODY
        self.maybe_leave_joint()

    def _begin_to_leave(self) -> None:
        """Appends one more entry, which carries the commit of this leader's removal to the new voters.

        A voter that missed that commit could need this node's vote, and be refused for its shorter log.
        """
        if not self._leaving:
            self._reads = ReadRounds()  # the readers repeat their requests
            self._transferee = NOBODY
            self._leaving = self._append([(_NORMAL, b"")])
            self._recall_leases()

    def _leave(self) -> None:
        """Steps down, and lets a voter with the whole log campaign at once."""
        for node in self._members.configuration.voters:
            if self._members.progress[node].match == self.log.last_index:
                self._outbox.send(MessageType.TIMEOUT_NOW, node, self.term)
                break
        self._step_down(self.term)
