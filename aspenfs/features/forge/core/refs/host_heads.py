"""Compatibility with release 0.6.0, in which each host keeps the detached HEADs of its users in files.

Such a file has a commit and a number, and holds until a counter of the repository exceeds that number. The
counter is odd while a file may hold. From the level OWN_CHECKOUTS, no such file is written any more.
"""

from typing import Final

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.types import Operation, max_, merge

_SLOT: Final = 2  # of the row CHANGES


def commit_in(repository: Repository, file: bytes) -> bytes:
    """Returns the commit of a host's file, or nothing if the default branch has been set since."""
    commit, _, number = file.partition(b" ")
    holds = number.isdigit() and int(number) >= _counter(repository)
    return commit if holds else b""


async def begin(repository: Repository, commit: bytes) -> bytes:
    """Records that a file may hold, and returns the content of one for this commit."""
    number = _counter(repository) | 1
    await repository.store.txn([repository.still_exists()], [_raise_counter(repository, number)])
    return b"%b %d" % (commit, number)


def end_all(repository: Repository) -> list[Operation]:
    """Returns the operations after which no host's file holds."""
    counter = _counter(repository)
    return [_raise_counter(repository, counter + 1)] if counter % 2 else []


def _counter(repository: Repository) -> int:
    return rows.counter(repository.store.get(rows.CHANGES + repository.id), _SLOT)


def _raise_counter(repository: Repository, value: int) -> Operation:
    return merge(rows.CHANGES + repository.id, max_(8 * _SLOT, value))
