"""The two rows of a user's checkouts with `git --work-tree`: their own HEAD, and what they last checked out
into the mount. `tree/bare/own_head.py` and `tree/bare/replicated_index.py` show them to git.
"""

from contextlib import suppress
from typing import NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.refs import host_heads
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.txn_builder import retry_of
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import Operation, delete, delete_range, prefix_end, put


class CheckedOut(NamedTuple):
    """The content of a git index: the id of a `tree` in hex, or else the whole `index_file`. The other one
    is empty. `time_ns` is when git wrote the index.
    """

    tree: bytes
    index_file: bytes
    time_ns: int

    def has_same_files(self, other: "CheckedOut") -> bool:
        return self.tree == other.tree and self.index_file == other.index_file


def are_replicated(repository: Repository) -> bool:
    """Whether the cluster's feature level allows these rows."""
    return repository.store.level >= levels.OWN_CHECKOUTS


async def try_to_replicate(repository: Repository) -> bool:
    """Raises the feature level for these rows, which a node alone does only on demand. Returns False while
    a member is too old.
    """
    with suppress(errors.UpgradeNeeded):
        await repository.store.require_level(levels.OWN_CHECKOUTS)
    return are_replicated(repository)


def head(repository: Repository, uid: int) -> bytes:
    """Returns a user's own HEAD as the value of a ref, or nothing if they have none."""
    row = repository.store.get(_key(rows.OWN_HEAD, repository, uid))
    return row.value if row else b""


async def set_head(repository: Repository, uid: int, value: bytes) -> None:
    if value != head(repository, uid):
        await _store(repository, put(_key(rows.OWN_HEAD, repository, uid), value))


def clear_heads(repository: Repository) -> list[Operation]:
    """Returns the operations after which all users see the default branch in HEAD again."""
    operations = host_heads.end_all(repository)
    if are_replicated(repository):
        start = rows.OWN_HEAD + repository.id
        operations.append(delete_range(start, prefix_end(start)))
    return operations


def checked_out(repository: Repository, uid: int) -> CheckedOut | None:
    row = repository.store.get(_key(rows.CHECKED_OUT, repository, uid))
    return CheckedOut(*msgpack.unpackb(row.value)) if row else None


async def set_checked_out(repository: Repository, uid: int, new: CheckedOut) -> None:
    former = checked_out(repository, uid)
    if former is None or not former.has_same_files(new):
        await _store(repository, put(_key(rows.CHECKED_OUT, repository, uid), msgpack.packb(new)))


async def forget_checked_out(repository: Repository, uid: int) -> None:
    if checked_out(repository, uid) is not None:
        await _store(repository, delete(_key(rows.CHECKED_OUT, repository, uid)))


async def _store(repository: Repository, operation: Operation) -> None:
    retry = retry_of("the repository")
    while retry.attempt():
        if (await repository.store.txn([repository.still_exists()], [operation])).succeeded:
            return


def _key(kind: bytes, repository: Repository, uid: int) -> bytes:
    return kind + repository.id + uid.to_bytes(4, "big")
