"""The environment of a simulated process: the run's settings, and the interface to the rest of the cluster.

`cluster.py` implements the interface.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.replica import Replica
from aspenfs.cluster.raft.types import Entry
from aspenfs.limits import KIB
from aspenfs.state_machine.types import Event
from tools.simulator.invariants import Invariants
from tools.simulator.machine import SimMachine
from tools.simulator.network import LinkQuality, SimNetwork
from tools.simulator.scheduler import MS, SimScheduler


@dataclass(frozen=True, slots=True)
class SimSettings:
    """The machines' parameters, from the seed. Times are means of exponential distributions, in ns."""

    segment_bytes: int = 16 * KIB  # small, so that the log rolls over and is trimmed
    keep_entries: int = 50  # kept before the durable state; more lag needs a state transfer
    sync_ns: int = 2 * MS
    flush_ns: int = 200 * MS
    transfer_ns: int = 100 * MS  # of a state transfer
    proposal_timeout_ms: int = 3_000
    quality: LinkQuality = field(default_factory=LinkQuality)
    make_raft: Callable[..., Raft] = Raft
    make_replica: Callable[..., Replica] = Replica
    ignored_checks: frozenset[str] = frozenset()


class SimWorld(Protocol):
    """The part of `SimCluster` that its processes use. The methods are documented in that class."""

    settings: SimSettings
    scheduler: SimScheduler
    invariants: Invariants
    network: SimNetwork

    def down(self, node: int, power: bool) -> None: ...
    def source(self, node: int, to: int) -> SimMachine | None: ...
    def elected(self, node: int, term: int) -> None: ...
    def first_applied(self, entry: Entry, events: Sequence[Event]) -> None: ...
    def trace(self, line: str) -> None: ...
    def sync_ns(self) -> int: ...
    def flush_ns(self) -> int: ...
    def transfer_ns(self) -> int: ...
    def question_ns(self) -> int: ...
