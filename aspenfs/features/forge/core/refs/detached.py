"""Ends the detached HEADs of work trees, which each host keeps for its users, when HEAD is set to a branch.

Otherwise a rollback would outlast its reversal on another host. A detached HEAD belongs to an *epoch* of its
repository, and holds until that ends. The epoch is odd while there may be one, so most checkouts leave it.
"""

from typing import Final

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.types import Operation, max_, merge

_EPOCH_SLOT: Final = 2


def epoch(repository: Repository) -> int:
    return rows.counter(repository.store.get(rows.CHANGES + repository.id), _EPOCH_SLOT)


def may_exist(repository: Repository) -> bool:
    return epoch(repository) % 2 == 1


def begin(repository: Repository) -> tuple[int, Operation]:
    """Returns the epoch of a new detached HEAD, and the operation that records it."""
    odd = epoch(repository) | 1
    return odd, _raise_epoch(repository, odd)


def end_all(repository: Repository) -> list[Operation]:
    return [_raise_epoch(repository, epoch(repository) + 1)] if may_exist(repository) else []


def _raise_epoch(repository: Repository, value: int) -> Operation:
    return merge(rows.CHANGES + repository.id, max_(8 * _EPOCH_SLOT, value))
