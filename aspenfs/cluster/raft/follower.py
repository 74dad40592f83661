"""The follower's role: applies a leader's appends, heartbeats and state offers to the log, and answers them.

Belongs here: matching, acknowledgements, tracking a state transfer, detecting lost entries. Not here: terms
and roles (`node.py`), fetching the state (the owner).
"""

from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.cluster.raft.log import LOST_ELSEWHERE, LOST_HERE, RaftLog
from aspenfs.cluster.raft.messages import Message, MessageType, RaftOutbox
from aspenfs.cluster.raft.types import Entry, RaftLimits, StatePosition

_APP: Final = MessageType.APP
_APP_RESP: Final = MessageType.APP_RESP


class Follower:
    """Handles the leader's messages. Lives as long as its `Raft`, because a state transfer outlasts terms."""

    def __init__(self, log: RaftLog, outbox: RaftOutbox, limits: RaftLimits) -> None:
        self._log = log
        self._outbox = outbox
        self._limits = limits
        self.acknowledgement = 0  # the index to acknowledge at the end of this turn, or 0
        self._acknowledged = 0  # the highest index acknowledged to the current leader
        self.fetching: StatePosition | None = None
        self.fetch_due = False  # `fetching` has not been in a Ready yet

    def forget_leader(self) -> None:
        self.acknowledgement = self._acknowledged = 0

    def step(self, message: Message) -> None:
        """Handles an APP, HEARTBEAT or SNAP from the leader of the current term. May raise EntriesLost."""
        if message.type is _APP:
            self._on_append(message)
        elif message.type is MessageType.HEARTBEAT:
            self._on_heartbeat(message)
        else:
            self._on_state_offer(message)

    def _on_append(self, message: Message) -> None:
        index = message.index
        log = self._log
        entries = message.entries
        if self.fetching is not None:
            return  # the log will be replaced, and entries acknowledged now would be lost with it
        if index < log.committed:  # a late or repeated append: the answer tells the leader where to go on
            if self._verify_leader(message, index, message.log_term, entries):
                self._acknowledge(log.committed)
            return
        if entries and log.unapplied_bytes > self._limits.unapplied_bytes_max:
            return  # like a lost message: the leader sends it again
        last = log.maybe_append(index, message.log_term, entries, message.term)
        if last is None:  # this log lacks entry `index`, or has it with another term
            if index > log.committed or self._verify_leader(message, index, message.log_term, ()):
                self._refuse(message)
            return
        advanced = log.commit_to(min(message.commit, last))
        # An append that only commits acknowledged entries needs no answer. If their acknowledgement was
        # lost, the leader's heartbeats detect it.
        if entries or not advanced or last > self._acknowledged:
            self._acknowledge(last)

    def _verify_leader(self, message: Message, index: int, log_term: int, entries: Sequence[Entry]) -> bool:
        """Checks Leader Completeness (Raft §5.4) on a part of the sender's log: `entries` after `index`.

        Raises EntriesLost if that part contradicts a committed entry: the sender and its voters have lost it.
        Returns False for a deposed leader, whose successor made the state that this node has fetched.
        """
        log = self._log
        term = log.term_at(log.committed)
        assert term is not None, "the term of the last committed entry is known"
        if term > message.term:
            return False
        lost = log.find_lost(index, log_term, entries)
        if lost is not None:
            first, leader_term = lost
            own_term = log.term_at(first)
            of_term = "" if own_term is None else f" of term {own_term}"
            raise errors.EntriesLost(
                f"entry {first}{of_term} is committed on this node, but node {message.sender}, the leader "
                f"of term {message.term}, has an entry of term {leader_term} at that index: it has lost "
                f"entries up to {log.committed}, or never had them. {LOST_ELSEWHERE}"
            )
        return True

    def _acknowledge(self, index: int) -> None:
        if index > self.acknowledgement:
            self.acknowledgement = index

    def send_acknowledgement(self, leader: int, term: int) -> None:
        """Answers all appends of this turn with one message, which leaves after the turn's sync."""
        index, self.acknowledgement = self.acknowledgement, 0
        self._acknowledged = max(self._acknowledged, index)
        self._outbox.after_sync.append(Message(_APP_RESP, leader, self._outbox.sender, term, index=index))

    def _refuse(self, message: Message) -> None:
        """Rejects an append. The hint is the last entry whose term is not above the append's `log_term`."""
        log = self._log
        hint, term = log.find_conflict_by_term(min(message.index, log.last_index), message.log_term)
        self._outbox.after_sync.append(
            Message(
                _APP_RESP,
                message.sender,
                message.to,
                message.term,
                log_term=term,
                index=message.index,
                reject=True,
                reject_hint=hint,
            )
        )

    def _on_heartbeat(self, message: Message) -> None:
        log = self._log
        if message.commit > log.last_index:
            raise errors.EntriesLost(
                f"node {message.sender}, the leader of term {message.term}, has this node's acknowledgement "
                f"of the entries up to {message.commit}, but this node's log ends at {log.last_index}. "
                f"{LOST_HERE}"
            )
        log.commit_to(message.commit)
        fetching = 0 if self.fetching is None else self.fetching.index
        self._outbox.send(
            MessageType.HEARTBEAT_RESP, message.sender, message.term, index=fetching, context=message.context
        )

    # --- state transfers ---

    def _on_state_offer(self, message: Message) -> None:
        """Asks the owner to fetch the offered state, unless this log has that state's last entry already."""
        position = message.position
        log = self._log
        assert position is not None, "SNAP without a state transfer"
        if self.fetching is not None:
            return  # if that fetch fails, the leader offers again
        if position.index <= log.committed:
            if self._verify_leader(message, position.index, position.term, ()):
                self._acknowledge(log.committed)
        elif log.matches(position.index, position.term):
            log.commit_to(position.index)
            self._acknowledge(position.index)
        else:
            self.fetching = position
            self.fetch_due = True

    def take_fetch(self) -> StatePosition | None:
        """Returns the position of the state that the owner must fetch, and marks it as handed out."""
        self.fetch_due = False
        return self.fetching

    def expect(self, position: StatePosition) -> None:
        """Stops accepting entries until `restore`, for a state that the owner has already fetched."""
        self.fetching = position

    def restore(self, position: StatePosition, *, acknowledge: bool) -> None:
        """Empties the log after a state transfer; it continues after the installed state."""
        wanted = self.fetching
        assert wanted is not None, "a state transfer that was not asked for"
        assert position.index >= wanted.index, f"a state transfer of {position.index}, not {wanted.index}"
        self.end_fetch()
        self._log.reset(position.index, position.term)
        if acknowledge:
            self._acknowledge(position.index)

    def end_fetch(self) -> None:
        self.fetching = None
        self.fetch_due = False
