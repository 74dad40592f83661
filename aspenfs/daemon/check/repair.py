"""Rebuilds a damaged log or state database: the first step of `aspen check --offline --repair`.

A single node always ends up with a state that opens. If whole pages are lost, replaying the log may restore
them all, starting from the database's previous transaction or from the log's first entry. Otherwise the new
state gets the rows whose checksums verify. A damaged log is replaced by the entries that still continue the
state, and kept as `wal.damaged.N`. A member of a larger cluster discards nothing, because the other members
have the data.

This module chooses the strategy and describes what was lost. `cluster/state/row_salvage.py` extracts the
rows, `cluster/store/salvage.py` installs the new state, and `node.py` then repairs counts and names. All
functions block, and the caller must hold the state directory's lock.

In files/, a lost inode is rebuilt from its name and its data, with owner root and mode 0600. Lost data
becomes a chunk that no node has, so it stays EIO; if a file has fewer bytes than its inode counts, all of its
holes are treated as lost data. Files without a name go to `lost+salvaged`.
"""

import math
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Final

from aspenfs.backup.new_cluster import OfflineApplier, write_log
from aspenfs.chunks.objects.row_repair import rebuilt_rows
from aspenfs.cluster.consensus.driver import decode_configuration
from aspenfs.cluster.members import manager
from aspenfs.cluster.raft.types import Configuration, EntryKind
from aspenfs.cluster.state import quarantine, scrubber
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.read_view import CONFIGURATION, TERM
from aspenfs.cluster.state.row_salvage import SalvagedRows, collect
from aspenfs.cluster.store import salvage
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.cluster.wal.format import ADVICE as LOG_ADVICE
from aspenfs.cluster.wal.log import Wal, open_directory
from aspenfs.cluster.wal.salvage import SalvagedLog, collect_entries
from aspenfs.cluster.wal.segments import storage_error
from aspenfs.errors import Corrupt
from aspenfs.features.files.core.damage import RowDescription, describe_rows, key_range, replacement_rows
from aspenfs.host import presence
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.limits import WAL_SEGMENT_BYTES
from aspenfs.state_machine import records

_NAMED_MAX: Final = 20  # doubtful rows that are named one by one
_ELSEWHERE: Final = "other nodes have intact copies of the damaged data"

RepairNote = tuple[str, str]  # where, and what was done or given up


def repair_state(directory: Path, open_store: Callable[[], NodeStore]) -> Iterator[RepairNote]:
    """Replaces the log and the state database if they are damaged, and yields a note for each step.

    Raises Corrupt, naming the next step, if log and state do not belong together or the node has other
    members. If NoSpace is raised, nothing has been discarded.
    """
    file = salvage.file_of(directory)
    node = identity.read(directory)
    if node is None or not presence.exists(file):
        return
    if (broken := _find_log_damage(directory, node)) is not None:
        yield from _replace_log(directory, node, broken)
    damage: Corrupt | None = None  # why the state does not open; None if only single rows are damaged
    try:
        scrubbed = scrubber.before_start(file.parent, math.inf)
    except Corrupt as error:
        damage = error
        scrubbed = None
    else:
        try:
            open_store().close()  # applies the log to the state while that is still possible
            if scrubbed is None or not scrubbed.damaged:
                return
        except Corrupt as error:
            damage = error
    salvaged = collect(file)
    with closing(_open_log(directory, node)) as wal:
        last = wal.last_index
    is_log_gone = not last and salvaged.index
    if is_log_gone and presence.exists(directory / identity.NODE_CERTIFICATE_FILE):
        advice = f"mount its disk if that is missing; otherwise {_rejoin_advice(directory)}"
        raise Corrupt(
            state_swap.WAL_DIRECTORY, 0, "the log that the node's certificate refers to is missing", advice
        )
    if last < salvaged.index:  # the log is missing, or damage of its last frames looks like a torn end
        cause = f"the log ends with entry {last}, but the state has entry {salvaged.index}"
        yield from _replace_log(directory, node, Corrupt(state_swap.WAL_DIRECTORY, 0, cause, LOG_ADVICE))
        yield from repair_state(directory, open_store)
        return
    with closing(_open_log(directory, node)) as wal:
        if damage is not None and scrubbed is not None and not _continues(wal, salvaged):
            raise damage  # both are sound, but they do not belong together
        if not _is_alone(directory, node.node_id, salvaged, wal):
            raise _member_error(directory, node.node_id, salvaged, None if scrubbed else damage)
        changes = list(_replace(directory, node.node_id, _best_base(file, salvaged, wal), wal, damage))
    yield from changes


