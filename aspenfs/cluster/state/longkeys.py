"""Stores keys of any length in byte order in LMDB, whose own keys are limited to 511 bytes.

A key is cut into parts of KEY_PART_BYTES. Two LMDB databases hold the resulting trie:

    root    a key shorter than one part         -> its value
            the first part of longer keys       -> the id of a node (8 bytes)
    nodes   id + a rest shorter than one part   -> the value of the key that ends here
            id + the next whole part            -> the id of the next node

Every value, including ids, has checksums over its LMDB key (`checksums.py`).

So an entry is a link exactly if it holds a whole part, and it sorts where the keys below it sort. Nearly all
keys are short, and cost only one comparison of lengths. A node exists as long as it has an entry.

All functions take an open transaction. An iteration ends with its transaction, and is undefined if the caller
changes the tree meanwhile.

Hashes of the prefixes as ids would save a read. But the links are needed anyway to walk in order, and counted
ids cannot collide. Ids are private to one database: state transfers and digests see only keys and records.
"""

from collections.abc import Iterator
from typing import NamedTuple

import lmdb
from crc32c import crc32c

from aspenfs.cluster.state.checksums import HEAD, RESIDUE, TAIL, Checksums

KEY_PART_BYTES = 500  # a node's id and a part must fit in LMDB's 511 bytes
NODE_ID_BYTES = 8

LAST_NODE = b"last-node"  # in the meta database: the newest node id given out; ids are never reused

type Database = "lmdb._Database"  # noqa: SLF001 – its only name
type Transaction = "lmdb.Transaction[bytes]"
Item = tuple[bytes, bytes]


class Databases(NamedTuple):
    """The LMDB databases of one environment, and the checksums object for their values."""

    root: Database
    nodes: Database
    meta: Database
    seals: Checksums


def get(txn: Transaction, databases: Databases, key: bytes) -> bytes | None:
    """Returns the verified value of a key, following the links of a long key; None if it is absent."""
    database = databases.root
    prefix = b""
    rest = key
    while len(rest) >= KEY_PART_BYTES:
        link = txn.get(prefix + rest[:KEY_PART_BYTES], db=database)
        if link is None:
            return None
        link = databases.seals.opened(prefix + rest[:KEY_PART_BYTES], link, key)
        database = databases.nodes
        prefix = link
        rest = rest[KEY_PART_BYTES:]
    stored = txn.get(prefix + rest, db=database)
    return None if stored is None else databases.seals.opened(prefix + rest, stored, key)


def put(txn: Transaction, databases: Databases, key: bytes, value: bytes) -> None:
    """Stores a key of KEY_PART_BYTES or more, and creates the missing nodes on its path."""
    database = databases.root
    prefix = b""
    rest = key
    while len(rest) >= KEY_PART_BYTES:
        at = prefix + rest[:KEY_PART_BYTES]
        stored = txn.get(at, db=database)
        link = _new_node(txn, databases) if stored is None else databases.seals.opened(at, stored, key)
        if stored is None:
            txn.put(at, databases.seals.stored(at, link), db=database)
        database = databases.nodes
        prefix = link
        rest = rest[KEY_PART_BYTES:]
    txn.put(prefix + rest, databases.seals.stored(prefix + rest, value), db=database)


def delete(txn: Transaction, databases: Databases, key: bytes) -> None:
    """Deletes a key of KEY_PART_BYTES or more, and the nodes that become empty."""
    database = databases.root
    prefix = b""
    rest = key
    links: list[tuple[Database, bytes]] = []
    while len(rest) >= KEY_PART_BYTES:
        at = prefix + rest[:KEY_PART_BYTES]
        link = txn.get(at, db=database)
        if link is None:
            return
        link = databases.seals.opened(at, link, key)
        links.append((database, at))
        database = databases.nodes
        prefix = link
        rest = rest[KEY_PART_BYTES:]
    txn.delete(prefix + rest, db=database)
    while links and not _has_entries(txn, databases.nodes, prefix):
        database, at = links.pop()
        txn.delete(at, db=database)
        prefix = at[:NODE_ID_BYTES]  # of the node that held the link; unused for the root


def last_node(txn: Transaction, databases: Databases) -> int:
    """Returns the highest node id ever allocated, or 0."""
    stored = txn.get(LAST_NODE, db=databases.meta)
    return 0 if stored is None else int.from_bytes(databases.seals.opened(LAST_NODE, stored), "big")


def _new_node(txn: Transaction, databases: Databases) -> bytes:
    link = (last_node(txn, databases) + 1).to_bytes(NODE_ID_BYTES, "big")
    txn.put(LAST_NODE, databases.seals.stored(LAST_NODE, link), db=databases.meta)
    return link


