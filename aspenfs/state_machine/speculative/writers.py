"""Writer rows, which record how far a node's speculative writes have taken effect, and the evaluation of a
GROUP.

A row belongs to one *writer epoch* of its node, and is attached to that epoch's lease. Revoking the lease
ends the epoch: none of its groups takes effect afterwards.

Row: f/w, node u64 big-endian -> position, i64 little-endian.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.state_machine import journal, keys, txn
from aspenfs.state_machine.state import Outcome, State, nothing_changed
from aspenfs.state_machine.types import Compare, Operation, Record, RowLookup, prefix_end, put

PREFIX: Final = b"f/w"
END: Final = prefix_end(PREFIX)


class WriterRow(NamedTuple):
    """A decoded writer row. `lease` identifies the epoch; `position` is that of the last applied
    transaction.
    """

    lease: int
    position: int


def key_of(node: int) -> bytes:
    return PREFIX + keys.pack_u64(node)


def node_of(key: bytes) -> int:
    return int.from_bytes(key[len(PREFIX) :])


def unpack(row: Record | None) -> WriterRow | None:
    return None if row is None else WriterRow(row.lease, int.from_bytes(row.value, "little"))


def find(rows: RowLookup, node: int) -> WriterRow | None:
    return unpack(rows.get(key_of(node)))


def written(node: int, lease: int, position: int) -> Operation:
    return put(key_of(node), position.to_bytes(8, "little"), lease)


def is_next(writer: WriterRow | None, lease: int, after: int) -> bool:
    """Whether a group may take effect: only in its own epoch, and only directly after its predecessor."""
    return writer == (lease, after)


def run_group(
    state: State,
    index: int,
    node: int,
    lease: int,
    after: int,
    last: int,
    fences: Sequence[Compare],
    operations: Sequence[Operation],
) -> Outcome:
    """Evaluates a GROUP. Its result is 1, or 0 if it is skipped. Raises LockLost if a fence does not hold."""
    if not is_next(find(state, node), lease, after):
        return nothing_changed(0)
    if last - after > 1 and state.get(journal.HEAD) is not None:
        return nothing_changed(0)  # events need a revision for each transaction: the node sends them singly
    _, effects, events = txn.run(state, index, fences, [written(node, lease, last), *operations], ())
    if not effects:
        raise errors.LockLost("this host lost its locks before the writes under them were committed")
    return Outcome(1, effects, events)
