"""Converts a state into the first state of a new cluster with one member.

Both a restore (`restore.py`) and a recovery from quorum loss (`quorum_recovery.py`) use it. It removes the
old members and what is valid only among them, and keeps everything else. The changes are ordinary entries,
applied offline after those that produced the state:

- Revisions and the tokens of topics jump past any that the old cluster may have issued since.
- The history and the journal record the jump, so an earlier watcher gets a gap.
- Every member's row is set to "removed". The node's own row is deleted, since a founder has none yet.
- Join tickets and CAs are deleted; the new cluster creates its own.
- The sessions of mounts end with their leases, and so do their holds on deleted files.
- Objects are no longer pinned for the old cluster's backups; the new cluster only reads them.
- Every other lease is renewed, as on a new leader in etcd, since its holder had no chance to renew it.

This module also writes the new node's log and identity file.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgpack
import trio

from aspenfs.chunks.bucket import settings
from aspenfs.cluster.consensus.driver import encode_configuration
from aspenfs.cluster.members import manager
from aspenfs.cluster.members.manager import Member
from aspenfs.cluster.peers import certificate_manager, tickets
from aspenfs.cluster.raft.types import Configuration, EntryKind
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.read_view import CONFIGURATION, TERM
from aspenfs.cluster.wal.log import Wal
from aspenfs.errors import AspenError, InvalidArgument
from aspenfs.features.events.core.journal_reader import leap_row
from aspenfs.features.files import api as files
from aspenfs.features.topics.api import raised_tokens
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.limits import MIB, TXN_OPS_MAX
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine import commands, journal
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.history import history
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.state import nothing_changed
from aspenfs.state_machine.types import Operation, delete, prefix_end, put

PROPOSAL_HEADER_BYTES: Final = 16  # node id and number, before the command
_FLUSH_BYTES: Final = 16 * MIB  # in the overlay
_NO_VOTE: Final = bytes(8)
_NS_PER_REVISION: Final = 1_000  # no cluster makes revisions faster; they stay below 2**53 until 2255
_BLIND_LEAP: Final = 1 << 40  # without a usable clock, between this and twice as many revisions are left out


class OfflineApplier:
    """Applies entries directly to a state database that no daemon has open. `close` writes the remaining
    changes.
    """

    def __init__(self, state: StateDb, clock: Clock, entropy: Entropy) -> None:
        self._state = state
        self._clock = clock
        self._entropy = entropy
        self.engine = Engine(state, clock, entropy, trio.Event, index=state.applied_index)

    def replay(self, kind: int, payload: bytes) -> None:
        """Applies the next entry of a log, as a running node does (`cluster/consensus/driver.py`)."""
        engine = self.engine
        index = self.engine.revision + 1
        data = payload[PROPOSAL_HEADER_BYTES:] if kind == EntryKind.PROPOSAL else payload
        if kind == EntryKind.CONFIGURATION or not data:
            engine.accept(index, nothing_changed(None))
        else:
            try:
                engine.submit(commands.decode(data))
            except InvalidArgument as error:
                engine.accept(index, nothing_changed(error))
        self._flush(_FLUSH_BYTES)

    def leap(self) -> int:
        """Jumps to a revision that no cluster from this state or an earlier one has reached, and returns it.

        The revision is the wall clock in microseconds. No fixed distance would do: two clusters restored from
        one backup are unaware of each other, and only the time shows which is the later one.
        """
        self._flush(0)
        last = self.engine.revision
        revision = self._clock.time_ns() // _NS_PER_REVISION
        # The clock is usable if it is far ahead of the state, or ahead of a state that has leapt before.
        # Otherwise it is or was wrong, and the leap is random.
        if revision < last + _BLIND_LEAP and not _BLIND_LEAP < last < revision:
            revision = last + _BLIND_LEAP + int.from_bytes(self._entropy.random_bytes(8)) % _BLIND_LEAP
        self._state.apply([history.leapt(self._state, last + 1, revision)], revision)
        self._state.refresh()
        self.engine.rebase(revision)
        return revision

    def run(self, command: Command) -> object:
        """Applies a command as a new entry. Returns its result, or raises its error."""
        _, outcome = self.engine.submit(command)
        if isinstance(outcome.result, AspenError):
            raise outcome.result
        self._flush(_FLUSH_BYTES)
        return outcome.result

    def change(self, operations: Sequence[Operation]) -> None:
        """Applies the operations, split into as many transactions as they need."""
        for at in range(0, len(operations), TXN_OPS_MAX):
            command, _ = self.engine.txn_command([], operations[at : at + TXN_OPS_MAX])
            self.run(command)

    def close(self, term: int, configuration: Configuration) -> int:
        """Writes all changes, with `term` and `configuration` as those of the last entry. Returns that
        entry's index.
        """
        index = self.engine.revision
        self._flush(0)
        self._state.apply(
            [], index, {TERM: term.to_bytes(8, "big"), CONFIGURATION: encode_configuration(configuration)}
        )
        self._state.refresh()
        return index

    def _flush(self, most: int) -> None:
        """Writes the pending changes to the database if they take more than `most` bytes."""
        engine = self.engine
        if engine.overlay.bytes > most:
            index = engine.revision
            engine.committed_to(index)
            self._state.apply(engine.overlay.pending(index), index)
            self._state.refresh()
            engine.overlay.evict(index)


def convert_to_new_cluster(entries: OfflineApplier, node: int) -> None:
    """Applies the entries that turn the state into that of a new cluster of `node`, as the module docstring
    lists.
    """
    engine = entries.engine
    _leave_out_revisions(entries)
    gone = [
        certificate_manager.ROW_KEY,
        manager.key_of(node),
        *(key for key, _ in engine.range(tickets.PREFIX, tickets.PREFIX_END)),
    ]
    entries.change([delete(key) for key in gone if engine.get(key) is not None])
    entries.change(list(_removals(engine)))
    if (chunks := settings.read(engine)).keep_until_ns:
        entries.change(settings.saving(replace(chunks, keep_until_ns=0)))
    sessions = _sessions(engine)
    for lease, _, _ in engine.leases():
        if lease in sessions:
            entries.run(engine.revoke_command(lease))
        else:
            entries.run(engine.keepalive_command(lease))
    entries.change([delete(key) for key, _ in _of_mounts(engine)])


def _leave_out_revisions(entries: OfflineApplier) -> None:
    """Makes the revision leap, records the gap in the journal, and raises the topics' tokens."""
    engine = entries.engine
    first = entries.engine.revision + 1
    last = entries.leap()
    if engine.get(journal.HEAD) is not None:
        entries.change([leap_row(first, last)])
    for operation in raised_tokens(engine, last):  # one by one: a group may be as large as a transaction
        entries.change([operation])


