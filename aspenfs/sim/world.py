"""The surroundings of a simulated process: the settings of the run, and its port to the other machines.

Belongs here: all that a process may use beyond its own machine. Not here: the implementation (`cluster.py`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from aspenfs.cluster.raft import Raft
from aspenfs.cluster.replica import Replica
from aspenfs.cluster.types import Entry
from aspenfs.kv.types import Event
from aspenfs.limits import KIB
from aspenfs.sim.invariants import Invariants
from aspenfs.sim.machine import Machine
from aspenfs.sim.network import Network, Quality
from aspenfs.sim.scheduler import MS, Scheduler


@dataclass(frozen=True, slots=True)
class Settings:
    """The machines' parameters, from the seed. Times are means of exponential distributions, in ns."""

    segment_bytes: int = 16 * KIB  # small, so that the log rolls over and is trimmed
    keep_entries: int = 50  # in memory behind the durable state; a follower that lags more gets a snapshot
    sync_ns: int = 2 * MS
    flush_ns: int = 200 * MS
    transfer_ns: int = 100 * MS  # of a snapshot
    proposal_timeout_ms: int = 3_000
    quality: Quality = field(default_factory=Quality)
    make_raft: Callable[..., Raft] = Raft
    make_replica: Callable[..., Replica] = Replica
    ignored_checks: frozenset[str] = frozenset()


class World(Protocol):
    """The part of `Cluster` that its processes use; the methods are described there."""

    settings: Settings
    scheduler: Scheduler
    invariants: Invariants
    network: Network

    def down(self, node: int, power: bool) -> None: ...
    def source(self, node: int, to: int) -> Machine | None: ...
    def elected(self, node: int, term: int) -> None: ...
    def first_applied(self, entry: Entry, events: Sequence[Event]) -> None: ...
    def trace(self, line: str) -> None: ...
    def sync_ns(self) -> int: ...
    def flush_ns(self) -> int: ...
    def transfer_ns(self) -> int: ...
    def question_ns(self) -> int: ...
