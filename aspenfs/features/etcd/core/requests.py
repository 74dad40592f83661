"""etcd's rules for ranges and transactions: which requests are valid, what a compare means, and how the keys
of a range are filtered and sorted.

A *row* is a record as the control socket sends it. Ranges are converted to the socket's `start` and `end`.
"""

import operator
from collections.abc import Sequence
from typing import Any, Final

from aspenfs.features.etcd.core.messages import pb
from aspenfs.features.etcd.core.status import invalid, unimplemented
from aspenfs.limits import KEY_BYTES_MAX, TXN_OPS_MAX

Row = Sequence[Any]
# The places of the fields in a row.
KEY = 0
VALUE = 1
CREATE = 3
MOD = 4
VERSION = 5
LEASE = 6
_ABSENT: Final = (b"", b"", 0, 0, 0, 0, 0)
_SORT_PLACES: Final = (KEY, VERSION, CREATE, MOD, VALUE)  # by SortTarget
_CHECK_ORDER: Final = ("request_range", "request_delete_range", "request_txn", "request_put")
# By CompareTarget: the request's field, the place in a row, and the name on the control socket.
_TARGETS: Final = (
    ("version", VERSION, "version"),
    ("create_revision", CREATE, "create"),
    ("mod_revision", MOD, "mod"),
    ("value", VALUE, "value"),
    ("lease", LEASE, ""),
)
# By CompareResult: the relation, and its sign on the control socket.
_RESULTS: Final = ((operator.eq, "="), (operator.gt, ">"), (operator.lt, "<"), (operator.ne, "!="))


def span(key: bytes, range_end: bytes) -> dict[str, Any]:
    """Converts etcd's range, whose end is empty for one key and a zero byte for all following keys."""
    end = b"" if range_end == b"\0" else (range_end or key + b"\0")
    # No key is longer than these bounds, so the range keeps its keys.
    return {"start": key[: KEY_BYTES_MAX + 1], "end": end[: KEY_BYTES_MAX + 1]}


def key_value(row: Row, *, keys_only: bool = False) -> Any:
    return pb.KeyValue(
        key=row[KEY],
        value=None if keys_only else row[VALUE],
        create_revision=row[CREATE],
        mod_revision=row[MOD],
        version=row[VERSION],
        lease=row[LEASE],
    )


# --- validity ---


def check_key(request: Any) -> None:
    if not request.key:
        raise invalid("key is not provided")


def check_range(request: Any) -> None:
    check_key(request)
    if not (0 <= request.sort_order <= pb.SortOrder.DESCEND and 0 <= request.sort_target < len(_SORT_PLACES)):
        raise invalid("invalid sort option")


def check_txn(request: Any) -> None:
    """Raises EtcdError unless a transaction is valid, in the branches that do not run too."""
    _check_parts(request, TXN_OPS_MAX)
    # These raise if a branch writes a key twice.
    _writes(request.success)
    _writes(request.failure)


def _check_parts(request: Any, count_max: int) -> None:
    count = max(len(request.compare), len(request.success), len(request.failure))
    if count > count_max:
        raise invalid("too many operations in txn request")
    for compare in request.compare:
        check_key(compare)
        if not (0 <= compare.target < len(_TARGETS) and 0 <= compare.result < len(_RESULTS)):
            raise unimplemented("this kind of compare")
    for operation in (*request.success, *request.failure):
        match operation.WhichOneof("choice"):
            case "request_range":
                check_range(operation.request_range)
            case "request_put":
                put = operation.request_put
                check_key(put)
                if put.ignore_value and put.value:
                    raise invalid("value is provided")
                if put.ignore_lease and put.lease:
                    raise invalid("lease is provided")
            case "request_delete_range":
                check_key(operation.request_delete_range)
            case "request_txn":
                _check_parts(operation.request_txn, count_max - count)
            case _:
                raise invalid("key not found")