def _removals(engine: Engine) -> Iterator[Operation]:
    for key, record in engine.range(manager.PREFIX, manager.END):
        try:
            member: Member = manager.unpack(record.value)
        except ValueError, TypeError, KeyError, msgpack.UnpackException:
            yield delete(key)  # a row that cannot be decoded is no valid member
            continue
        if member.state != "removed":
            yield put(key, manager.pack(member._replace(state="removed", promote=False)))


def _of_mounts(engine: Engine) -> list[tuple[bytes, int]]:
    """Returns the key and lease of each row that belongs to a mount: sessions, holds, locks and writer
    epochs.
    """
    prefixes = *files.ROWS_OF_MOUNTS, writers.PREFIX
    return [
        (key, record.lease) for prefix in prefixes for key, record in engine.scan(prefix, prefix_end(prefix))
    ]


def _sessions(engine: Engine) -> set[int]:
    return {lease for _, lease in _of_mounts(engine) if lease}


# --- the other files of the node, under names that end in .new ---


def write_identity(directory: Path, node: NodeIdentity) -> None:
    """Writes the node's identity durably to `cluster.json.new`."""
    # It is written where no other file of that name is, and moved: only the swap may touch the real one.
    aside = directory / ("state" + state_swap.NEW)
    identity.write(aside, node)
    disk = RealDisk(directory)
    disk.rename(f"{aside.name}/{identity.FILE_NAME}", identity.FILE_NAME + state_swap.NEW)
    disk.sync_directory(aside.name)
    disk.sync_directory("")


def write_log(directory: Path, cluster_id: bytes, term: int, index: int, segment_bytes: int) -> None:
    """Creates an empty, durable log `wal.new`, with no vote in `term` and `index` + 1 as its next entry."""
    wal = Wal.open(
        RealDisk(directory), "wal" + state_swap.NEW, cluster_id, segment_bytes=segment_bytes, background=False
    )
    try:
        wal.save_hard_state(term, _NO_VOTE)
        wal.reset(index)
        wal.sync()
    finally:
        wal.close()
