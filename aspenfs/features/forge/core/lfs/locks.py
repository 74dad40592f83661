"""The locks of Git LFS: a person claims a path of a repository, on all of its branches.

They are advisory, as the protocol defines them: git-lfs checks them before a push. A lock's id is derived
from its path and its time, so it finds the row, and a later lock of the same path has another one.
"""

import hashlib
import re
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.txn_builder import retry_of, unchanged
from aspenfs.features.forge.core.validation import CONTROLS
from aspenfs.state_machine.types import absent, delete, prefix_end, put

LOCKS_MAX: Final = 10_000  # of a repository; git-lfs reads all of them before each push
PAGE_LOCKS: Final = 100
PATH_CHARS_MAX: Final = 1_024
_HASH_DIGITS: Final = 32
_ID: Final = re.compile("[0-9a-f]{33,48}")


class LfsLock(NamedTuple):
    path: str
    owner: str
    locked_ns: int

    @property
    def id(self) -> str:
        return f"{_hash(self.path)}{self.locked_ns:x}"


def check_owner(repository: Repository, who: Principal) -> None:
    """Raises NotPermitted unless the user may hold locks."""
    settings = repository.settings
    if not settings.may_write(who):
        raise errors.NotPermitted(f"{settings.name}: {who.name} may not lock files: only writers may")
    if not who.is_named:
        raise errors.NotPermitted("this token has no owner, so it cannot hold locks")


async def lock(repository: Repository, path: object, who: Principal, now_ns: int) -> tuple[LfsLock, bool]:
    """Locks a path. Returns its lock, and False if that existed already.

    Raises NotPermitted, InvalidArgument, and TooLarge if there are too many locks.
    """
    if not isinstance(path, str) or not 0 < len(path) <= PATH_CHARS_MAX or CONTROLS.search(path):
        raise errors.InvalidArgument(f"path: must be one line of 1 to {PATH_CHARS_MAX} characters")
    check_owner(repository, who)
    store = repository.store
    key = _key(repository, _hash(path))
    new = LfsLock(path, who.name, now_ns)
    retry = retry_of("the lock")
    while retry.attempt():
        if (held := of_path(repository, path)) is not None:
            return held, False
        start = _key(repository, "")
        if len(store.range(start, prefix_end(start), limit=LOCKS_MAX, keys_only=True)) == LOCKS_MAX:
            raise errors.TooLarge(f"a repository cannot have more than {LOCKS_MAX} locks: unlock some files")
        compares = [repository.still_exists(), absent(key)]
        if (await store.txn(compares, [put(key, msgpack.packb(new))])).succeeded:
            return new, True


async def unlock(repository: Repository, identity: str, who: Principal, *, force: bool) -> LfsLock:
    """Removes a lock of the user, or with `force` an admin anybody's. Raises NotFound or NotPermitted."""
    retry = retry_of("the lock")
    while retry.attempt():
        if (held := of_id(repository, identity)) is None:
            raise errors.NotFound("there is no such lock")
        if not is_held_by(held, who) and not (force and repository.settings.may_administer(who)):
            raise errors.NotPermitted(
                f"{held.path} is locked by {held.owner}: only an admin may unlock it, with --force"
            )
        key = _key(repository, identity)
        if (await repository.store.txn([unchanged(repository.store, key)], [delete(key)])).succeeded:
            return held


def is_held_by(held: LfsLock, who: Principal) -> bool:
    return who.is_named and who.was(held.owner, held.locked_ns)


def of_path(repository: Repository, path: str) -> LfsLock | None:
    record = repository.store.get(_key(repository, _hash(path)))
    return None if record is None else _read(record.value)


def of_id(repository: Repository, identity: str) -> LfsLock | None:
    record = repository.store.get(_key(repository, identity)) if _ID.fullmatch(identity) else None
    return held if record is not None and (held := _read(record.value)).id == identity else None


def page(repository: Repository, cursor: str, limit: int) -> tuple[list[LfsLock], str]:
    """Returns some locks from `cursor` on, and the next cursor. The first and the last cursor are empty."""
    if cursor and not _ID.fullmatch(cursor):
        raise errors.InvalidArgument("cursor: must be the next_cursor of an earlier response")
    limit = limit if 0 < limit < PAGE_LOCKS else PAGE_LOCKS
    lock_rows = repository.store.range(
        _key(repository, cursor), prefix_end(_key(repository, "")), limit=limit + 1
    )
    locks = [_read(record.value) for _, record in lock_rows]
    return locks[:limit], locks[limit].id if len(locks) > limit else ""


def _hash(path: str) -> str:
    return hashlib.sha256(path.encode(errors="replace")).hexdigest()[:_HASH_DIGITS]


def _key(repository: Repository, identity: str) -> bytes:
    return rows.LFS_LOCK + repository.id + bytes.fromhex(identity[:_HASH_DIGITS])


def _read(value: bytes) -> LfsLock:
    return LfsLock(*msgpack.unpackb(value)[: len(LfsLock._fields)])
