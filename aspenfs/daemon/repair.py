"""The first step of `aspen check --offline --repair`: a damaged log or state database gives way to a new one.

A node alone always gets a state that opens. Where whole pages are lost, the log may make up for all of them:
from the transaction before the last one, or from its first entry. Otherwise the new state has the rows that
verify. A damaged log is replaced by the entries that still continue the state, and kept as `wal.damaged.N`.
A member of a cluster gives nothing up, because the other members have it.

Belongs here: choosing among these, and the words for what was left behind. Not here: finding rows
(`runtime/state/remains.py`), putting the state in place (`runtime/store/salvage.py`), mending counts and
names afterwards (`checking.py`). Blocks; the caller holds the lock on the state directory.
"""

import math
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Final

from aspenfs.cluster.types import Configuration, EntryKind
from aspenfs.errors import Corrupt
from aspenfs.filesystem.damaged import Place, key_range, places, replacements
from aspenfs.kv import records
from aspenfs.limits import WAL_SEGMENT_BYTES
from aspenfs.runtime.backup.refounding import Entries, write_log
from aspenfs.runtime.consensus.driver import decode_configuration
from aspenfs.runtime.log.format import ADVICE as LOG_ADVICE
from aspenfs.runtime.log.opening import open_directory
from aspenfs.runtime.log.remains import LogRemains, collect_entries
from aspenfs.runtime.log.segments import storage_error
from aspenfs.runtime.log.wal import Wal
from aspenfs.runtime.machine import identity, swap
from aspenfs.runtime.machine.disk import RealDisk
from aspenfs.runtime.machine.identity import Identity
from aspenfs.runtime.machine.system import SystemClock, SystemEntropy
from aspenfs.runtime.membership import members
from aspenfs.runtime.objects.salvaging import rebuilt_rows
from aspenfs.runtime.state import quarantine, scrubbing
from aspenfs.runtime.state.check import ADVICE
from aspenfs.runtime.state.database import StateDb
from aspenfs.runtime.state.readers import CONFIGURATION, TERM
from aspenfs.runtime.state.remains import Remains, collect
from aspenfs.runtime.store import salvage
from aspenfs.runtime.store.node_store import NodeStore

_NAMED_MAX: Final = 20  # doubtful rows that are named one by one
_ELSEWHERE: Final = "other nodes have what is damaged here"

Change = tuple[str, str]  # where, and what was done or given up


def repair_state(directory: Path, open_store: Callable[[], NodeStore]) -> Iterator[Change]:
    """Replaces the log and the state database if they are damaged. Corrupt: they do not belong together, or
    the node is a member of a cluster; the error names the next step. NoSpace gives nothing up."""
    file, node = salvage.file_of(directory), identity.read(directory)
    if node is None or not file.exists():
        return
    if (broken := _damage_of_log(directory, node)) is not None:
        yield from _replace_log(directory, node, broken)
    damage: Corrupt | None = None
    try:
        seen = scrubbing.before_start(file.parent, math.inf)
    except Corrupt as error:
        damage, seen = error, None
    else:
        try:
            open_store().close()  # what the log has goes into the state as long as it can
            if seen is None or not seen.damaged:
                return
        except Corrupt as error:
            damage = error
    found = collect(file)
    with closing(_open_log(directory, node)) as wal:
        last = wal.last_index
    if 0 < last < found.index:  # damage of the last frames looks like a torn end
        cause = f"it ends with entry {last}, the state has entry {found.index}"
        yield from _replace_log(directory, node, Corrupt(swap.WAL_DIRECTORY, 0, cause, LOG_ADVICE))
        yield from repair_state(directory, open_store)
        return
    with closing(_open_log(directory, node)) as wal:
        if damage is not None and seen is not None and not _continues(wal, found):
            raise damage  # both are sound, but they do not belong together
        if not _is_alone(directory, node.node_id, found, wal):
            raise _left_to_the_cluster(directory, node.node_id, found, None if seen else damage)
        changes = list(_replace(directory, node.node_id, _best(file, found, wal), wal, damage))
    yield from changes


def _open_log(directory: Path, node: Identity) -> Wal:
    return Wal.open(RealDisk(directory), swap.WAL_DIRECTORY, node.cluster_id, background=False)


def _damage_of_log(directory: Path, node: Identity) -> Corrupt | None:
    try:
        open_directory(RealDisk(directory), swap.WAL_DIRECTORY, node.cluster_id).close()
    except Corrupt as error:
        if not str(error).endswith(LOG_ADVICE):  # another release wrote it
            raise
        return error
    return None


