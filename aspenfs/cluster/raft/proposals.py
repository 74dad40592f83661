"""Proposals that take effect once, whichever node leads meanwhile (ADR 0006): both sides of the protocol.

`ProposalTracker` is the proposer's side: it numbers proposals for each term, sends and resends them, and
resolves each once. `ProposalQueue` is the leader's side: it accepts them in order and appends them in
batches. Not here: applying entries and calling the callbacks (`replica.py`).

A node numbers its proposals 1, 2, 3, … for each *term* of the leader that it sends them to. It sends them in
order, with that term.

1. The leader of that term accepts number n of node N only if it is the next one, and appends it as PROPOSAL
   (N, n). A lower number is a repetition and ignored. A higher one means a gap; the answer names the last
   number accepted. A node that is not the leader of that term refuses, and names the current leader and term,
   if it has them.
2. If the connection breaks within the term, N sends everything again that it has not seen applied. The leader
   remembers the last number as long as it leads.
3. N applies entries in order. The entry (N, n) of term T gives the waiting caller the result of its
   evaluation.
4. When N applies an entry of a later term, every proposal that it sent in earlier terms and has not seen
   applied is lost for good: terms never fall along the log, and a leader appends only under its own term. N
   proposes them again, with new numbers.
5. A state transfer hides the results of the entries that N skips by it. Callers with proposals of earlier
   terms or indices get `OutcomeUnknown`, unless their command carries a (client, sequence), which makes a
   repetition harmless.
6. A caller whose proposal has no result after `PROPOSAL_TIMEOUT_MS` gets `NoQuorum`. The proposal may still
   be applied later and then counts as another node's change. A caller with `patience` gets that error only
   if the proposal cannot be applied any more, and so may make it anew.
7. A restarted node has a new *incarnation*. Numbers carry it, and the leader starts counting again for a
   newer one.

The leader holds back proposals that arrive while its log is being synced, and writes them together
afterwards: they could not be committed by that sync anyway. This doubles the number of puts by 16 and more
clients.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.cluster.raft.messages import HEADER, INCARNATION_SHIFT, RESEND_TICKS, Message, MessageType, Send
from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.types import Completions, Done, Entry, EntryKind
from aspenfs.limits import KIB, MIB, PROPOSALS_BYTES_MAX, RAFT_APPEND_ENTRIES_MAX, TICK_MS

_PROPOSAL: Final = int(EntryKind.PROPOSAL)
_COUNT_MASK: Final = (1 << INCARNATION_SHIFT) - 1
_WITHHELD_MAX: Final = 256  # proposals that wait for the leader to acknowledge earlier ones
_SLOW_BYTES_A_TICK: Final = 256 * KIB * TICK_MS // 1000  # a link of 2 Mbit/s
_REPLACED: Final = "this node has installed a newer state in the meantime"


class TrackedProposal:
    """One of this node's proposals, with the callback that gets its result."""

    __slots__ = (
        "abandoned",
        "command",
        "context",
        "deadline_ns",
        "done",
        "is_overdue",
        "patience",
        "repeatable",
        "sent_tick",
    )

    def __init__(
        self,
        command: bytes,
        context: object,
        done: Done,
        deadline_ns: int,
        repeatable: bool,
        patience: Callable[[], bool] | None = None,
    ) -> None:
        self.command = command
        self.context = context
        self.done = done
        self.deadline_ns = deadline_ns
        self.repeatable = repeatable  # it carries a (client, sequence), so applying it twice is harmless
        self.patience = patience  # while it returns True, the deadline ends no wait for a sent proposal
        self.sent_tick = 0  # when it was last sent
        self.is_overdue = False  # its deadline has passed since it was sent
        self.abandoned = False  # `done` has received an error; the command may still be applied


