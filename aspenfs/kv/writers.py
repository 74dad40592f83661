"""Writer rows: how much of the work that a node accepted ahead of the log has taken effect.

A row belongs to one *life* of its node, and hangs on that life's lease. Revoking the lease ends the life:
none of its groups takes effect afterwards. Row: f/w, node u64 big-endian -> position, i64 little-endian.

Belongs here: the row, and the evaluation of a GROUP. Not here: accepting (`ahead.py`), sending (`groups.py`).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.kv import journal, keys, txn
from aspenfs.kv.state import Outcome, State, nothing_changed
from aspenfs.kv.types import Compare, Operation, Record, RowLookup, prefix_end, put

PREFIX: Final = b"f/w"
END: Final = prefix_end(PREFIX)


class Writer(NamedTuple):
    """`lease` identifies the life. `position` is that of the last transaction that took effect."""

    lease: int
    position: int


def key_of(node: int) -> bytes:
    return PREFIX + keys.pack_u64(node)


def node_of(key: bytes) -> int:
    return int.from_bytes(key[len(PREFIX) :])


def unpack(row: Record | None) -> Writer | None:
    return None if row is None else Writer(row.lease, int.from_bytes(row.value, "little"))


def find(rows: RowLookup, node: int) -> Writer | None:
    return unpack(rows.get(key_of(node)))


def written(node: int, lease: int, position: int) -> Operation:
    return put(key_of(node), position.to_bytes(8, "little"), lease)


def is_next(writer: Writer | None, lease: int, after: int) -> bool:
    """The guard: a group takes effect only in its own life, and only directly after its predecessor."""
    return writer == (lease, after)


def run_group(state: State, index: int, node: int, lease: int, after: int, last: int,
              fences: Sequence[Compare], operations: Sequence[Operation]) -> Outcome:  # fmt: skip
    """Evaluates a GROUP. Its result is 1, or 0 if it is skipped. LockLost: a fence does not hold."""
    if not is_next(find(state, node), lease, after):
        return nothing_changed(0)
    if last - after > 1 and state.get(journal.HEAD) is not None:
        return nothing_changed(0)  # events need a revision for each transaction: the node sends them singly
    _, effects, events = txn.run(state, index, fences, [written(node, lease, last), *operations], ())
    if not effects:
        raise errors.LockLost("this host lost its locks before the writes under them were committed")
    return Outcome(1, effects, events)
