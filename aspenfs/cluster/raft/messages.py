"""The messages between nodes, and the output of a turn of the core.

Belongs here: the kinds of message, their fields, checking of untrusted msgpack, `RaftOutbox` and `Ready`. Not
here: handling a message (`node.py`), framing and links (`cluster/peers/`). Names are etcd's.

    kind            from -> to           fields in use, beside to, sender and term
    APP             leader -> all        index, log_term: of the entry before; entries; commit
    APP_RESP        -> leader            index: all up to it are on disk here; or reject: index is the one
                                         refused, reject_hint and log_term an entry that may agree
    HELD            -> leader            ignored; see below
    VOTE, PRE_VOTE  candidate -> voters  index, log_term: of its last entry; context: CAMPAIGN_TRANSFER or b""
                                         commit, and in reject_hint the term of that entry
    …_RESP          -> candidate         reject, and then commit, and log_term of that entry
    SNAP            leader -> all        the position of a state to fetch
    HEARTBEAT       leader -> all        commit; context: a round of reads, or nothing
    HEARTBEAT_RESP  -> leader            context as asked; index: of the state being fetched, or 0
    READ_INDEX      -> leader            context: the asker's own
    READ_INDEX_RESP leader -> asker      context as asked; index
    TRANSFER_LEADER -> leader            index: the id of the node that shall lead
    TIMEOUT_NOW     leader -> follower   stand for election at once
    PROP, PROP_RESP `proposals.py`: entries whose index is the proposal's number; index, reject, reject_hint
    LEASE           -> leader            index: the number of this request; only from feature level 3 on
    LEASE_GRANT     leader -> asker      index as asked; commit; reject_hint: the duration in ms
    LEASE_RECALL    leader -> holder     release the lease
    LEASE_RELEASE   -> leader            index: no grant for a request up to this number is used any more

The term of a PRE_VOTE, and of its grant, is the one that would follow; that of a refusal the refuser's own.

The number of HELD, an answer that only release 0.1.0 has sent, stays reserved.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import read_configuration
from aspenfs.cluster.raft.types import Entry, HardState, ReadState, StatePosition
from aspenfs.limits import RAFT_APPEND_ENTRIES_MAX, RAFT_CONTEXT_BYTES_MAX, WAL_FRAME_BYTES_MAX

CAMPAIGN_TRANSFER: Final = b"transfer"  # the leader wants it: stickiness does not hold against this vote
NUMBER_MAX: Final = (1 << 63) - 1
HEADER: Final = Struct("<QQ")  # node id and number: the start of a PROPOSAL's payload, or a read's context
INCARNATION_SHIFT: Final = 40  # such a number is incarnation << 40 | count
RESEND_TICKS: Final = 4  # an unanswered PROP or READ_INDEX is repeated after this time

_FIELDS: Final = 12
_KIND_MAX: Final = 15  # of an entry: the kinds above are frames of the WAL that are no entries
_new = tuple.__new__


class MessageType(IntEnum):
    APP = 1
    APP_RESP = 2
    VOTE = 3
    VOTE_RESP = 4
    PRE_VOTE = 5
    PRE_VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    READ_INDEX = 10
    READ_INDEX_RESP = 11
    TRANSFER_LEADER = 12
    TIMEOUT_NOW = 13
    PROP = 14
    PROP_RESP = 15
    HELD = 16
    LEASE = 17
    LEASE_GRANT = 18
    LEASE_RECALL = 19
    LEASE_RELEASE = 20


class Message(NamedTuple):
    """A Raft message. It travels as a msgpack array of its 12 fields; `from_wire` reads it back."""

    type: MessageType
    to: int
    sender: int
    term: int
    log_term: int = 0
    index: int = 0  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    commit: int = 0
    entries: tuple[Entry, ...] | list[Entry] = ()
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""
    position: StatePosition | None = None


Send = Callable[[int, Message], None]


class Ready(NamedTuple):
    """The owner's work after a turn of the core, in the order of its steps (docs/dev/design/consensus.md)."""

    truncate_after: int | None  # drop the log's entries after this index
    entries: Sequence[Entry]  # to append
    hard_state: HardState | None  # to append, if changed
    must_sync: bool  # whether any of these three is set
    messages: Sequence[Message]  # to send now
    messages_after_sync: Sequence[Message]  # to send when all writes so far are on disk
    position: StatePosition | None  # to fetch and install; nothing is applied until `state_installed`
    committed: Sequence[Entry]  # to apply
    reads: Sequence[ReadState]


class RaftOutbox:
    """Collects the messages and read states that `Raft` and its parts produce for the next Ready."""

    __slots__ = ("after_sync", "messages", "reads", "sender")

    def __init__(self, sender: int) -> None:
        self.sender = sender
        self.messages: list[Message] = []
        self.after_sync: list[Message] = []
        self.reads: list[ReadState] = []

    def send(
        self,
        kind: MessageType,
        to: int,
        term: int,
        *,
        index: int = 0,
        commit: int = 0,
        context: bytes = b"",
        position: StatePosition | None = None,
    ) -> None:
        """Adds a message that does not wait for a sync."""
        fields = (kind, to, self.sender, term, 0, index, commit, (), False, 0, context, position)
        self.messages.append(_new(Message, fields))

    def take(self) -> tuple[list[Message], list[Message], list[ReadState]]:
        """Returns `messages`, `after_sync` and `reads`, and empties the outbox."""
        contents = self.messages, self.after_sync, self.reads
        self.messages = []
        self.after_sync = []
        self.reads = []
        return contents