class ProposalQueue:
    """The proposals of all nodes that this leader has accepted and not yet appended to its log."""

    def __init__(self, raft: Raft, send: Send, batch_bytes: int) -> None:
        self._raft = raft
        self._send = send
        self._batch_bytes = batch_bytes
        self._accepted: dict[int, int] = {}  # node -> its last accepted number in `_accepted_term`
        self._accepted_term = 0
        self._term = 0  # of the queued proposals
        self._clear()

    def _clear(self) -> None:
        self._entries: list[tuple[int, bytes]] = []
        self._unanswered: dict[int, Message] = {}  # the last accepted PROP of each node
        self.size_bytes = 0  # 0 only if the queue is empty

    @property
    def is_full(self) -> bool:
        return self.size_bytes > PROPOSALS_BYTES_MAX

    def last_accepted(self, node: int) -> int:
        """Returns the number of the last proposal of `node` that was accepted in this term, or 0."""
        return self._accepted.get(node, 0) if self._accepted_term == self._raft.term else 0

    def receive(self, message: Message) -> None:
        """Accepts the proposals of a PROP that continue the sender's sequence.

        Their answer shares a frame with the next append. A refusal or a repetition is answered at once.
        """
        raft = self._raft
        node = message.sender
        if raft.leadership is None or message.term != raft.term:
            self._answer(message, 0, redirect=raft.leader)
            return
        if self.is_full:
            return  # the sender repeats it
        last = self.last_accepted(node)
        payloads: list[bytes] = []
        gap = False
        for _, number, _, payload in message.entries:
            if number <= last:
                continue  # a repetition
            if number != last + 1 and not _starts_incarnation(number, last):
                gap = True
                break
            if not payload.startswith(HEADER.pack(node, number)):
                break  # a node must not propose in another's name
            payloads.append(payload)
            last = number
        if payloads:
            if self._accepted_term != raft.term:
                self._accepted, self._accepted_term = {}, raft.term
            self._accepted[node] = last
            self.add(payloads)
            if not gap:
                self._unanswered[node] = message
                return
        self._answer(message, last, redirect=raft.node_id if gap else 0)

    def _answer(self, request: Message, last: int, *, redirect: int) -> None:
        """Acknowledges the numbers up to `last`. `redirect`: the node to resend later ones to, or 0."""
        answer = Message(
            MessageType.PROP_RESP,
            request.sender,
            self._raft.node_id,
            request.term,
            index=last,
            reject=bool(redirect),
            reject_hint=redirect,
        )
        self._send(request.sender, answer)

    def add(self, payloads: Sequence[bytes]) -> None:
        if self._term != self._raft.term:
            self._clear()
            self._term = self._raft.term
        for payload in payloads:
            self._entries.append((_PROPOSAL, payload))
            self.size_bytes += len(payload)

    def append_batch(self, bytes_min: int = 0) -> int:
        """Moves one batch of proposals into the log, and returns their number.

        It moves none if fewer than `bytes_min` are queued, or if the leader refuses them.
        Proposals of a leadership that has ended are dropped; their proposers repeat them in the next term.
        """
        raft = self._raft
        entries = self._entries
        if raft.leadership is None or raft.term != self._term:
            self._clear()
            return 0
        if self.size_bytes < bytes_min:
            return 0
        count = 0
        size = 0
        count_max = min(len(entries), RAFT_APPEND_ENTRIES_MAX)
        while count < count_max and size < self._batch_bytes:
            size += len(entries[count][1])
            count += 1
        batch = entries[:count]
        try:
            raft.leadership.propose(batch)
        except errors.AspenError:  # overloaded, or in a transfer: a later pump tries again
            return 0
        del entries[:count]
        self.size_bytes -= size
        while self._unanswered:
            node, request = self._unanswered.popitem()
            self._answer(request, self._accepted[node], redirect=0)
        return count


def _starts_incarnation(number: int, last: int) -> bool:
    """Whether `number` is the first proposal of a node that has restarted since `last`."""
    is_later_incarnation = (number >> INCARNATION_SHIFT) > (last >> INCARNATION_SHIFT)
    return is_later_incarnation and (number & _COUNT_MASK) == 1


