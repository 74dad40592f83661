"""Keeps a full copy of the rows at each snapshot, made from the log's events, and compares reads with it.

It shares no code with the keeping of rows that it checks. The reads are in `snapshots.py`.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from aspenfs.cluster.raft.messages import HEADER
from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.features.files.core import layout
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.history.snapshots import DELETED, NAMED
from aspenfs.state_machine.types import Event, Record, prefix_end
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.process import SimProcess

Rows = list[tuple[bytes, Record]]

_PREFIXES: Final = (b"d/", b"f/d", b"f/e", b"f/i", b"f/x", b"k/")  # ascending
SPANS: Final = tuple((prefix, prefix_end(prefix)) for prefix in _PREFIXES)


class FullCopies:
    """`living` has the revisions of the snapshots, and `deleting` the keys of the unfinished deletions, as of
    the newest entry that any node has applied.
    """

    def __init__(self, cluster: SimCluster, figures: Counter[str]) -> None:
        self._cluster = cluster
        self._figures = figures
        self._rows: dict[bytes, Record] = {}
        self._copies: dict[int, Rows] = {}
        self._deleted_at: dict[int, int] = {}
        self.living: set[int] = set()
        self.deleting: set[bytes] = set()

    def follow(self, entry: Entry, events: Sequence[Event]) -> None:
        """Takes note of an entry that is applied for the first time."""
        self._count_kept(entry, events)
        for key, record, previous in events:
            if key.startswith(_PREFIXES):
                if record is None:
                    del self._rows[key]
                else:
                    self._rows[key] = record
            elif key.startswith(DELETED):
                (self.deleting.discard if record is None else self.deleting.add)(key)
                self._figures["steps_of_deletions"] += previous is not None
            elif key.startswith(NAMED) and previous is None:
                self._taken(entry.index)
            elif key.startswith(NAMED) and previous is not None:
                self._cluster.trace(f"entry {entry.index} deletes the snapshot {previous.create_revision}")
                self.living.remove(previous.create_revision)
                self._deleted_at[previous.create_revision] = entry.index
                self._figures["deletions_beside_another"] += bool(self.deleting)

    def _taken(self, revision: int) -> None:
        self._cluster.trace(f"entry {revision} takes a snapshot of {len(self._rows)} rows")
        for node in self._cluster.invariants.configuration_at(revision).members:
            if self._cluster.machines[node].knows_level < levels.SNAPSHOTS:
                raise Violation("snapshots-release", f"{revision} is taken while node {node} is too old")
        self.living.add(revision)
        self._copies[revision] = sorted(self._rows.items())
        self._figures["snapshots_taken"] += 1

    def _count_kept(self, entry: Entry, events: Sequence[Event]) -> None:
        newest = max(self.living, default=0)
        old = [(key, row) for key, _, row in events if row and row.mod_revision <= newest]
        extents = [layout.unpack_extent(key, row.value) for key, row in old if key.startswith(b"f/e")]
        self._figures["kept_extents_of_chunks"] += sum(extent.data is None for extent in extents)
        if entry.kind == EntryKind.PROPOSAL and any(key.startswith(_PREFIXES) for key, _ in old):
            is_group = commands.decode(entry.data[HEADER.size :]).kind == commands.GROUP
            self._figures["groups_that_kept_rows"] += is_group

    def check_listed(self, process: SimProcess, revisions: Sequence[int]) -> None:
        """Checks that a node has exactly the snapshots that existed at its revision."""
        applied = process.engine.revision
        expected = [
            revision
            for revision in self._copies
            if revision <= applied < self._deleted_at.get(revision, applied + 1)
        ]
        if revisions != expected:
            raise Violation("snapshots-copy", f"node {process.node} lists {revisions}, not {expected}")

    def check_rows(self, process: SimProcess, revision: int, rows: Rows) -> None:
        if rows != (expected := self._copies[revision]):
            actual = dict(rows)
            copy = dict(expected)
            wrong = sorted(key for key in {*actual, *copy} if actual.get(key) != copy.get(key))
            raise Violation(
                "snapshots-copy",
                f"node {process.node} at {process.engine.revision} reads {len(rows)} rows of the snapshot "
                f"{revision}, which has {len(expected)}; these differ: {wrong[:5]}",
            )