def _open_log(directory: Path, node: NodeIdentity) -> Wal:
    return Wal.open(RealDisk(directory), state_swap.WAL_DIRECTORY, node.cluster_id, background=False)


def _find_log_damage(directory: Path, node: NodeIdentity) -> Corrupt | None:
    try:
        open_directory(RealDisk(directory), state_swap.WAL_DIRECTORY, node.cluster_id).close()
    except Corrupt as error:
        if error.advice != LOG_ADVICE:  # another release wrote it
            raise
        return error
    return None


def _replace_log(directory: Path, node: NodeIdentity, damage: Corrupt) -> Iterator[RepairNote]:
    disk = RealDisk(directory)
    salvaged = collect(salvage.file_of(directory))
    remains = collect_entries(disk, state_swap.WAL_DIRECTORY, node.cluster_id, salvaged.index)
    if salvaged.is_whole and remains.base > salvaged.index:
        raise damage  # a sound state that does not belong to this log
    has_certificate = presence.exists(directory / identity.NODE_CERTIFICATE_FILE)
    if has_certificate and not _was_surely_alone(node, salvaged, remains):
        # A member that has forgotten entries or votes must not come back.
        raise Corrupt(damage.file, damage.offset, "the log of a member is damaged", _rejoin_advice(directory))
    try:
        _write_log(directory, node, salvaged, remains)
        old_log = _keep_log(directory)
    except OSError as error:
        raise storage_error(error, f"creating a new log in {directory}") from error
    state_swap.commit(disk, state_swap.Swap((state_swap.WAL_DIRECTORY,)))
    state_swap.carry_out(disk)
    state_swap.finish(disk)
    last = remains.base + len(remains.entries)
    lost = f"entries {last + 1} to {remains.last_index}" if remains.last_index > last else "any later ones"
    yield state_swap.WAL_DIRECTORY, f"{damage.file}: {damage.finding}"
    outcome = f"a new log was created. All entries up to {last} are kept, and {lost} are discarded"
    advice = f"The old log is kept as {old_log}: delete it when you no longer need it"
    yield state_swap.WAL_DIRECTORY, f"{outcome}. {advice}"


def _write_log(directory: Path, node: NodeIdentity, salvaged: SalvagedRows, remains: SalvagedLog) -> None:
    """Writes `wal.new` durably. Empty entries replace the lost ones, so that no revision is reused."""
    disk = RealDisk(directory)
    new = state_swap.WAL_DIRECTORY + state_swap.NEW
    term = max(remains.last_term, int.from_bytes(salvaged.meta.get(TERM, b""), "big"), 1)
    write_log(directory, node.cluster_id, term, remains.base, WAL_SEGMENT_BYTES)
    with closing(Wal.open(disk, new, node.cluster_id, background=False)) as wal:
        for frame in remains.entries:
            wal.append(frame.kind, frame.term, frame.index, bytes(frame.payload))
        for index in range(wal.last_index + 1, remains.last_index + 1):
            wal.append(EntryKind.NORMAL, term, index, b"")
    if presence.exists(log_id := directory / identity.LOG_ID_FILE):
        identity.write_file(directory / new / log_id.name, log_id.read_bytes())
    state_swap.sync_tree(disk, new)


