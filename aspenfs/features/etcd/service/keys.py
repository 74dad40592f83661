"""Serves etcd's service KV: ranges, puts, deletions, transactions and compaction.

Most transactions become one of the store, with the same compares and branches. The others are *planned*: the
server reads what their compares depend on, chooses the branches, and sends the chosen operations with
compares that hold while the keys that it read are unchanged. If those fail, it plans again.

The store reads a range whole. So if a transaction wants only a page, the names or the count of a large range,
that is read from the history after the commit. The parts that later operations have changed are read at the
revision before it.

The limit on a response counts all ranges of a transaction, and is checked before the commit. If the ranges
have so many keys that they could exceed it, they are read once beforehand to measure them.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.etcd.core import requests
from aspenfs.features.etcd.core.messages import pb
from aspenfs.features.etcd.core.requests import KEY, LEASE, VALUE, Row, key_value, span
from aspenfs.features.etcd.core.status import EtcdError, StatusCode, invalid, unimplemented
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.limits import KEY_BYTES_MAX, MIB, TXN_ATTEMPTS_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX
from aspenfs.state_machine.key_files.swap_files import is_swap_file

RESPONSE_BYTES_MAX: Final = 256 * MIB  # of the rows that one request collects
_CHOSEN_KEYS_MAX: Final = 512  # each takes a request to the daemon
_WHOLE_KEYS_MAX: Final = 64  # of a range that a transaction reads whole although it needs only a part
_ROW_BYTES: Final = 300  # of memory for a row, beside its key and value
_ROW_BYTES_MAX: Final = KEY_BYTES_MAX + VALUE_BYTES_MAX + _ROW_BYTES
_ATTRIBUTES: Final = 7  # their place in a row that a transaction has read


def _check_size(size: int) -> None:
    if size > RESPONSE_BYTES_MAX:
        text = f"aspenfs: the response exceeds {RESPONSE_BYTES_MAX // MIB} MiB: read the range in parts"
        raise EtcdError(StatusCode.RESOURCE_EXHAUSTED, text)


def _size_of_rows(rows: Sequence[Row]) -> int:
    return sum(len(row[KEY]) + len(row[VALUE]) + _ROW_BYTES for row in rows)


def _size_of_range(response: Any) -> int:
    return sum(len(pair.key) + len(pair.value) + _ROW_BYTES for pair in response.kvs)


class _Rows:
    """Collects the rows that the daemon sends for one request, by the number of the operation.

    After a commit there is no limit, since a refusal would tell the client that nothing was written.
    """

    def __init__(self, *, is_committed: bool) -> None:
        self.of: dict[int, list[Row]] = defaultdict(list)
        self._is_committed = is_committed
        self._size = 0

    def add(self, rows: Sequence[Row], number: int = 0) -> None:
        if not self._is_committed:
            self._size += _size_of_rows(rows)
            _check_size(self._size)
        self.of[number] += rows


class _Outcome(NamedTuple):
    """What the store has answered to a transaction."""

    header: Any
    rows: dict[int, list[Row]]
    counts: Sequence[Any]
    deferred: dict[int, Any]  # the responses to `_Plan.partial`


_Respond = Callable[[_Outcome], Any]  # builds a ResponseOp
_Part = tuple[dict[str, Any], int]  # a part of a range, and the revision at which it is read


def _covers(keys: dict[str, Any], key: bytes) -> bool:
    return bool(keys["start"] <= key and (not keys["end"] or key < keys["end"]))


class _Plan:
    """The store's operations for one branch, and the compares that keep the choice of them valid."""

    def __init__(self, revision: int = 0, *, is_read_only: bool = False) -> None:
        self.revision = revision
        self.is_read_only = is_read_only
        self.guards: list[dict[str, Any]] = []
        self.operations: list[dict[str, Any]] = []
        self.partial: dict[int, Any] = {}  # the requests for a part of a large range, by operation
        self.read_bytes = 0  # of the ranges that were read while planning
        self.key_count = 0  # of the keys that the operations will read, as counted while planning

    def add(self, op: str, **fields: Any) -> int:
        self.operations.append({"op": op, **fields})
        return len(self.operations) - 1

    def writes_into(self, request: Any) -> dict[int, dict[str, Any]]:
        """Returns the keys of the operations that may change the range of a request, by their numbers."""
        keys = span(request.key, request.range_end)
        writes = {}
        for number, operation in enumerate(self.operations):
            if operation["op"] in ("put", "delete_range"):
                other = span(operation["key"], b"") if operation["op"] == "put" else operation
                start = max(keys["start"], other["start"])
                if _covers(keys, start) and _covers(other, start):
                    writes[number] = other
        return writes

    def defer_ranges(self) -> None:
        """Replaces each `partial` range by a read of one key, so that it can be read from the history later.

        A range stays whole if it would see a key that the transaction puts before it and changes again after
        it. The history does not have that state of the key.
        """
        for number, request in list(self.partial.items()):
            later = [keys for at, keys in self.writes_into(request).items() if at > number]
            puts = [operation["key"] for operation in self.operations[:number] if operation["op"] == "put"]
            if any(_covers(keys, key) for keys in later for key in puts):
                del self.partial[number]
            else:
                self.operations[number] |= span(request.key, b"")  # so the others keep their numbers

    def parts(self, number: int, result: Any) -> list[_Part]:
        """Splits a `partial` range into parts, each with the revision at which it looks as the range saw it.

        That is the transaction's revision, or the one before it where a later operation has changed keys.
        """
        request = self.partial[number]
        revision = result["revision"]
        whole = span(request.key, request.range_end)
        earlier = []
        later = []
        for at, keys in self.writes_into(request).items():
            if at < number:
                earlier.append(keys)
            elif self.operations[at]["op"] == "put" or result["responses"][at]["count"]:
                later.append(keys)
        if not (earlier and later):
            return [(whole, revision - 1 if later else revision)]
        bounds = {keys[side] for keys in (whole, *earlier, *later) for side in ("start", "end")}
        parts = []
        starts = sorted(bound for bound in bounds if _covers(whole, bound))
        for start, end in pairwise([*starts, whole["end"]]):
            is_changed_later = any(_covers(keys, start) for keys in later)
            is_deleted = is_changed_later and any(_covers(keys, start) for keys in earlier)
            if not is_deleted:
                parts.append(({"start": start, "end": end}, revision - 1 if is_changed_later else revision))
        return parts


