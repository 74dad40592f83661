"""The rows of a user's checkouts with `git --work-tree`: their own HEAD, and what they last checked out
into the mount. `tree/bare/own_head.py` and `tree/bare/replicated_index.py` show them to git.
"""

import zlib
from typing import Final, NamedTuple

import msgpack

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.refs import host_heads
from aspenfs.features.forge.core.refs.host_heads import OwnHead
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.txn_builder import retry_of
from aspenfs.limits import KIB
from aspenfs.state_machine.types import Attributes, Compare, Operation, delete_range, exists, prefix_end, put

_PART_BYTES: Final = 256 * KIB  # of an index, in one row and one step of the loop
# Attributes of the row of a HEAD: the fields of an `OwnHead` whose branch did not exist.
_UNBORN: Final = "unborn"
_UNBORN_AT: Final = "unborn_at"


class CheckedOut(NamedTuple):
    """The content of a git index, as either the id of a `tree` in hex, or the `digest` of the whole file.

    The other one is empty. With a digest, the parts of the file are further rows. `time_ns` is when git wrote
    the index.
    """

    tree: bytes
    digest: bytes
    time_ns: int

    def has_same_files(self, other: CheckedOut) -> bool:
        return self.tree == other.tree and self.digest == other.digest


def head(repository: Repository, uid: int) -> bytes:
    """Returns a user's own HEAD as the value of a ref, or nothing if they have none."""
    row = repository.store.get(_key(rows.OWN_HEAD, repository, uid))
    return row.value if row else b""


def own_head(repository: Repository, uid: int) -> OwnHead | None:
    """Returns a user's replicated HEAD, if they have one."""
    row = repository.store.get(_key(rows.OWN_HEAD, repository, uid))
    if row is None:
        return None
    # Release 0.7.0 keeps the attributes when it sets another value.
    was_unborn = row.attributes.get(_UNBORN) == row.value
    return OwnHead(row.value, int(row.attributes[_UNBORN_AT]) if was_unborn else None)


async def set_head(repository: Repository, uid: int, value: bytes, unborn_at: int | None = None) -> None:
    if OwnHead(value, unborn_at) != own_head(repository, uid):
        attributes: Attributes = {} if unborn_at is None else {_UNBORN: value, _UNBORN_AT: unborn_at}
        await _store(repository, put(_key(rows.OWN_HEAD, repository, uid), value, attributes=attributes))


def clear_heads(repository: Repository) -> list[Operation]:
    """Returns the operations after which all users see the default branch in HEAD again."""
    start = rows.OWN_HEAD + repository.id
    return [*host_heads.end_all(repository), delete_range(start, prefix_end(start))]


def checked_out(repository: Repository, uid: int) -> CheckedOut | None:
    row = repository.store.get(_key(rows.CHECKED_OUT, repository, uid))
    return CheckedOut(*msgpack.unpackb(row.value)) if row else None


async def stored_index(repository: Repository, uid: int, digest: bytes) -> bytes:
    """Returns a whole index. The caller must not await between `checked_out` and this call."""
    start = _key(rows.CHECKED_OUT, repository, uid) + digest
    parts = []
    for _, row in repository.store.range(start, prefix_end(start)):
        parts.append(zlib.decompress(row.value))
        await repository.chunks.yield_to_loop()
    return b"".join(parts)


async def set_checked_out(repository: Repository, uid: int, new: CheckedOut, index: bytes) -> None:
    """Records `new`, which describes `index`."""
    former = checked_out(repository, uid)
    if former is not None and former.has_same_files(new):
        return
    key = _key(rows.CHECKED_OUT, repository, uid)
    retry = retry_of("the index")
    while retry.attempt():
        if await _try_to_replace(repository, key, new, index if new.digest else b""):
            return


async def _try_to_replace(repository: Repository, key: bytes, new: CheckedOut, index: bytes) -> bool:
    """Writes the parts of an index, and then the row that names them.

    That last step deletes all other parts, even those that another host is still writing. So each step
    requires the part before it, and the host that has lost its parts gets False.
    """
    start = key + (new.digest or new.tree)
    has_earlier_parts: list[Compare] = []
    for offset in range(0, len(index), _PART_BYTES):
        part_key = start + offset.to_bytes(4, "big")
        part = put(part_key, zlib.compress(index[offset : offset + _PART_BYTES], 1))
        stored = await repository.store.txn([repository.still_exists(), *has_earlier_parts], [part])
        if not stored.succeeded:
            return False
        has_earlier_parts = [exists(part_key)]
        await repository.chunks.yield_to_loop()
    operations = [
        put(key, msgpack.packb(new)),
        delete_range(key + b"\0", start),
        delete_range(prefix_end(start), prefix_end(key)),
    ]
    return (await repository.store.txn([repository.still_exists(), *has_earlier_parts], operations)).succeeded


async def forget_checked_out(repository: Repository, uid: int) -> None:
    if checked_out(repository, uid) is not None:
        key = _key(rows.CHECKED_OUT, repository, uid)
        await _store(repository, delete_range(key, prefix_end(key)))


async def _store(repository: Repository, operation: Operation) -> None:
    retry = retry_of("the repository")
    while retry.attempt():
        if (await repository.store.txn([repository.still_exists()], [operation])).succeeded:
            return


def _key(kind: bytes, repository: Repository, uid: int) -> bytes:
    return kind + repository.id + uid.to_bytes(4, "big")
