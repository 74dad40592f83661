"""Dates the moves of branches, for programs that compare the times of files below branches/.

Each move gets a later whole second than the one before, since rsync ignores fractions. It is rounded up,
since make must find it later than a build in the same second.

The date is an attribute of the ref's row plus the row's version. So it takes no operation of its own, and
rises with every write. The count of changes keeps the latest date of a deleted branch, for its successors.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.names import HEADS
from aspenfs.features.forge.core.ports import RefChange
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.types import Attributes, Edit, Record, max_

_MOVED: Final = "moved"
_DELETED_SLOT: Final = 1


def moved_s(repository: Repository, name: bytes) -> int:
    """Returns the date of a branch's last move, or 0 if none is recorded."""
    latest_s = 0
    for ref in symbolic_ref_chain(repository, name):
        row = repository.store.get(rows.REF + repository.id + ref)
        if row and isinstance(start_s := row.attributes.get(_MOVED), int):
            latest_s = max(latest_s, start_s + row.version)
    return latest_s


def of_move(repository: Repository, name: bytes, now_ns: int) -> Attributes | None:
    """Returns the attributes for the next write of a ref's row."""
    store = repository.store
    if not name.startswith(HEADS):
        return None
    row = store.get(rows.REF + repository.id + name)
    changes = store.get(rows.CHANGES + repository.id)
    former_s = moved_s(repository, name) if row else rows.counter(changes, _DELETED_SLOT)
    # The write raises the version by 1, so the date becomes a second later than this maximum.
    return {_MOVED: max(now_ns // 1_000_000_000, former_s) - (row.version if row else 0)}


def of_copy(row: Record) -> Attributes | None:
    """Returns the attributes with which a new row has the date of `row`, if that has one."""
    start_s = row.attributes.get(_MOVED)
    # The new row has the version 1.
    return {_MOVED: start_s + row.version - 1} if isinstance(start_s, int) else None


def of_deletions(repository: Repository, changes: Sequence[RefChange]) -> list[Edit]:
    """Returns the edits of the count of changes that keep the dates of the deleted branches."""
    latest_s = max((moved_s(repository, change.name) for change in changes if change.new is None), default=0)
    return [max_(8 * _DELETED_SLOT, latest_s)] if latest_s else []
