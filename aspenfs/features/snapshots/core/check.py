"""Checks the rows of snapshots for `aspen check`. The check of files/ counts their chunks."""

from collections import Counter
from collections.abc import Iterator, Sequence

from aspenfs.features.snapshots.core.catalog import unpack
from aspenfs.state_machine.history import snapshots
from aspenfs.state_machine.history.snapshots import (
    DELETED,
    KEPT,
    KEPT_AT,
    MOMENTS,
    NAMED,
    holders,
    is_held,
    is_in_moments,
    split_kept_key,
)
from aspenfs.state_machine.state import Scannable
from aspenfs.state_machine.types import Record, delete, prefix_end
from aspenfs.stored.check import Problem


def chunks_of(key: bytes, record: Record) -> Sequence[bytes]:
    """Returns the digests that a kept row names."""
    return snapshots.chunks_of(split_kept_key(key)[0], record)


def problems(state: Scannable) -> Iterator[Problem]:
    """Yields the snapshots and moments that have lost rows, and the rows that no deletion will drop."""
    names = _names(state, NAMED)
    revisions = sorted(names)
    moment_names = _names(state, MOMENTS)
    moments = sorted(moment_names)

    def is_needed(key: bytes, birth: int, death: int) -> bool:
        return is_held(revisions, birth, death) or is_in_moments(key, moments, birth, death)

    lost = Counter[int]()  # by snapshot
    lost_in_history = 0
    last_damaged_moment = 0
    is_settled = next(state.scan(DELETED, prefix_end(DELETED)), None) is None  # no deletion is under way
    for key, row in state.scan(KEPT_AT, prefix_end(KEPT_AT)):
        death, entries = snapshots.unpack_list(key, row)
        needed = [entry for entry in entries if is_needed(entry.key, entry.birth, death)]
        for entry in needed:
            if state.get(snapshots.kept_key(entry.key, death)) is not None:
                continue
            lost.update(holders(revisions, entry.birth, death))
            if is_in_moments(entry.key, moments, entry.birth, death):
                lost_in_history += 1
                last_damaged_moment = holders(moments, entry.birth, death)[-1]
        if is_settled and not needed:
            yield Problem(f"revision {death}", "lists rows that belong to no snapshot", [delete(key)])
    for revision, count in sorted(lost.items()):
        advice = "restore what you need from it, and delete it"
        yield Problem(f".snapshots/{names[revision]}", f"has lost {count} of its rows: {advice}", None)
    if lost_in_history:
        advice = "this ends when they expire, or with `aspen files keep off`"
        cause = f"and earlier states in the history of files have lost {lost_in_history} rows: {advice}"
        yield Problem(f".snapshots/{moment_names[last_damaged_moment]}", cause, None)
    for stored, row in state.scan(KEPT, prefix_end(KEPT)) if is_settled else ():
        key, death = split_kept_key(stored)
        if not is_needed(key, row.mod_revision, death):
            yield Problem(f"revision {death}", "has kept a row that no snapshot needs", [delete(stored)])


def _names(state: Scannable, prefix: bytes) -> dict[int, str]:
    """Returns the names of the snapshots or moments, by their revisions."""
    return {row.create_revision: unpack(key, row).name for key, row in state.scan(prefix, prefix_end(prefix))}