def _replace_log(directory: Path, node: Identity, damage: Corrupt) -> Iterator[Change]:
    disk, found = RealDisk(directory), collect(salvage.file_of(directory))
    left = collect_entries(disk, swap.WAL_DIRECTORY, node.cluster_id, found.index)
    if found.is_whole and left.base > found.index:
        raise damage  # a sound state that does not belong to this log
    if (directory / identity.NODE_CERTIFICATE_FILE).exists() and (
        not found.has_meta
        or decode_configuration(found.meta[CONFIGURATION]) != Configuration((node.node_id,))
        or any(frame.kind == EntryKind.CONFIGURATION for frame in left.entries)
    ):  # a member that has forgotten entries or votes must not come back
        raise Corrupt(damage.file, damage.offset, "the log of a member is damaged", _rejoin(directory))
    try:
        _write_log(directory, node, found, left)
        kept = _keep_log(directory)
    except OSError as error:
        raise storage_error(error, f"making a new log in {directory}") from error
    swap.commit(disk, swap.Swap((swap.WAL_DIRECTORY,)))
    swap.carry_out(disk)
    swap.finish(disk)
    last = left.base + len(left.entries)
    lost = f"entries {last + 1} to {left.last_index}" if left.last_index > last else "any later ones"
    yield swap.WAL_DIRECTORY, str(damage).removesuffix(f"; {LOG_ADVICE}")
    yield swap.WAL_DIRECTORY, (f"a new log was made. All entries up to {last} are kept, {lost} are given up. "
                               f"The old log is kept as {kept}: delete it when you no longer need "
                               "it")  # fmt: skip


def _write_log(directory: Path, node: Identity, found: Remains, left: LogRemains) -> None:
    """`wal.new`, durable. Empty entries stand for the lost ones, so that their revisions are not reused."""
    disk, new = RealDisk(directory), swap.WAL_DIRECTORY + swap.NEW
    term = max(left.last_term, int.from_bytes(found.meta.get(TERM, b""), "big"), 1)
    write_log(directory, node.cluster_id, term, left.base, WAL_SEGMENT_BYTES)
    with closing(Wal.open(disk, new, node.cluster_id, background=False)) as wal:
        for frame in left.entries:
            wal.append(frame.kind, frame.term, frame.index, bytes(frame.payload))
        for index in range(wal.last_index + 1, left.last_index + 1):
            wal.append(EntryKind.NORMAL, term, index, b"")
    if (log_id := directory / identity.LOG_ID_FILE).exists():
        identity.write_file(directory / new / log_id.name, log_id.read_bytes())
    swap.sync_tree(disk, new)


def _keep_log(directory: Path) -> Path:
    """Gives the files of the log second names, which take no room."""
    names = (directory / f"{swap.WAL_DIRECTORY}.damaged.{number}" for number in count(1))
    kept = next(name for name in names if not name.exists())
    shutil.copytree(directory / swap.WAL_DIRECTORY, kept, copy_function=os.link)
    RealDisk(directory).sync_directory(kept.name)
    return kept


def _rejoin(directory: Path) -> str:
    return ("remove this node on another one and join again. If there is no other member, remove "
            f"{directory / identity.NODE_CERTIFICATE_FILE}, repeat this command, and run aspen "
            "recover --force-new-cluster")  # fmt: skip


def _continues(wal: Wal, found: Remains) -> bool:
    return wal.first_index - 1 <= found.index <= wal.last_index


def _is_alone(directory: Path, node: int, found: Remains, wal: Wal) -> bool:
    """False in case of doubt: a member that went on alone would split its cluster."""
    if not (directory / identity.NODE_CERTIFICATE_FILE).exists():
        return True
    stored = found.meta.get(CONFIGURATION)
    if stored is not None and decode_configuration(stored) != Configuration((node,)):
        return False
    since = found.index + 1 if found.has_meta and _continues(wal, found) else wal.first_index
    if any(frame.kind == EntryKind.CONFIGURATION for frame in wal.replay(since)):
        return False
    if found.has_meta or wal.first_index == 1:
        return stored is not None or node == 1  # only the founder begins without a configuration
    table = [members.unpack(records.unpack(row).value) for key, row in found.rows.items()
             if key.startswith(members.PREFIX)]  # fmt: skip
    present = {member.node for member in table if member.state != "removed"}
    return present == {node} or (not present and stored is not None)


