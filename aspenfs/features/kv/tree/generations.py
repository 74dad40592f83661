"""Tells the folders apart that have had one path, for a host that has missed their renames.

After `mv live old; mv new live`, the prefix `live/` stands for another folder. So a rename writes a row for
each of its two paths. The *generation* of a prefix is the newest revision among the rows of its own path and
of the paths above it, or 0. While that stays the same, no rename has changed what the prefix stands for.

    r/g/HASH    a longer hash of the prefix that has last written the row

HASH has two bytes, which bounds these rows. If two paths share one, a host that misses a rename of either
gives ESTALE for both.
"""

import hashlib
from functools import lru_cache
from typing import Final, NamedTuple

from aspenfs.state_machine.levels import FOLDER_GENERATIONS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import LESS, Compare, Operation, compare_mod_revision, put

ROWS: Final = b"r/g/"
_COMPARED_LEVELS_MAX: Final = 32  # a rename compares two paths, in a transaction of TXN_OPS_MAX compares


class Generation(NamedTuple):
    revision: int
    rows: tuple[bytes, ...]  # a write of any of these gives the prefix a new generation


def _digest(prefix: bytes) -> bytes:
    return hashlib.blake2b(prefix, digest_size=8).digest()


def row_of(prefix: bytes) -> bytes:
    return ROWS + _digest(prefix)[:2]


def _folders_of(path: bytes) -> list[bytes]:
    """Returns each beginning of a path that ends with a slash."""
    return [path[:end] for end in range(1, len(path) + 1) if path[end - 1 : end] == b"/"]


def folder_of(path: bytes) -> bytes:
    """Returns the prefix whose generation a key has."""
    return path[: path.rfind(b"/") + 1]


@lru_cache(maxsize=4096)
def _rows_of(prefix: bytes) -> tuple[bytes, ...]:
    return tuple(map(row_of, _folders_of(prefix)))


def read(store: Store, prefix: bytes) -> Generation:
    rows = _rows_of(prefix)
    revisions = (record.mod_revision for row in rows if (record := store.get(row)) is not None)
    return Generation(max(revisions, default=0), rows)


def was_renamed(store: Store, prefix: bytes) -> bool:
    """Whether a rename has used this path or one above it."""
    for folder in _folders_of(prefix):
        record = store.get(row_of(folder))
        if record is not None and record.value == _digest(folder):
            return True
    return False


def advancing(store: Store, *prefixes: bytes) -> list[Operation]:
    """Returns the operations that give these prefixes, and all below them, a new generation."""
    # COMPAT(0.11.0): its members refuse a client's ticket that has a generation.
    if store.level < FOLDER_GENERATIONS and not store.is_only_member:
        return []
    values = {row_of(prefix): _digest(prefix) for prefix in prefixes}
    return [put(row, value) for row, value in values.items()]


def unchanged(store: Store, prefix: bytes) -> list[Compare]:
    """Returns the compares that fail a transaction if another host's rename of its folder comes first."""
    if store.alone:
        return []
    unseen = store.revision + 1
    return [compare_mod_revision(row, LESS, unseen) for row in _rows_of(prefix)[:_COMPARED_LEVELS_MAX]]