def _was_surely_alone(node: NodeIdentity, salvaged: SalvagedRows, remains: SalvagedLog) -> bool:
    """Whether the state has this node as the only member, and no entry of the log changes that."""
    if not salvaged.has_meta:
        return False
    if decode_configuration(salvaged.meta[CONFIGURATION]) != Configuration((node.node_id,)):
        return False
    return all(frame.kind != EntryKind.CONFIGURATION for frame in remains.entries)


def _keep_log(directory: Path) -> Path:
    """Keeps the old log as `wal.damaged.N`, using hard links that take no space, and returns that path."""
    names = (directory / f"{state_swap.WAL_DIRECTORY}.damaged.{number}" for number in count(1))
    old_log = next(name for name in names if not name.exists())
    shutil.copytree(directory / state_swap.WAL_DIRECTORY, old_log, copy_function=os.link)
    RealDisk(directory).sync_directory(old_log.name)
    return old_log


def _rejoin_advice(directory: Path) -> str:
    return (
        "remove this node on another one and join again. If there is no other member, remove "
        f"{directory / identity.NODE_CERTIFICATE_FILE}, repeat this command, and run aspen "
        "recover --force-new-cluster"
    )


def _continues(wal: Wal, salvaged: SalvagedRows) -> bool:
    """Whether the log goes on from the state's last entry without a gap."""
    return wal.first_index - 1 <= salvaged.index <= wal.last_index


def _is_alone(directory: Path, node: int, salvaged: SalvagedRows, wal: Wal) -> bool:
    """Whether the node is certainly the only member. A member that went on alone would split its cluster."""
    if not presence.exists(directory / identity.NODE_CERTIFICATE_FILE):
        return True
    stored = salvaged.meta.get(CONFIGURATION)
    if stored is not None and decode_configuration(stored) != Configuration((node,)):
        return False
    since = salvaged.index + 1 if salvaged.has_meta and _continues(wal, salvaged) else wal.first_index
    if any(frame.kind == EntryKind.CONFIGURATION for frame in wal.replay(since)):
        return False
    if salvaged.has_meta or wal.first_index == 1:
        return stored is not None or node == 1  # only the founder begins without a configuration
    # The state's metadata and the log's beginning are both lost, so the members' rows have to tell.
    table = [
        manager.unpack(records.unpack(row).value)
        for key, row in salvaged.rows.items()
        if key.startswith(manager.PREFIX)
    ]
    present = {member.node for member in table if member.state != "removed"}
    return present == {node} or (not present and stored is not None)


def _member_error(directory: Path, node: int, salvaged: SalvagedRows, damage: Corrupt | None) -> Corrupt:
    """Returns the error that explains how a cluster member recovers its state from the other members.

    If `damage` prevents the state from opening, its rows are first salvaged into a quarantined state.
    """
    file = salvage.file_of(directory)
    advice = "mount it: the state is fetched from another node; or remove this node and join again"
    if damage is None:
        return Corrupt(str(file), 0, _ELSEWHERE, advice)
    try:
        salvage.quarantined(directory, node, damage)
    except Corrupt:
        cause = (
            "too little is left to tell whether other nodes are members and have intact copies of the "
            "damaged data"
        )
        return Corrupt(str(file), 0, cause, _rejoin_advice(directory))
    cause = (
        f"{_ELSEWHERE}; {len(salvaged.rows)} rows were copied into a new state, and the old file is kept "
        f"in {directory}"
    )
    return Corrupt(
        str(file),
        0,
        cause,
        f"{advice}. If no other member is left, remove "
        f"{directory / quarantine.FILE_NAME}, run aspen recover --force-new-cluster, and "
        "repeat this command",
    )


