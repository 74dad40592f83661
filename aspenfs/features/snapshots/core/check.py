"""Checks the rows of snapshots for `aspen check`. The check of files/ counts their chunks."""

from collections import Counter
from collections.abc import Iterator, Sequence

from aspenfs.features.check import Problem
from aspenfs.features.snapshots.core.catalog import unpack
from aspenfs.state_machine import snapshots
from aspenfs.state_machine.snapshots import DELETED, KEPT, KEPT_AT, NAMED, holders, split_kept_key
from aspenfs.state_machine.state import Scannable
from aspenfs.state_machine.types import Record, delete, prefix_end


def chunks_of(key: bytes, record: Record) -> Sequence[bytes]:
    """Returns the digests that a kept row names."""
    return snapshots.chunks_of(split_kept_key(key)[0], record)


def problems(state: Scannable) -> Iterator[Problem]:
    """Yields the snapshots that have lost rows, and the rows that no deletion will drop."""
    names = {row.create_revision: unpack(key, row).name for key, row in state.scan(NAMED, prefix_end(NAMED))}
    revisions = sorted(names)
    lost = Counter[int]()
    is_settled = next(state.scan(DELETED, prefix_end(DELETED)), None) is None  # no deletion is under way
    for key, row in state.scan(KEPT_AT, prefix_end(KEPT_AT)):
        death, entries = snapshots.unpack_list(key, row)
        needed = [entry for entry in entries if holders(revisions, entry.birth, death)]
        for entry in needed:
            if state.get(snapshots.kept_key(entry.key, death)) is None:
                lost.update(holders(revisions, entry.birth, death))
        if is_settled and not needed:
            yield Problem(f"revision {death}", "lists rows of no snapshot", [delete(key)])
    for revision, count in sorted(lost.items()):
        advice = "restore what you need from it, and delete it"
        yield Problem(f".snapshots/{names[revision]}", f"has lost {count} of its rows: {advice}", None)
    for key, row in state.scan(KEPT, prefix_end(KEPT)) if is_settled else ():
        _, death = split_kept_key(key)
        if not holders(revisions, row.mod_revision, death):
            yield Problem(f"revision {death}", "has kept a row for no snapshot", [delete(key)])
