"""Delegation ids in inodes: finds the inodes that a transaction touches, and builds the compares and
operations on their ids.

A delegation id is 48 bits in an inode's row: the number of a grant (`grants.py`), or 0. It covers all rows of
that inode: a directory's entries, extents, extended attributes, the orphan row and trash items.
`policy.py` decides when an inode gets one.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.layout import (
    DELEGATION_ID,
    FORMAT_AT,
    INODE_PREFIX,
    TARGET,
    delegation_id_of,
    inode_key,
)
from aspenfs.state_machine import slots
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    DELETE,
    EQUAL,
    FIELD,
    MERGE,
    MOD_REVISION,
    PUT,
    Compare,
    Operation,
    absent,
    compare_field,
    merge,
    patch,
    put,
)

_OF_AN_INODE: Final = frozenset(
    (INODE_PREFIX, layout.DIRENT_PREFIX, layout.XATTR_PREFIX, layout.EXTENT_PREFIX, layout.ORPHAN_PREFIX,
     layout.TRASH_PREFIX)
)  # fmt: skip


class Footprint(NamedTuple):
    """The inodes that a transaction compares, changes, creates or deletes."""

    existing: list[int]  # those that it compares or changes, and does not create
    created: list[int]
    deleted: list[int]
    is_coverable: bool  # besides these it only adds to counters, or writes a slot
    may_name_chunks: bool


def footprint(compares: Sequence[Compare], then: Sequence[Operation]) -> Footprint | None:
    """Returns the inodes that a transaction touches, or None if it changes no row of any inode. A put of a
    whole inode row always means that the inode is created.
    """
    inodes: dict[int, None] = {}
    created: list[int] = []
    deleted: list[int] = []
    is_coverable = True
    may_name_chunks = False
    for operation in then:
        code = operation[0]
        key = operation[1]
        kind = key[:3]
        if kind in _OF_AN_INODE:
            ino = int.from_bytes(key[3:11], "big")
            inodes[ino] = None
            if kind == INODE_PREFIX:
                if code == PUT:
                    created.append(ino)
                elif code == DELETE:
                    deleted.append(ino)
            elif kind == layout.EXTENT_PREFIX and code == PUT:  # cutting an extent changes no count
                may_name_chunks = True
        elif code != MERGE or kind not in layout.COUNTER_PREFIXES:
            is_coverable &= kind == slots.SLOT_PREFIX
        elif kind == CHUNK_PREFIX:
            may_name_chunks = True
    if not inodes:
        return None
    for _, _, key, _ in compares:
        if key[:3] in _OF_AN_INODE:
            inodes[int.from_bytes(key[3:11], "big")] = None
        else:
            is_coverable = False
    for ino in created:
        del inodes[ino]
    return Footprint(list(inodes), created, deleted, is_coverable, may_name_chunks)


def read(store: Store, ino: int) -> int:
    """Returns an inode's delegation id; 0 if it has none or does not exist."""
    row = store.get(INODE_PREFIX + ino.to_bytes(8, "big"))
    return 0 if row is None else delegation_id_of(row.value)


def unchanged(store: Store, ino: int) -> Compare:
    """Returns a compare that an inode keeps its delegation id and flags, or stays absent.

    The two share one field.
    """
    key = inode_key(ino)
    row = store.get(key)
    if row is None:
        return absent(key)
    field = int.from_bytes(row.value[FORMAT_AT:TARGET], "little", signed=True)
    return compare_field(key, FORMAT_AT, EQUAL, field)


def guards(store: Store, compares: Sequence[Compare], inodes: Sequence[int]) -> list[Compare]:
    """Returns the additional compares that keep the delegation ids of these inodes unchanged. An inode whose
    revision or id is already compared needs none.
    """
    fixed = {compare[2] for compare in compares if compare[0] == MOD_REVISION or _is_of_mark(compare)}
    return [unchanged(store, ino) for ino in inodes if inode_key(ino) not in fixed]


def is_outdated(store: Store, compares: Sequence[Compare]) -> bool:
    """Whether a compared delegation id or revision has changed, as a provisional one does at its commit."""
    for compare in compares:
        target, _, key, operand = compare
        if target == MOD_REVISION:
            row = store.get(key)
            if operand != (0 if row is None else row.mod_revision):
                return True
        elif _is_of_mark(compare) and compare != unchanged(store, int.from_bytes(key[3:], "big")):
            return True
    return False


def _is_of_mark(compare: Compare) -> bool:
    return compare[0] == FIELD and compare[2].startswith(INODE_PREFIX) and compare[3][0] == FORMAT_AT


def write(ino: int, number: int) -> Operation:
    """Returns the operation that sets an inode's delegation id. The transaction must compare that the inode
    exists.
    """
    return merge(inode_key(ino), patch(DELEGATION_ID, _pack(number)))


def with_delegation_id(then: Sequence[Operation], number: int) -> list[Operation]:
    """Returns the operations with this delegation id set in each inode that they create."""
    operations = []
    for operation in then:
        if operation[0] == PUT and operation[1].startswith(INODE_PREFIX):
            key = operation[1]
            row = operation[2]
            operation = put(key, row[:DELEGATION_ID] + _pack(number) + row[TARGET:])
        operations.append(operation)
    return operations


def _pack(number: int) -> bytes:
    return number.to_bytes(TARGET - DELEGATION_ID, "little")
