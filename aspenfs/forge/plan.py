"""A transaction that is being put together, and how often one is tried."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, Operation, compare_mod_revision

# An attempt fails only because another transaction succeeded, so this many must overtake one caller.
ATTEMPTS_MAX: Final = 500


@dataclass(slots=True)
class Plan:
    compares: list[Compare] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)


def attempts(subject: str) -> Iterator[int]:
    """For a loop that returns when its transaction succeeds. Conflict if it never does."""
    yield from range(ATTEMPTS_MAX)
    raise errors.Conflict(f"{subject} was changed by others {ATTEMPTS_MAX} times in a row: try again")


def unchanged(store: Store, key: bytes) -> Compare:
    """That a row, or its absence, is still as it is now. No await may lie between this and reading it."""
    record = store.get(key)
    return compare_mod_revision(key, EQUAL, record.mod_revision if record else 0)