def _has_entries(txn: Transaction, nodes: Database, prefix: bytes) -> bool:
    with txn.cursor(nodes) as cursor:
        return cursor.set_range(prefix) and cursor.key().startswith(prefix)


def forward(txn: Transaction, databases: Databases, start: bytes, end: bytes | None) -> Iterator[Item]:
    """Yields (key, value) in [start, end), ascending; `end` None means no end. Raises Corrupt for damage."""
    opened = databases.seals.opened
    with txn.cursor(databases.root) as cursor:
        if not (cursor.set_range(start[:KEY_PART_BYTES]) if start else cursor.first()):
            return
        for key, value in cursor.iternext():
            if end is not None and key >= end:
                return
            if len(key) < KEY_PART_BYTES:
                # As `opened`: this path is hot.
                yield key, value[HEAD:TAIL] if crc32c(key + value) == RESIDUE else opened(key, value)
            else:
                below = start[KEY_PART_BYTES:] if start.startswith(key) else b""
                node = opened(key, value)
                yield from _node_forward(txn, databases, node, key, below, _end_below(key, end))


def _node_forward(
    txn: Transaction, databases: Databases, node: bytes, above: bytes, start: bytes, end: bytes | None
) -> Iterator[Item]:
    """Like `forward`, within the node to which the key prefix `above` leads. The bounds lack that prefix."""
    opened = databases.seals.opened
    with txn.cursor(databases.nodes) as cursor:
        if not cursor.set_range(node + start[:KEY_PART_BYTES]):
            return
        for key, value in cursor.iternext():
            local = key[NODE_ID_BYTES:]
            if not key.startswith(node) or (end is not None and local >= end):
                return
            if len(local) < KEY_PART_BYTES:
                yield above + local, opened(key, value, above + local)
            else:
                below = start[KEY_PART_BYTES:] if start.startswith(local) else b""
                link = opened(key, value, above + local)
                yield from _node_forward(txn, databases, link, above + local, below, _end_below(local, end))


def backward(txn: Transaction, databases: Databases, start: bytes, end: bytes | None) -> Iterator[Item]:
    """Yields (key, value) in [start, end), descending; `end` None means no end. Raises Corrupt for damage."""
    opened = databases.seals.opened
    with txn.cursor(databases.root) as cursor:
        if not seek_before(cursor, b"", end):
            return
        for key, value in cursor.iterprev():
            if len(key) < KEY_PART_BYTES:
                if key < start:
                    return
                yield key, opened(key, value)
            elif key >= start or start.startswith(key):
                below = start[KEY_PART_BYTES:] if start.startswith(key) else b""
                node = opened(key, value)
                yield from _node_backward(txn, databases, node, key, below, _end_below(key, end))
            else:
                return


def _node_backward(
    txn: Transaction, databases: Databases, node: bytes, above: bytes, start: bytes, end: bytes | None
) -> Iterator[Item]:
    opened = databases.seals.opened
    with txn.cursor(databases.nodes) as cursor:
        if not seek_before(cursor, node, end):
            return
        for key, value in cursor.iterprev():
            local = key[NODE_ID_BYTES:]
            if not key.startswith(node):
                return
            if len(local) < KEY_PART_BYTES:
                if local < start:
                    return
                yield above + local, opened(key, value, above + local)
            elif local >= start or start.startswith(local):
                below = start[KEY_PART_BYTES:] if start.startswith(local) else b""
                link = opened(key, value, above + local)
                yield from _node_backward(txn, databases, link, above + local, below, _end_below(local, end))
            else:
                return


def _end_below(chunk: bytes, end: bytes | None) -> bytes | None:
    """Returns the upper bound within the node linked at `chunk`: the rest of `end`, or None for no bound."""
    return end[KEY_PART_BYTES:] if end is not None and end.startswith(chunk) else None


def seek_before(cursor: lmdb.Cursor[bytes], node: bytes, end: bytes | None) -> bool:
    """Moves the cursor to the last entry of `node` with keys below `end`. Returns False if there is none."""
    if end is None:
        # Find the first entry of the next node, and step back. For the root, `node` is empty.
        after = (int.from_bytes(node, "big") + 1).to_bytes(NODE_ID_BYTES, "big") if node else b""
        is_positioned = cursor.set_range(after) if after else False
    else:
        at = node + end[:KEY_PART_BYTES]
        is_positioned = cursor.set_range(at) if at else cursor.first()
        if is_positioned and len(end) > KEY_PART_BYTES and cursor.key() == at:
            return True  # the link that `end` runs through
    return cursor.prev() if is_positioned else cursor.last()