_TYPES: Final = {int(kind): kind for kind in MessageType}


def from_wire(value: object) -> Message:
    """Builds a message from decoded msgpack. Raises InvalidArgument if it is malformed.

    The caller must check `sender` against the link's peer.
    """
    if not isinstance(value, (tuple, list)) or len(value) != _FIELDS:
        raise errors.InvalidArgument(f"a message must be an array of {_FIELDS} items")
    number, to, sender, term, log_term, index, commit, entries, reject, reject_hint, context, position = value
    # All eight numbers are tested at once: their bitwise OR is negative or too large if any of them is.
    if not (
        int is type(number) is type(to) is type(sender) is type(term)
        and int is type(log_term) is type(index) is type(commit) is type(reject_hint)
        and 0 <= (number | to | sender | term | log_term | index | commit | reject_hint) <= NUMBER_MAX
    ):
        raise errors.InvalidArgument("the numeric fields of a message must be integers within their range")
    kind = _TYPES.get(number)
    if kind is None:
        raise errors.InvalidArgument(f"unknown message type {number}")
    if not to or not sender or not term:
        raise errors.InvalidArgument("a message must have the fields `to`, `sender` and `term`")
    if type(reject) is not bool or type(context) is not bytes or len(context) > RAFT_CONTEXT_BYTES_MAX:
        raise errors.InvalidArgument("a message has an invalid field `reject` or `context`")
    if not isinstance(entries, (tuple, list)):
        raise errors.InvalidArgument("the entries of a message must be an array")
    entries = _read_entries(kind, entries, index, log_term, term) if entries else ()
    has_position = position is not None
    if has_position != (kind is MessageType.SNAP):
        raise errors.InvalidArgument("a SNAP message must have a state transfer, and other messages must not")
    if position is not None:
        position = _read_state_position(position)
    return _new(
        Message,
        (kind, to, sender, term, log_term, index, commit, entries, reject, reject_hint, context, position),
    )


def _read_entries(
    kind: MessageType, values: tuple[object, ...] | list[object], index: int, log_term: int, term: int
) -> list[Entry]:
    """Validates and builds the entries of an APP or PROP. Raises InvalidArgument.

    In an APP they must follow `index` without a gap, with terms that never fall and do not exceed `term`.

    The entries of a PROP have no place in the log yet. Their index is the proposal's number, so only the
    ranges are checked. Types are compared exactly, because a peer's `true` would pass `isinstance` as an int.
    """
    if kind is not MessageType.APP and kind is not MessageType.PROP:
        raise errors.InvalidArgument(f"a {kind.name} message must not have entries")
    if len(values) > RAFT_APPEND_ENTRIES_MAX:
        raise errors.InvalidArgument(
            f"too many entries in a message: {len(values)}, the limit is {RAFT_APPEND_ENTRIES_MAX}"
        )
    is_append = kind is MessageType.APP
    expected_index = index
    previous_term = log_term
    entries = []
    for value in values:
        if not isinstance(value, (tuple, list)) or len(value) != 4:
            raise errors.InvalidArgument("an entry must be an array of 4 items")
        entry_term, entry_index, entry_kind, data = value
        if type(entry_term) is not int or type(entry_index) is not int or type(entry_kind) is not int:
            raise errors.InvalidArgument("a numeric field of an entry is not an integer")
        if type(data) is not bytes or len(data) > WAL_FRAME_BYTES_MAX or not 1 <= entry_kind <= _KIND_MAX:
            raise errors.InvalidArgument("an entry has an invalid kind or invalid data")
        if is_append:
            expected_index += 1
            if entry_index != expected_index or not previous_term <= entry_term <= term or not entry_term:
                raise errors.InvalidArgument("the entries of a message are not in order")
            previous_term = entry_term
        elif not 0 < entry_index <= NUMBER_MAX or not 0 <= entry_term <= term:
            raise errors.InvalidArgument("a number in an entry is out of range")
        entries.append(_new(Entry, (entry_term, entry_index, entry_kind, data)))
    if expected_index > NUMBER_MAX:
        raise errors.InvalidArgument("the index of an entry is out of range")
    return entries


def _read_state_position(value: object) -> StatePosition:
    if not isinstance(value, (tuple, list)) or len(value) != 3:
        raise errors.InvalidArgument("a state transfer must be an array of 3 items")
    index, term, configuration = value
    for number in (index, term):
        if type(number) is not int or not 0 < number <= NUMBER_MAX:
            raise errors.InvalidArgument(
                "the numeric fields of a state transfer must be integers within their range"
            )
    return StatePosition(index, term, read_configuration(configuration))