def _without_swap_files(request: Any, rows: list[Row]) -> list[Row]:
    """Returns the rows of a transaction's range as `etcd.range` would."""
    is_for_one_key = request.range_end in (b"", request.key + b"\0")
    if is_for_one_key:
        return rows
    return [row for row in rows if not is_swap_file(row[KEY], row[_ATTRIBUTES])]


def _is_read_only(txn: Any) -> bool:
    return all(
        _is_read_only(op.request_txn) if op.HasField("request_txn") else op.HasField("request_range")
        for op in (*txn.success, *txn.failure)
    )


def _needs_reads(operation: Any) -> bool:
    """Returns whether an operation can only be sent to the store after reading from it."""
    put = operation.request_put
    is_old = operation.request_range.revision > 0
    keeps_part = put.ignore_value or put.ignore_lease
    return bool(operation.HasField("request_txn") or keeps_part or is_old or put.lease < 0)


class KeyService:
    def __init__(self, link: DaemonLink) -> None:
        self._link = link

    async def range(self, request: Any) -> Any:
        requests.check_range(request)
        return await self._range(request, max(request.revision, 0))

    async def _range(self, request: Any, revision: int) -> Any:
        return await self._range_of_parts(request, [(span(request.key, request.range_end), revision)])

    async def _range_of_parts(
        self, request: Any, parts: Sequence[_Part], *, is_committed: bool = False
    ) -> Any:
        needed = requests.rows_needed(request)
        is_by_value = request.sort_target == pb.SortTarget.VALUE
        # A short page of a sorted or filtered range is chosen first, and then its values are read.
        is_chosen = needed is None and 0 < request.limit <= _CHOSEN_KEYS_MAX and not is_by_value
        keys_only = is_chosen or (request.keys_only and not is_by_value)
        received = _Rows(is_committed=is_committed)
        count = 0
        newest = 0
        for keys, revision in parts:
            rows, result = await self._read(
                keys,
                revision,
                is_committed=is_committed,
                rows=None if needed is None else max(needed - count, 0),
                keys_only=keys_only,
                serializable=request.serializable or bool(newest),  # one barrier is enough
            )
            received.add(rows)
            count += result["count"]
            newest = result["revision"]
        response = requests.range_response(request, received.of[0], count)
        if is_chosen and not request.keys_only:
            values = _Rows(is_committed=is_committed)
            for pair in response.kvs:
                read_at = next(revision for keys, revision in parts if _covers(keys, pair.key)) or newest
                rows, _ = await self._read(span(pair.key, b""), read_at, serializable=True)
                values.add(rows)  # which raises if the response gets too large
                pair.value = rows[0][VALUE]
        response.header.CopyFrom(self._link.header(newest))
        return response

    async def _read(
        self, keys: dict[str, Any], revision: int, *, is_committed: bool = False, **options: Any
    ) -> tuple[list[Row], Any]:
        received = _Rows(is_committed=is_committed)
        params = {"revision": revision, "rows": None, "keys_only": False, "serializable": False}
        result = await self._link.call("etcd.range", params | keys | options, received.add)
        return result["records"] or received.of[0], result

    async def put(self, request: Any) -> Any:
        if request.prev_kv or request.ignore_value or request.ignore_lease or request.lease < 0:
            response = await self.txn(pb.TxnRequest(success=[{"request_put": request}]))
            return response.responses[0].response_put
        requests.check_key(request)
        put = {"op": "put", "key": request.key, "value": request.value, "lease": request.lease}
        result = await self._link.call("etcd.txn", {"then": [put]})
        return pb.PutResponse(header=self._link.header(result["revision"]))

    async def delete_range(self, request: Any) -> Any:
        response = await self.txn(pb.TxnRequest(success=[{"request_delete_range": request}]))
        return response.responses[0].response_delete_range

    async def compact(self, request: Any) -> Any:
        revision = await self._link.call("etcd.compact", {"revision": request.revision})
        return pb.HeaderResponse(header=self._link.header(revision))

    async def txn(self, request: Any) -> Any:
        requests.check_txn(request)
        compares = [requests.store_compare(compare) for compare in request.compare]
        is_read_only = _is_read_only(request)
        if is_read_only or None in compares or any(map(_needs_reads, (*request.success, *request.failure))):
            return await self._planned_txn(request, is_read_only=is_read_only)
        success = _Plan()
        failure = _Plan()
        if_so = [await self._add(success, operation) for operation in request.success]
        if_not = [await self._add(failure, operation) for operation in request.failure]
        try:
            await self._prepare(success)
            await self._prepare(failure)
        except EtcdError:  # only the branch that runs must fit, and planning finds out which that is
            return await self._planned_txn(request, is_read_only=False)
        succeeded, outcome = await self._commit(compares, success, failure)
        responses = [respond(outcome) for respond in (if_so if succeeded else if_not)]
        return pb.TxnResponse(header=outcome.header, succeeded=succeeded, responses=responses)

    async def _planned_txn(self, request: Any, *, is_read_only: bool) -> Any:
        operations = (*request.success, *request.failure)
        serializable = bool(operations) and all(op.request_range.serializable for op in operations)
        for _ in range(TXN_ATTEMPTS_MAX):
            _, newest = await self._read(span(b"\0", b""), 0, serializable=serializable)  # for its revision
            plan = _Plan(newest["revision"], is_read_only=is_read_only)
            respond = await self._add_txn(plan, request)
            succeeded = True
            outcome = _Outcome(self._link.header(plan.revision), {}, (), {})
            if plan.operations:
                await self._prepare(plan)
                succeeded, outcome = await self._commit(plan.guards, plan, _Plan())
            if succeeded:
                response = respond(outcome).response_txn
                response.header.CopyFrom(outcome.header)
                return response
        raise EtcdError(StatusCode.ABORTED, "aspenfs: the keys of this transaction change too often")

    async def _prepare(self, plan: _Plan) -> None:
        """Defers the plan's partial ranges. Raises EtcdError if its response would be too large now."""
        plan.defer_ranges()
        size = plan.read_bytes
        if size + plan.key_count * _ROW_BYTES_MAX <= RESPONSE_BYTES_MAX:
            return
        for number, operation in enumerate(plan.operations):
            if number in plan.partial:
                size += _size_of_range(await self._range(plan.partial[number], 0))
            elif operation["op"] == "range":
                size += await self._size_now({"start": operation["start"], "end": operation["end"]})
            elif operation["op"] == "get":
                size += await self._size_now(span(operation["key"], b""))
            _check_size(size)

    async def _size_now(self, keys: dict[str, Any]) -> int:
        rows, _ = await self._read(keys, 0, serializable=True)
        return _size_of_rows(rows)

    async def _commit(self, compares: list[Any], then: _Plan, else_: _Plan) -> tuple[bool, _Outcome]:
        if max(len(compares), len(then.operations), len(else_.operations)) > TXN_OPS_MAX:
            raise unimplemented(f"a transaction that takes more than {TXN_OPS_MAX} compares or operations")
        received = _Rows(is_committed=True)
        result = await self._link.call(
            "etcd.txn",
            {"compares": compares, "then": then.operations, "else": else_.operations},
            lambda item: received.add(item["records"], item["response"]),
        )
        ran = then if result["succeeded"] else else_
        deferred = {number: await self._deferred_range(ran, number, result) for number in ran.partial}
        return result["succeeded"], _Outcome(
            self._link.header(result["revision"]), received.of, result["responses"], deferred
        )

    async def _deferred_range(self, plan: _Plan, number: int, result: Any) -> Any:
        request = plan.partial[number]
        revision = result["revision"]
        try:
            return await self._range_of_parts(request, plan.parts(number, result), is_committed=True)
        except errors.AspenError as error:  # its own code would mean that nothing was written
            text = (
                f"aspenfs: the transaction ran at revision {revision}, but its "
                f"range could not be read: {error}"
            )
            raise EtcdError(StatusCode.UNKNOWN, text) from None

    # --- planning ---

    async def _add(self, plan: _Plan, operation: Any) -> _Respond:
        match operation.WhichOneof("choice"):
            case "request_range":
                return await self._add_range(plan, operation.request_range)
            case "request_put":
                return await self._add_put(plan, operation.request_put)
            case "request_delete_range":
                return await self._add_delete(plan, operation.request_delete_range)
            case _:
                return await self._add_txn(plan, operation.request_txn)

    async def _add_range(self, plan: _Plan, request: Any) -> _Respond:
        """Adds a range to a plan. One of an old revision, or in a read-only transaction, is read at once."""
        read = None
        if request.revision > 0 or plan.is_read_only:
            read = await self._range(request, request.revision if request.revision > 0 else plan.revision)
            plan.read_bytes += _size_of_range(read)
            _check_size(plan.read_bytes)
        else:
            number = plan.add("range", **span(request.key, request.range_end))
            key_count = await self._count_keys(request)
            plan.key_count += key_count
            wants_only_part = request.limit > 0 or request.keys_only or request.count_only
            if wants_only_part and key_count > _WHOLE_KEYS_MAX:
                plan.partial[number] = request

        def respond(outcome: _Outcome) -> Any:
            response = outcome.deferred.get(number) if read is None else read
            if response is None:
                rows = _without_swap_files(request, outcome.rows[number])
                response = requests.range_response(request, rows, len(rows))
            response.header.CopyFrom(outcome.header)
            return pb.ResponseOp(response_range=response)

        return respond

    async def _count_keys(self, request: Any) -> int:
        """Returns the number of keys in a request's range. One key is taken to exist, which saves a read."""
        if not request.range_end:
            return 1
        _, counted = await self._read(span(request.key, request.range_end), 0, rows=0, serializable=True)
        return int(counted["count"])

    async def _add_put(self, plan: _Plan, request: Any) -> _Respond:
        value = request.value
        lease = request.lease
        if lease < 0:
            raise errors.LeaseNotFound(f"lease {lease}")
        if request.ignore_value or request.ignore_lease:
            rows, _ = await self._read(span(request.key, b""), plan.revision, serializable=True)
            if not rows:
                raise invalid("key not found")
            plan.guards.append(requests.unchanged(rows[0]))
            value = rows[0][VALUE] if request.ignore_value else value
            lease = rows[0][LEASE] if request.ignore_lease else lease
        number = None
        if request.prev_kv:
            number = plan.add("get", key=request.key)
            plan.key_count += 1
        plan.add("put", key=request.key, value=value, lease=lease)

        def respond(outcome: _Outcome) -> Any:
            rows = [] if number is None else outcome.rows[number]
            previous = key_value(rows[0]) if rows else None
            return pb.ResponseOp(response_put=pb.PutResponse(header=outcome.header, prev_kv=previous))

        return respond

    async def _add_delete(self, plan: _Plan, request: Any) -> _Respond:
        keys = span(request.key, request.range_end)
        read = None
        if request.prev_kv:
            read = plan.add("range", **keys)
            plan.key_count += await self._count_keys(request)
        number = plan.add("delete_range", **keys)

        def respond(outcome: _Outcome) -> Any:
            previous = [] if read is None else [key_value(row) for row in outcome.rows[read]]
            deleted = outcome.counts[number]["count"]
            response = pb.DeleteRangeResponse(header=outcome.header, deleted=deleted, prev_kvs=previous)
            return pb.ResponseOp(response_delete_range=response)

        return respond

    async def _add_txn(self, plan: _Plan, request: Any) -> _Respond:
        succeeded = True
        for compare in request.compare:
            succeeded = succeeded and await self._evaluate(plan, compare)
        parts = [await self._add(plan, op) for op in (request.success if succeeded else request.failure)]
        return lambda outcome: pb.ResponseOp(
            response_txn=pb.TxnResponse(
                header={}, succeeded=succeeded, responses=[part(outcome) for part in parts]
            )
        )

    async def _evaluate(self, plan: _Plan, compare: Any) -> bool:
        """Returns whether a compare holds for all keys of its range, and adds guards that keep it so.

        As in etcd, the compares of nested transactions see the state before the outermost one.
        """
        keys = span(compare.key, compare.range_end)
        keys_only = compare.target != pb.CompareTarget.VALUE
        # The store evaluates the guards on all keys, so they could never hold without the swap files.
        rows, _ = await self._read(
            keys, plan.revision, keys_only=keys_only, serializable=True, swap_files=True
        )
        for row in rows:
            if not requests.holds(compare, row):
                plan.guards.append(requests.unchanged(row))
                return False
        if len(rows) > 1:  # the compare holds for any of these keys, as long as one is left
            none_newer = {"target": "mod", **keys, "operator": "<", "operand": plan.revision + 1}
            plan.guards += requests.unchanged(rows[0]), none_newer
            return True
        # Each key must be unchanged, and each gap around the keys must still be empty.
        start = keys["start"]
        for row in rows:
            if start < row[KEY]:
                plan.guards.append({"target": "empty", "start": start, "end": row[KEY]})
            plan.guards.append(requests.unchanged(row))
            start = row[KEY] + b"\0"
        if start != keys["end"]:
            plan.guards.append({"target": "empty", "start": start, "end": keys["end"]})
        return bool(rows) or requests.holds(compare, None)
