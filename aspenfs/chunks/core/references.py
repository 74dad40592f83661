"""Reference counts of chunks, and the compares by which a transaction relies on them.

A transaction may reference a chunk for one of two reasons: its proposer has made sure that a majority stores
and pins the bytes, or the chunk is already referenced. The second costs nothing, but must still be true when
the transaction is applied: another node may drop the last reference meanwhile, and then every node collects
the chunk. So such a transaction compares that the count is above 0 (docs/dev/design/chunks.md).
"""

from collections.abc import Sequence

from aspenfs.chunks.core.rows import CHUNK_PREFIX, named_by
from aspenfs.state_machine.commands import TXN, Command
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    FIELD,
    GREATER,
    Compare,
    Operation,
    Record,
    add,
    compare_field,
    merge,
    prefix_end,
)

_DIGEST_AT = len(CHUNK_PREFIX)
_END = prefix_end(CHUNK_PREFIX)
_AT_LEAST_ONE = (0, 0)  # the operand of a compare from `guards`: the field's offset, and the value to exceed


class References:
    """Accumulates one transaction's changes to the reference counts of chunks.

    It also counts the `extents` that the transaction deletes, and the `inline_bytes` read for them.
    """

    def __init__(self) -> None:
        self.deltas: dict[bytes, int] = {}
        self.extents = self.inline_bytes = 0

    def change(self, digest: bytes, delta: int) -> None:
        self.deltas[digest] = self.deltas.get(digest, 0) + delta

    def operations(self) -> list[Operation]:
        return [merge(CHUNK_PREFIX + digest, add(0, delta)) for digest, delta in self.deltas.items() if delta]

    def lost(self) -> list[bytes]:
        return [digest for digest, delta in self.deltas.items() if delta < 0]


def digest_of(key: bytes) -> bytes | None:
    """Returns the chunk digest in the key of a reference count row, or None for any other key."""
    return key[_DIGEST_AT:] if key.startswith(CHUNK_PREFIX) else None


def count_in(row: Record | None) -> int:
    """Returns the reference count stored in a chunk's row; 0 if there is no row."""
    return 0 if row is None else int.from_bytes(row.value[:8], "little", signed=True)


def count(store: Store, digest: bytes) -> int:
    """Returns a chunk's reference count in this node's state."""
    return count_in(store.get(CHUNK_PREFIX + digest))


def rows(store: Store, after: bytes, limit: int) -> list[tuple[bytes, int]]:
    """Returns the digests and reference counts of up to `limit` chunks after the digest `after` (b"" at
    first), in order.
    """
    start = CHUNK_PREFIX + after + b"\0" if after else CHUNK_PREFIX
    return [(key[_DIGEST_AT:], count_in(row)) for key, row in store.range(start, _END, limit=limit)]


def guards(store: Store, operations: Sequence[Operation]) -> list[Compare]:
    """Returns, for each already referenced chunk that these operations use, a compare that its count is still
    above 0.
    """
    return [
        compare_field(CHUNK_PREFIX + digest, 0, GREATER, 0)
        for digest in dict.fromkeys(named_by(operations))
        if count(store, digest) > 0
    ]


def unguarded(command: Command) -> list[bytes]:
    """Returns the chunks that a transaction references without comparing their count. A majority must store
    these before it is proposed.
    """
    if command.kind != TXN:
        return []
    compares, then, else_ = command.body
    digests = dict.fromkeys(named_by(then))
    if digests:
        for target, operator, key, operand in compares:
            if target == FIELD and operator == GREATER and tuple(operand) == _AT_LEAST_ONE:
                digests.pop(digest_of(key) or b"", None)
    digests.update(dict.fromkeys(named_by(else_)))  # runs when the compares do not hold
    return list(digests)
