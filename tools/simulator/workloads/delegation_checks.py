"""Checks the invariants of delegations by comparing the transactions that each host accepted with the
committed log.

The checker observes every acceptance, and every entry when the first node applies it. It keeps its own copy
of the committed rows of files/. The results that programs see are checked in `files.py`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from aspenfs.cluster.raft.messages import HEADER
from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.delegations import grants
from aspenfs.state_machine import commands
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.speculative.writes import EpochEnd
from aspenfs.state_machine.types import Event, Record
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.workloads.file_nodes import SimFilesMount

_OF_AN_INODE: Final = (layout.INODE_PREFIX, layout.DIRENT_PREFIX, layout.XATTR_PREFIX, layout.EXTENT_PREFIX,
                       layout.ORPHAN_PREFIX)  # fmt: skip


@dataclass(slots=True)
class AcceptedTxnRecord:
    """A transaction that a host accepted speculatively. `epoch` is its writer epoch: the lease of the writer
    row.
    """

    epoch: int
    events: Sequence[Event]
    is_committed: bool = False
    is_reported_lost: bool = False


class DelegationChecker:
    """Tracks the accepted transactions of all hosts. `answers[host][n]` is the one at position n + 1."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._rows: dict[bytes, Record] = {}
        self._epochs: dict[int, list[AcceptedTxnRecord]] = {}
        self.answers: dict[SimFilesMount, list[AcceptedTxnRecord]] = {}
        cluster.applied.append(self._on_applied)

    def follow(self, host: SimFilesMount) -> None:
        self.answers[host] = []
        host.store.ahead.accepted.append(partial(self._on_accepted, host))
        host.volume.delegations.on_loss.append(partial(self._on_loss, host))

    def has_committed(self, host: SimFilesMount, after: int, last: int) -> bool:
        """Returns whether all of the host's transactions at the positions `after` + 1 to `last` are
        committed.
        """
        return all(txn.is_committed for txn in self.answers[host][after:last])

    def _holder(self, inode: Record | None) -> int:
        """Returns the node that holds the inode with this row, according to the committed grants, or 0 if
        none does.
        """
        key = layout.grant_key(layout.delegation_id_of(inode.value) if inode else 0)
        return grants.unpack(key, self._rows[key]).holder if key in self._rows else 0

    def _on_accepted(self, host: SimFilesMount, events: Sequence[Event]) -> None:
        ahead = host.store.ahead
        self._cluster.trace(f"node {host.node} accepts {ahead.position}: inodes {_inodes(events)}")
        self.answers[host].append(AcceptedTxnRecord(ahead.lease, _of_inodes(events)))
        self._epochs[ahead.lease] = self.answers[host]
        is_revoked = writers.key_of(host.node) not in self._rows
        if is_revoked and not host.store.is_current(_inodes(events)):
            return  # without a lease, a revocation may overtake the barrier; `_take_next` keeps this work out
        for key, _, previous in events:
            if key.startswith(layout.INODE_PREFIX) and previous and self._holder(previous) != host.node:
                raise Violation(
                    "files-owner", f"node {host.node} accepts a change of {key!r} without a grant"
                )

    def _on_loss(self, host: SimFilesMount, loss: EpochEnd) -> None:
        self._cluster.trace(f"node {host.node} loses {loss.positions}: {loss.error}")
        for position in loss.positions:
            self.answers[host][position - 1].is_reported_lost = True

    def _on_applied(self, entry: Entry, events: Sequence[Event]) -> None:
        events = [event for event in events if event.key.startswith(b"f/")]
        if events and entry.kind == EntryKind.PROPOSAL:
            node = HEADER.unpack_from(entry.data)[0]
            command = commands.decode(entry.data[HEADER.size :])
            self._cluster.trace(f"entry {entry.index} of node {node} changes inodes {_inodes(events)}")
            if command.kind == commands.GROUP:
                self._check_effect(entry.index, self._take_next(*command.body[:4]), events)
            for ino in _inodes(events):
                if (holder := self._holder(self._rows.get(layout.inode_key(ino)))) not in (0, node):
                    raise Violation("files-owner", f"node {node} changes inode {ino}, held by node {holder}")
        for key, record, _ in events:
            if record is None:
                self._rows.pop(key, None)
            else:
                self._rows[key] = record

    def _take_next(self, node: int, epoch: int, after: int, last: int) -> list[AcceptedTxnRecord]:
        """Marks a batch as committed and returns it. It must be the oldest uncommitted work of the current
        writer epoch.
        """
        answers = self._epochs[epoch]
        writer = writers.find(self._rows, node)
        group = answers[after:last]
        skips = any(txn.epoch == epoch and not txn.is_committed for txn in answers[:after][-1:])
        repeats = any(txn.is_committed or txn.is_reported_lost for txn in group)
        if skips or repeats or writer is None or writer.lease != epoch:
            raise Violation("files-prefix", f"{after + 1} to {last} of node {node} take effect at {writer}")
        for txn in group:
            txn.is_committed = True
        return group

    def _check_effect(self, index: int, group: Sequence[AcceptedTxnRecord], events: Sequence[Event]) -> None:
        """Checks that a batch was applied to the rows that it was evaluated on, and left the rows that its
        host exposed.
        """
        answered = {key: _value(self._rows.get(key)) for key, _, _ in _of_inodes(events)}
        for txn in group:
            for key, record, previous in txn.events:
                if answered.get(key, _value(self._rows.get(key))) != _value(previous):
                    raise Violation("files-effect", f"entry {index} was evaluated on another {key!r}")
                answered[key] = _value(record)
        applied = {key: record for key, record, _ in events}
        for key, value in answered.items():
            if _value(applied.get(key, self._rows.get(key))) != value:
                raise Violation("files-effect", f"entry {index} leaves another {key!r} than was answered")

    def check_losses(self, host: SimFilesMount) -> None:
        """Checks that every transaction that left the host's queue was either committed or reported
        as lost.
        """
        for position, txn in enumerate(self.answers[host][: host.store.ahead.settled], 1):
            if not (txn.is_committed or txn.is_reported_lost):
                raise Violation("files-silence", f"node {host.node} has lost {position} without a report")


def _of_inodes(events: Iterable[Event]) -> list[Event]:
    return [event for event in events if event.key.startswith(_OF_AN_INODE)]


def _inodes(events: Iterable[Event]) -> list[int]:
    # Each of these keys has a prefix of three bytes, and then the inode's number.
    return sorted({int.from_bytes(event.key[3:11], "big") for event in _of_inodes(events)})


def _value(record: Record | None) -> bytes | None:
    return None if record is None else record.value
