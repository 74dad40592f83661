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
from aspenfs.state_machine import levels
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Attributes, Edit, max_

_MOVED: Final = "moved"
_DELETED_SLOT: Final = 1


def moved_s(repository: Repository, name: bytes) -> int:
    """Returns the date of a branch's last move, or 0 if none is recorded."""
    found = 0
    for one in symbolic_ref_chain(repository, name):
        row = repository.store.get(rows.REF + repository.id + one)
        if row and isinstance(start_s := row.attributes.get(_MOVED), int):
            found = max(found, start_s + row.version)
    return found


def of_move(repository: Repository, name: bytes, now_ns: int) -> Attributes | None:
    """Returns the attributes for the next write of a ref's row."""
    store = repository.store
    if row := store.get(rows.REF + repository.id + name):
        return attributes(store, name, now_ns, moved_s(repository, name), row.version)
    deleted_s = rows.counter(store.get(rows.CHANGES + repository.id), _DELETED_SLOT)
    return attributes(store, name, now_ns, deleted_s)


def attributes(
    store: Store, name: bytes, now_ns: int, after_s: int = 0, version: int = 0
) -> Attributes | None:
    """Is `of_move` for a row that has `version` now; by default for one of a new repository."""
    if not name.startswith(HEADS) or not (store.alone or store.level >= levels.BRANCH_DATES):
        return None
    return {_MOVED: max(now_ns // 1_000_000_000, after_s) - version}


def of_deletions(repository: Repository, changes: Sequence[RefChange]) -> list[Edit]:
    """Returns the edits of the count of changes that keep the dates of the deleted branches."""
    latest_s = max((moved_s(repository, one.name) for one in changes if one.new is None), default=0)
    return [max_(8 * _DELETED_SLOT, latest_s)] if latest_s else []