def _left_to_the_cluster(directory: Path, node: int, found: Remains, damage: Corrupt | None) -> Corrupt:
    """Salvages the state of a member that `damage` keeps from opening; the error that says how to go on."""
    file = salvage.file_of(directory)
    advice = "mount it: the state is fetched from another node; or remove this node and join again"
    if damage is None:
        return Corrupt(str(file), 0, _ELSEWHERE, advice)
    try:
        salvage.quarantined(directory, node, damage)
    except Corrupt:
        cause = "too little is left to tell whether other nodes are members and have what is damaged here"
        return Corrupt(str(file), 0, cause, _rejoin(directory))
    cause = (f"{_ELSEWHERE}; {len(found.rows)} rows were copied into a new state, and the old file is kept "
             f"in {directory}")  # fmt: skip
    return Corrupt(str(file), 0, cause, f"{advice}. If no other member is left, remove "
                   f"{directory / quarantine.FILE_NAME}, run aspen recover --force-new-cluster, and "
                   "repeat this command")  # fmt: skip


def _best(file: Path, found: Remains, wal: Wal) -> Remains:
    """An earlier state that the log brings up to date without loss, if pages are lost and there is one."""
    if found.has_meta and not found.gaps and _continues(wal, found):
        return found
    if found.has_meta and found.index < wal.first_index - 1:
        return collect(file, uses_heads=False)  # the newer head is lost
    previous = collect(file, previous=True)
    if previous.is_whole and _continues(wal, previous):
        return previous
    return Remains({}, has_meta=True) if wal.first_index == 1 and _continues(wal, found) else found


def _replace(directory: Path, node: int, found: Remains, wal: Wal,
             damage: Corrupt | None) -> Iterator[Change]:  # fmt: skip
    file = str(salvage.file_of(directory))
    index = max(found.index, wal.first_index - 1)
    if index > wal.last_index:
        cause = f"it ends with entry {wal.last_index}, the state has entry {index}"
        raise Corrupt(swap.WAL_DIRECTORY, 0, cause, "put the log of this state back, or restore a backup")
    named: dict[bytes, Place] = {}

    def complete(state: StateDb) -> None:
        with state.snapshot() as snapshot:
            named.update(places(snapshot, [*found.lost, *found.doubtful[:_NAMED_MAX]]))
            stand_ins = [*replacements(snapshot, found.lost, index), *rebuilt_rows(snapshot, index)]
        state.apply(stand_ins, index)
        state.refresh()
        # Not left to the next start: that refuses an entry whose chunks were collected long ago.
        entries = Entries(state, SystemClock(), SystemEntropy())
        term = int.from_bytes(found.meta.get(TERM, b""), "big") if found.has_meta else _last_term(wal)
        for frame in wal.replay(index + 1):
            entries.replay(frame.kind, frame.payload)
            term = frame.term
        entries.close(term, Configuration((node,)))

    kept = salvage.rebuild(directory, found, index, {}, complete)
    if damage is not None:
        yield file, str(damage).removeprefix(f"{file}: ").removesuffix(f"; {ADVICE}")
    is_whole = found.is_whole and index == found.index
    yield file, (f"a new state was made of {len(found.rows)} rows and {wal.last_index - index} entries of "
                 f"the log{', and nothing is lost' if is_whole else ''}. The old file is kept as {kept}: "
                 "delete it when you no longer need it")  # fmt: skip
    if index > found.index:
        yield file, f"changes of entries {found.index + 1} to {index} may be lost: the log no longer has them"
    yield from _left_behind(file, found, named)


def _last_term(wal: Wal) -> int:
    last = list(wal.replay(max(wal.first_index, wal.last_index)))
    return last[0].term if last else (wal.hard_state or (1, b""))[0]


def _left_behind(file: str, found: Remains, named: dict[bytes, Place]) -> Iterator[Change]:
    for key in found.lost:
        place = named[key]
        yield place.where or place.what, f"{place.what}: lost, and given up"
    if found.nameless:
        yield file, f"{found.nameless} rows whose keys are damaged: lost, and given up"
    for low, high in found.gaps:
        yield file, f"pages are lost, and rows may be missing: {key_range(low, high)}"
    if found.gaps:
        yield file, "what is missing can only come from a backup (aspen restore)"
    for key in found.doubtful[:_NAMED_MAX]:
        place = named[key]
        yield place.where or place.what, f"{place.what}: kept, but it may have been changed or deleted since"
    if len(found.doubtful) > _NAMED_MAX:
        yield file, (f"{len(found.doubtful) - _NAMED_MAX} more rows were kept that may have been changed or "
                     "deleted since: check files, keys and revoked credentials")  # fmt: skip