class ProposalTracker:
    """This node's proposals, from `add` until their entry is applied or can no longer be.

    An abandoned proposal keeps its number and is still resent: the leader accepts no later one before it.
    """

    def __init__(
        self,
        raft: Raft,
        queue: ProposalQueue,
        send: Send,
        completions: Completions,
        *,
        incarnation: int,
        batch_bytes: int,
    ) -> None:
        self._raft = raft
        self._queue = queue
        self._send = send
        self._completions = completions
        self._incarnation = incarnation << INCARNATION_SHIFT  # the high bits of each number
        self._batch_bytes = batch_bytes
        self.unsent: Final[deque[TrackedProposal]] = deque()
        self._sent: dict[tuple[int, int], TrackedProposal] = {}  # by (term, number), in order
        self.size_bytes = 0  # of all tracked commands
        self.abandoned_count = 0  # those that are still tracked
        self.abandoned_total = 0  # since the start
        self._term = 0  # of the last proposal sent
        self._count = 0  # the proposals sent in `_term`, and so the low bits of the last number
        self._acknowledged = 0  # the leader of `_term` has accepted the numbers up to this one
        self._ticks = 0
        self._gap_tick = -1  # when the leader last reported a gap

    def add(self, proposal: TrackedProposal) -> None:
        self.size_bytes += len(proposal.command)
        self.unsent.append(proposal)

    # --- sending ---

    def send_batch(self) -> None:
        """Numbers a batch of unsent proposals and passes it to the leader, if one accepts proposals."""
        raft = self._raft
        unsent = self.unsent
        term = raft.term
        leadership = raft.leadership
        if not raft.leader:
            return
        if leadership is not None and (leadership.transferring or self._queue.is_full):
            return
        if term != self._term:
            self._term = term
            self._count = 0
            self._acknowledged = 0
        is_unacknowledged = self._count and self._acknowledged < (self._incarnation | self._count)
        if leadership is None and is_unacknowledged and len(unsent) < _WITHHELD_MAX:
            return  # they share one message when the leader has acknowledged the previous one
        batch: list[tuple[int, bytes]] = []
        size = 0
        while unsent and size < self._batch_bytes and len(batch) < RAFT_APPEND_ENTRIES_MAX:
            self._count += 1
            number = self._incarnation | self._count
            proposal = self._sent[term, number] = unsent.popleft()
            proposal.sent_tick = self._ticks
            payload = HEADER.pack(raft.node_id, number) + proposal.command
            batch.append((number, payload))
            size += len(payload)
        if leadership is None:
            self._forward(batch)
        else:
            self._queue.add([payload for _, payload in batch])

    def _forward(self, batch: Sequence[tuple[int, bytes]]) -> None:
        leader = self._raft.leader
        term = self._raft.term
        entries = tuple(Entry(term, number, _PROPOSAL, payload) for number, payload in batch)
        self._send(leader, Message(MessageType.PROP, leader, self._raft.node_id, term, entries=entries))

    def on_response(self, message: Message) -> None:
        """Handles a PROP_RESP: an acknowledgement, the report of a gap, or a refusal by a former leader."""
        term = message.term
        number = message.index
        if term != self._term or term != self._raft.term:
            return
        if number > self._acknowledged:
            self._acknowledged = number
            if self.abandoned_count:  # once accepted, they need neither a resend nor a result
                for key, proposal in list(self._sent.items()):
                    sent_term, sent_number = key
                    if proposal.abandoned and sent_term == term and sent_number <= number:
                        self.resolve(self._sent.pop(key), None)
        reports_gap = message.reject and message.reject_hint == message.sender
        if reports_gap and self._gap_tick != self._ticks:
            # At most once a tick, because the leader refuses every message that follows a lost one.
            self._gap_tick = self._ticks
            self._resend_after(number)

    def tick(self) -> None:
        """Resends the unacknowledged proposals if one of them is RESEND_TICKS old, or more if large."""
        self._ticks += 1
        raft = self._raft
        if not self._sent or raft.leader in (0, raft.node_id):
            return
        # On a slow link they are still on their way, and copies would come faster than it carries them.
        travel_ticks = min(self.size_bytes, MIB) // _SLOW_BYTES_A_TICK
        oldest = self._ticks - RESEND_TICKS - travel_ticks
        if any(
            term == raft.term and number > self._acknowledged and proposal.sent_tick <= oldest
            for (term, number), proposal in self._sent.items()
        ):
            self._resend_after(self._acknowledged)

    def _resend_after(self, after: int) -> None:
        batch: list[tuple[int, bytes]] = []
        size = 0
        for (term, number), proposal in self._sent.items():
            if term != self._raft.term or number <= after:
                continue
            proposal.sent_tick = self._ticks
            payload = HEADER.pack(self._raft.node_id, number) + proposal.command
            batch.append((number, payload))
            size += len(payload)
            if size >= self._batch_bytes or len(batch) == RAFT_APPEND_ENTRIES_MAX:
                self._forward(batch)
                batch = []
                size = 0
        if batch:
            self._forward(batch)

    # --- results ---

    def take(self, entry: Entry) -> TrackedProposal | None:
        """Removes the proposal of a committed PROPOSAL entry, if any; the caller must `resolve` it."""
        node, number = HEADER.unpack_from(entry.data)
        if node != self._raft.node_id:
            return None
        if number > self._acknowledged and entry.term == self._term:
            self._acknowledged = number  # the PROP_RESP may be lost, and later proposals wait for it
        return self._sent.pop((entry.term, number), None)

    def put_back(self, entry: Entry, proposal: TrackedProposal) -> None:
        """Undoes `take`. The proposal comes first again, since entries are applied in order."""
        self._sent = {(entry.term, HEADER.unpack_from(entry.data)[1]): proposal, **self._sent}

    def resolve(self, proposal: TrackedProposal, result: object) -> None:
        """Completes a proposal that was removed; the result of an abandoned one is discarded."""
        self.size_bytes -= len(proposal.command)
        if proposal.abandoned:
            self.abandoned_count -= 1
        else:
            self._completions.append((proposal.done, result))

    def skip(self, entry: Entry) -> None:
        """Fails the proposal of an entry that a fetched state already includes: its result is unknown."""
        proposal = self.take(entry)
        if proposal is not None:
            self.resolve(proposal, errors.OutcomeUnknown(_REPLACED))

    def retry_before(self, term: int) -> None:
        """Repeats the proposals of earlier terms. They are lost once the first entry of `term` is applied."""
        for key in reversed([key for key in self._sent if key[0] < term]):
            proposal = self._sent.pop(key)
            if proposal.abandoned:
                self.resolve(proposal, None)
            elif proposal.is_overdue:  # the chunks that it names may not be pinned any more
                self.resolve(proposal, errors.NoQuorum("the proposal was lost in an outage"))
            else:
                self.unsent.appendleft(proposal)

    def on_state_installed(self, term: int) -> None:
        """Abandons the proposals that a fetched state of `term` may include.

        A repeatable one is proposed again as a copy, which takes over its callback. One of `term` itself
        stays tracked, since that term's leader accepts no later number before it.
        """
        for key, old in list(self._sent.items()):
            sent_term, _ = key
            if sent_term <= term and not old.abandoned:
                if old.repeatable:
                    self.add(
                        TrackedProposal(old.command, old.context, old.done, old.deadline_ns, repeatable=True)
                    )
                self._abandon(old, None if old.repeatable else errors.OutcomeUnknown(_REPLACED))
            if sent_term < term:
                self.resolve(self._sent.pop(key), None)

    def expire(self, now_ns: int, error: Callable[[], errors.AspenError]) -> None:
        """Abandons the proposals whose deadline has passed."""
        for proposal in self._sent.values():
            if proposal.deadline_ns <= now_ns and not proposal.abandoned:
                proposal.is_overdue = True
                if not (proposal.patience and proposal.patience()):
                    self._abandon(proposal, error())
        for proposal in [queued for queued in self.unsent if queued.deadline_ns <= now_ns]:
            self.unsent.remove(proposal)
            self.abandoned_total += 1
            self.resolve(proposal, error())

    def fail_all(self, error: errors.AspenError) -> None:
        """Abandons the sent proposals and drops the unsent ones."""
        for proposal in self._sent.values():
            if not proposal.abandoned:
                self._abandon(proposal, error)
        while self.unsent:
            self.resolve(self.unsent.popleft(), error)

    def stop(self, error: errors.AspenError) -> None:
        """Fails and drops all proposals."""
        self.fail_all(error)
        while self._sent:
            self.resolve(self._sent.popitem()[1], None)

    def _abandon(self, proposal: TrackedProposal, error: errors.AspenError | None) -> None:
        """Fails the caller with `error`, but keeps the proposal.

        `error` is None if a copy of the proposal has taken over its callback.
        """
        proposal.abandoned = True
        self.abandoned_count += 1
        self.abandoned_total += 1
        if error is not None:
            self._completions.append((proposal.done, error))
