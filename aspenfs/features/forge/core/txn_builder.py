"""Helpers for optimistic transactions: a builder for compares and operations, and a bounded retry loop."""

from dataclasses import dataclass, field
from typing import Final

from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Compare, Operation, compare_mod_revision

# An attempt fails only because another transaction succeeded, so this many must overtake one caller.
ATTEMPTS_MAX: Final = 500


@dataclass(slots=True)
class TxnBuilder:
    compares: list[Compare] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)


def retry_of(subject: str) -> Retry:
    """Returns the retry loop for a change of `subject`, which many pushes may contend for."""
    return Retry(f"{subject} was changed concurrently {ATTEMPTS_MAX} times in a row: try again", ATTEMPTS_MAX)


def unchanged(store: Store, key: bytes) -> Compare:
    """Returns a compare that a row keeps its current revision, or stays absent.

    The caller must not await between reading the row and this call.
    """
    record = store.get(key)
    return compare_mod_revision(key, EQUAL, record.mod_revision if record else 0)
