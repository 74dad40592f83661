"""Replays the log at a node's start: the entries above the applied index are evaluated again.

Evaluation is deterministic, so they have the same effects as before. A cluster member cannot know which
entries are committed, so it passes them to its replica instead. This module also handles entries whose chunks
are not on this disk. Damage inside the log is handled by `cluster/wal/recovery.py`.
"""

from collections import deque
from collections.abc import Callable

from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.cluster.state.applier import Applier
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.wal.format import segment_name
from aspenfs.cluster.wal.log import ReplayedEntry, Wal
from aspenfs.cluster.wal.syncer import Syncer
from aspenfs.errors import Corrupt, InvalidArgument, NoSpace
from aspenfs.limits import OVERLAY_BYTES_MAX, RAFT_LOG_BYTES_MAX
from aspenfs.state_machine import commands
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.state import nothing_changed
from aspenfs.state_machine.types import Record

VerifyEntry = Callable[[Command, Callable[[bytes], Record | None]], bool]  # with the rows before the entry

_APPLY_AT_BYTES = OVERLAY_BYTES_MAX // 4
_HELD_BYTES_MAX = 4 * OVERLAY_BYTES_MAX  # the most that a replay keeps in memory while the disk is full
_RELOADED_ENTRIES_MAX = 8192  # bounds the time that `applied_entries` adds to a start
_ADVICE = "restore the state directory from another node or a backup; `aspen check` shows more"


def replay(
    wal: Wal,
    directory: str,
    state: StateDb,
    engine: Engine,
    applier: Applier,
    syncer: Syncer,
    verify: VerifyEntry | None,
    *,
    alone: bool,
    note_term: Callable[[int, int], object],
) -> list[Entry]:
    """Evaluates the log entries that `state` lacks, and returns those that are left for the replica.

    Entries are evaluated only if the node is `alone`, and only up to the first change of the configuration.
    `note_term` is called with the index and term of each entry.

    If `verify` is false for an entry, a power failure has lost its chunks, and the log is truncated before
    it. That is safe only beyond `wal.synced_at_open`. An earlier entry may have been acknowledged, so Corrupt
    is raised for it.

    The log must have been opened with mark_synced=False.
    """
    applied = state.applied_index
    if not wal.first_index - 1 <= applied <= wal.last_index:
        cause = (
            f"the log has entries {wal.first_index} to {wal.last_index}, "
            f"but the state ends with entry {applied}"
        )
        raise Corrupt(directory, 0, cause, _ADVICE)
    apply_at = _APPLY_AT_BYTES
    tail: list[Entry] = []
    for frame in wal.replay(applied + 1):
        note_term(frame.index, frame.term)
        if tail or not alone or frame.kind != EntryKind.NORMAL:
            tail.append(Entry(frame.term, frame.index, frame.kind, frame.payload))
            continue
        if not frame.payload:  # a leader's first entry
            engine.accept(frame.index, nothing_changed(None))
            applier.add(frame.index, ())
            continue
        command = _decoded(frame)
        if verify is not None and not verify(command, engine.get):
            if (frame.segment, frame.offset) < wal.synced_at_open:
                cause = f"entry {frame.index} refers to chunks that are missing on this node"
                raise Corrupt(segment_name(frame.segment), frame.offset, cause, _ADVICE)
            break
        index, outcome = engine.submit(command)
        assert index == frame.index
        applier.add(index, outcome.effects)
        if engine.overlay.bytes > apply_at:
            syncer.run_hooks()
            _apply(state, engine, applier, index)
            # On a full disk nothing was evicted, so do not retry after every entry.
            apply_at = engine.overlay.bytes + _APPLY_AT_BYTES
    if not tail and engine.revision < wal.last_index:
        wal.truncate_after(engine.revision)
    # After the death of a process, the entries' chunks may be in the page cache only.
    if engine.revision > applied:
        syncer.run_hooks()
    wal.sync()
    engine.committed_to(engine.revision)
    return tail


def applied_entries(wal: Wal, applied: int, term: int) -> tuple[int, int, list[Entry]]:
    """Reloads the last applied entries from the log. `term` is that of the entry `applied`.

    Returns the index and term of the entry before the first one, and the entries.
    Without these, a restarted node that leads would send its whole state to a follower that lacks one.
    """
    entries = deque[Entry]()
    size = 0
    for frame in wal.replay(max(wal.first_index, applied - _RELOADED_ENTRIES_MAX)):
        if frame.index > applied:
            break
        entries.append(Entry(frame.term, frame.index, frame.kind, frame.payload))
        size += len(frame.payload)
        while size > RAFT_LOG_BYTES_MAX // 4:
            size -= len(entries.popleft().data)
    if not entries or entries[-1].term != term:
        return applied, term, []
    base = entries.popleft()
    return base.index, base.term, list(entries)


def _apply(state: StateDb, engine: Engine, applier: Applier, index: int) -> None:
    """Writes the overlay up to `index` to the state. On a full disk, it stays in memory if it fits."""
    engine.committed_to(index)
    try:
        applier.apply_now(index)
    except NoSpace:
        if engine.overlay.bytes > _HELD_BYTES_MAX:
            raise
        return  # start anyway: only deletions can free space
    state.refresh()
    engine.overlay.evict(index)


def _decoded(frame: ReplayedEntry) -> Command:
    try:
        return commands.decode(frame.payload)
    except InvalidArgument as error:
        cause = f"entry {frame.index} is not a valid command ({error})"
        raise Corrupt(segment_name(frame.segment), frame.offset, cause, _ADVICE) from error