def _writes(operations: Sequence[Any]) -> tuple[set[bytes], list[dict[str, Any]]]:
    """Returns the keys that a branch may put and the ranges that it may delete. Raises EtcdError if it may
    put a key and also put or delete it in another operation. As in etcd, a nested transaction may delete
    what an earlier nested one puts.
    """
    puts: set[bytes] = set()
    deletes: list[dict[str, Any]] = []
    for operation in sorted(operations, key=lambda op: _CHECK_ORDER.index(op.WhichOneof("choice"))):
        new_puts: set[bytes] = set()
        new_deletes = []
        match operation.WhichOneof("choice"):
            case "request_put":
                new_puts = {operation.request_put.key}
            case "request_delete_range":
                request = operation.request_delete_range
                # As in etcd, a deletion up to the end of all keys overlaps nothing.
                new_deletes = [] if request.range_end == b"\0" else [span(request.key, request.range_end)]
            case "request_txn":
                success_puts, success_deletes = _writes(operation.request_txn.success)
                failure_puts, failure_deletes = _writes(operation.request_txn.failure)
                new_puts = success_puts | failure_puts
                new_deletes = success_deletes + failure_deletes
        if puts & new_puts or _overlap(new_puts, deletes):
            raise invalid("duplicate key given in txn request")
        puts |= new_puts
        deletes += new_deletes
    return puts, deletes


def _overlap(keys: set[bytes], spans: Sequence[dict[str, Any]]) -> bool:
    return any(bounds["start"] <= key < bounds["end"] for bounds in spans for key in keys)


# --- compares ---


def store_compare(compare: Any) -> dict[str, Any] | None:
    """Returns a compare in the form of the control socket, or None if the store cannot evaluate it."""
    field, _, target = _TARGETS[compare.target]
    operand = getattr(compare, field)
    if not target:
        return None
    if target != "value" and operand < 0:
        return None
    keys = span(compare.key, compare.range_end) if compare.range_end else {"key": compare.key}
    _, sign = _RESULTS[compare.result]
    return {"target": target, **keys, "operator": sign, "operand": operand}


def holds(compare: Any, row: Row | None) -> bool:
    """Returns whether a compare holds for one key. An absent key has no value, and its numbers are 0."""
    field, place, _ = _TARGETS[compare.target]
    if row is None and place == VALUE:
        return False
    relation, _ = _RESULTS[compare.result]
    return bool(relation((row or _ABSENT)[place], getattr(compare, field)))


def unchanged(row: Row) -> dict[str, Any]:
    """Returns a compare of the control socket that holds until the key of `row` changes."""
    return {"target": "mod", "key": row[KEY], "operator": "=", "operand": row[MOD]}


# --- ranges ---


def rows_needed(request: Any) -> int | None:
    """Returns how many of a range's first keys its response depends on; None for all."""
    if request.count_only:
        return 0
    is_sorted = request.sort_order == pb.SortOrder.DESCEND or (request.sort_order and request.sort_target)
    if request.limit <= 0 or is_sorted or _has_filters(request):
        return None
    # One key beyond the limit shows whether there are more. As in etcd, a sort target without an order sorts
    # only these keys.
    return min(request.limit, 2**62) + 1


def _has_filters(request: Any) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def range_response(request: Any, rows: Sequence[Row], count: int) -> Any:
    """Builds the response to a range of `count` keys, from at least its first `rows_needed`."""
    rows = rows[: rows_needed(request)]
    if _has_filters(request):
        for place, least, most in (
            (MOD, request.min_mod_revision, request.max_mod_revision),
            (CREATE, request.min_create_revision, request.max_create_revision),
        ):
            rows = [row for row in rows if least <= row[place] <= (most or row[place])]
    if request.sort_order or request.sort_target:
        by = operator.itemgetter(_SORT_PLACES[request.sort_target])
        rows = sorted(rows, key=by, reverse=request.sort_order == pb.SortOrder.DESCEND)
    more = 0 < request.limit < len(rows)
    if more:
        rows = rows[: request.limit]
    kvs = [key_value(row, keys_only=request.keys_only) for row in rows]
    return pb.RangeResponse(kvs=kvs, more=more, count=count)
