"""Coalesces the operations of a group into fewer with the same effect, since every node must evaluate them.

Forty new files edit their directory's row once. Creating a file, writing it and setting its times becomes one
put. Appends that were later moved into a chunk are not sent at all. Coalescing reads no state, so the result
is right whatever other nodes add to counters or access times meanwhile. The rows must have no attributes.
"""

from collections.abc import Iterable, Iterator, Sequence

from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.merge import apply_edits
from aspenfs.state_machine.types import ADD, DELETE, MAX, MERGE, NO_ATTRIBUTES, PATCH, PUT, Edit, Operation

_NUMBER_BYTES = 8
_CREATE = ((PATCH, 0, b""),)  # as a merge without edits: makes the key if it is absent
_INT64 = range(-(1 << 63), 1 << 63)


class _KeyOperations:
    """The operations on one key, in this order: a deletion, a put, edits. Each may be missing."""

    __slots__ = ("deletion", "edits", "put")

    def __init__(self) -> None:
        self.deletion: Operation | None = None  # kept before a put, which then gets a new create revision
        self.put: Operation | None = None
        self.edits: tuple[Edit, ...] = ()


def coalesce(operations: Iterable[Operation]) -> list[Operation]:
    """Returns fewer operations that leave the same values, leases and revisions when run as one
    transaction.
    """
    folded: list[Operation] = []
    by_key: dict[bytes, _KeyOperations] = {}
    for operation in operations:
        code = operation[0]
        if code not in (MERGE, PUT, DELETE):  # no operation moves across a range
            folded += _operations(by_key)
            folded.append(operation)
            by_key = {}
            continue
        pending = by_key.get(operation[1])
        if pending is None:
            pending = by_key[operation[1]] = _KeyOperations()
        if code == MERGE:
            pending.edits += operation[2] or _CREATE
        elif code == PUT:
            pending.put = operation
            pending.edits = ()
        else:
            pending.deletion = operation
            pending.put = None
            pending.edits = ()
    folded += _operations(by_key)
    return folded


def _operations(by_key: dict[bytes, _KeyOperations]) -> Iterator[Operation]:
    for key, pending in by_key.items():
        put = pending.put
        edits = pending.edits
        if pending.deletion is not None:
            yield pending.deletion
        if put is not None:
            # The edits are applied to the put's value, `put[2]`. Its lease and attributes stay.
            yield (PUT, key, apply_edits(put[2], NO_ATTRIBUTES, edits)[0], *put[3:]) if edits else put
            continue
        if len(edits) > 2:
            edits = _coalesce_edits(edits) or edits
        for at in range(0, len(edits), TXN_OPS_MAX):
            yield MERGE, key, edits[at : at + TXN_OPS_MAX]


def _coalesce_edits(edits: Sequence[Edit]) -> tuple[Edit, ...] | None:
    """Merges the edits into one for each field. Returns None unless all of them edit disjoint,
    fixed fields.
    """
    fields: dict[tuple[int, int, int], Edit] = {}  # by offset, size and code
    for edit in edits:
        code = edit[0]
        if code == PATCH:
            fields[edit[1], len(edit[2]), code] = edit
        elif code in (ADD, MAX):
            _, offset, number = edit
            if earlier := fields.get((offset, _NUMBER_BYTES, code)):
                number = number + earlier[2] if code == ADD else max(number, earlier[2])
            if number not in _INT64:
                return None
            fields[offset, _NUMBER_BYTES, code] = code, offset, number
        else:
            return None
    end = 0
    for offset, size, _ in sorted(fields):
        if offset < end:
            return None
        end = offset + size
    return tuple(fields.values())
