"""The value types of Raft: ids, entries, hard state, configurations, limits.

Names are etcd's. Messages between nodes are in `messages.py`, majorities in `quorum.py`, changes of the
voters in `configuration_changes.py`.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final, NamedTuple, NewType

from aspenfs import limits

NodeId = NewType("NodeId", int)  # 1..2**63-1, never used twice; 0 is nobody
Term = NewType("Term", int)
Index = NewType("Index", int)

NOBODY = NodeId(0)
NS_PER_MS: Final = 1_000_000

Done = Callable[[object], object]  # receives the result of a proposal or read, or an AspenError
Completions = list[tuple[Done, object]]  # callbacks with their results, called at the end of a turn


class EntryKind(IntEnum):
    """The type of an entry's payload, and the kind of its frame in the WAL."""

    NORMAL = 1  # a command, or nothing
    CONFIGURATION = 2
    PROPOSAL = 3  # node id and number of the proposal, then a command


class Entry(NamedTuple):
    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    kind: int
    data: bytes


class HardState(NamedTuple):
    """The term and vote, which must survive a crash. `vote` is NOBODY if none was given in this term."""

    term: int
    vote: int


class Configuration(NamedTuple):
    """Voters and learners, etcd's ConfState; ids sorted. Joint while `outgoing` is not empty."""

    voters: tuple[int, ...]
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()  # voters of the outgoing half that become learners on leaving
    auto_leave: bool = False

    @property
    def members(self) -> frozenset[int]:
        """Voters of both halves, and learners."""
        return frozenset(self.voters + self.outgoing + self.learners + self.learners_next)


class StatePosition(NamedTuple):
    """The index, term and configuration of a state, as offered for a state transfer
    (docs/dev/design/consensus.md).

    It is the metadata of the Raft paper's InstallSnapshot; the rows are fetched separately.
    """

    index: int  # type: ignore[assignment]
    term: int
    configuration: Configuration


class Role(IntEnum):
    FOLLOWER = 1
    PRE_CANDIDATE = 2
    CANDIDATE = 3
    LEADER = 4


class ReadState(NamedTuple):
    """The read requested with `context` may proceed once the entries up to `index` are applied."""

    context: bytes
    index: int  # type: ignore[assignment]


class RaftLimits(NamedTuple):
    """Bounds on the work in flight; `aspenfs/limits.py` gives their reasons."""

    append_bytes_max: int = limits.RAFT_APPEND_BYTES_MAX
    inflight_messages_max: int = limits.RAFT_INFLIGHT_MESSAGES_MAX
    inflight_bytes_max: int = limits.RAFT_INFLIGHT_BYTES_MAX
    uncommitted_bytes_max: int = limits.RAFT_UNCOMMITTED_BYTES_MAX
    unapplied_bytes_max: int = limits.RAFT_UNAPPLIED_BYTES_MAX
    busy_commits: int = limits.RAFT_BUSY_COMMITS