def _best_base(file: Path, salvaged: SalvagedRows, wal: Wal) -> SalvagedRows:
    """Returns the rows to rebuild from.

    These are `salvaged`, unless pages are lost and the log can update an earlier state without loss.
    """
    if salvaged.has_meta and not salvaged.gaps and _continues(wal, salvaged):
        return salvaged
    if salvaged.has_meta and salvaged.index < wal.first_index - 1:
        return collect(file, uses_heads=False)  # the newer head is lost
    previous = collect(file, previous=True)
    if previous.is_whole and _continues(wal, previous):
        return previous
    if wal.first_index == 1 and _continues(wal, salvaged):
        return SalvagedRows({}, has_meta=True)  # the log has every entry, so it can start from nothing
    return salvaged


def _replace(
    directory: Path, node: int, salvaged: SalvagedRows, wal: Wal, damage: Corrupt | None
) -> Iterator[RepairNote]:
    """Installs a new state, made of the salvaged rows and the rest of the log."""
    file = str(salvage.file_of(directory))
    index = max(salvaged.index, wal.first_index - 1)
    if index > wal.last_index:
        cause = f"the log ends with entry {wal.last_index}, but the state has entry {index}"
        raise Corrupt(
            state_swap.WAL_DIRECTORY, 0, cause, "put the log of this state back, or restore a backup"
        )
    descriptions: dict[bytes, RowDescription] = {}

    def complete(state: StateDb) -> None:
        with state.read_view() as read_view:
            descriptions.update(describe_rows(read_view, [*salvaged.lost, *salvaged.doubtful[:_NAMED_MAX]]))
            stand_ins = [*replacement_rows(read_view, salvaged.lost, index), *rebuilt_rows(read_view, index)]
        state.apply(stand_ins, index)
        state.refresh()
        # Replayed now, because a normal start rejects an entry whose chunks were collected long ago.
        entries = OfflineApplier(state, SystemClock(), SystemEntropy())
        term = int.from_bytes(salvaged.meta.get(TERM, b""), "big") if salvaged.has_meta else _last_term(wal)
        for frame in wal.replay(index + 1):
            entries.replay(frame.kind, frame.payload)
            term = frame.term
        entries.close(term, Configuration((node,)))

    old_file = salvage.rebuild(directory, salvaged, index, {}, complete)
    if damage is not None:
        yield file, damage.finding
    is_whole = salvaged.is_whole and index == salvaged.index
    outcome = (
        f"a new state was built from {len(salvaged.rows)} rows and {wal.last_index - index} entries of the "
        "log"
    )
    if is_whole:
        outcome += ", and nothing is lost"
    yield file, f"{outcome}. The old file is kept as {old_file}: delete it when you no longer need it"
    if index > salvaged.index:
        yield (
            file,
            f"changes of entries {salvaged.index + 1} to {index} may be lost: the log no longer has them",
        )
    yield from _loss_notes(file, salvaged, descriptions)


def _last_term(wal: Wal) -> int:
    last = list(wal.replay(max(wal.first_index, wal.last_index)))
    if last:
        return last[0].term
    term, _vote = wal.hard_state or (1, b"")
    return term


def _loss_notes(
    file: str, salvaged: SalvagedRows, descriptions: dict[bytes, RowDescription]
) -> Iterator[RepairNote]:
    for key in salvaged.lost:
        place = descriptions[key]
        yield place.where or place.what, f"{place.what}: lost, and given up"
    if salvaged.nameless:
        yield file, f"{salvaged.nameless} rows whose keys are damaged: lost, and given up"
    for low, high in salvaged.gaps:
        yield file, f"pages are lost, and rows may be missing: {key_range(low, high)}"
    if salvaged.gaps:
        yield file, "the missing data can only be restored from a backup (aspen restore)"
    for key in salvaged.doubtful[:_NAMED_MAX]:
        place = descriptions[key]
        yield place.where or place.what, f"{place.what}: kept, but it may have been changed or deleted since"
    if len(salvaged.doubtful) > _NAMED_MAX:
        yield (
            file,
            (
                f"{len(salvaged.doubtful) - _NAMED_MAX} more rows were kept that may have been changed or "
                "deleted since: check files, keys and revoked credentials"
            ),
        )
