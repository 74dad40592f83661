"""The methods `kv.*` and `lease.*` of the control socket: checks requests, calls the store, and encodes the
results.

It defines the wire form of compares and operations (`docs/dev/design/control-socket.md`); that of records is
in `control/key_record.py`. Clients see user keys only; in the store these have the prefix `k/`. Every write
waits until it is committed, and every read for a barrier. Long results are sent in pages that fit a frame,
and other tasks run between two pages.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from itertools import chain, islice
from typing import Any

import trio

from aspenfs import errors
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.control.command import (
    Call,
    Command,
    Cursor,
    ItemSubscription,
)
from aspenfs.control.key_record import WIRE_SIZE, WireRecord, wire_record
from aspenfs.control.protocol import NUMBER_MAX
from aspenfs.features.kv.tree.attributes import FILE_MODE, stamp
from aspenfs.limits import (
    CONTROL_DELETE_KEYS,
    CONTROL_PAGE_BYTES,
    CONTROL_PAGE_KEYS,
    CONTROL_PROGRESS_SECONDS,
    KEY_BYTES_MAX,
    MIB,
    TXN_OPS_MAX,
)
from aspenfs.seams import Clock
from aspenfs.state_machine import types
from aspenfs.state_machine.history.history import check_value
from aspenfs.state_machine.key_files.new_modes import NEW_MODE
from aspenfs.state_machine.key_files.symlinks import MODE, as_regular_file
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import REVISION, Dedup, Store
from aspenfs.state_machine.types import Attributes, Compare, Event, Operation, Record, TxnResult

CONTROL_DELETE_BYTES = 4 * MIB  # of values, after which a step of a deletion ends: history copies them
KEYS_END = types.prefix_end(KEYS)
_PREFIX_BYTES = len(KEYS)
_READS = (types.GET, types.RANGE)
_OPERATORS = {"=": types.EQUAL, "!=": types.NOT_EQUAL, "<": types.LESS, ">": types.GREATER}
_TARGETS = {
    "value": types.VALUE,
    "create": types.CREATE_REVISION,
    "mod": types.MOD_REVISION,
    "version": types.VERSION,
}

StoredKey = tuple[bytes, Record | None]  # a key with its prefix `k/`, and its row if it exists


def _spans_several_keys(params: Mapping[str, object]) -> bool:
    start = params.get("start")
    is_one_key = isinstance(start, bytes) and params.get("end") == start + b"\0"
    return not is_one_key


def kv_commands(
    store: Store, clock: Clock, mode: int | None = None, new_mode: int = FILE_MODE
) -> dict[str, Command]:
    """Returns the methods. With `mode`, each key that they write gets these permission bits. `new_mode` is
    only for the keys that they create.
    """
    keys = KeyMethods(store, clock, mode, new_mode)
    leases = _Leases(store)
    return {
        "kv.range": Command(keys.range, slow=_spans_several_keys),
        "kv.txn": Command(keys.txn, ordered=True, fast_path=keys.start_txn),
        "kv.delete_range": Command(keys.delete_range, ordered=True),
        "kv.compact": Command(keys.compact, slow=True, audited=True),
        "kv.watch": Command(keys.watch, lasting=True),
        "lease.grant": Command(leases.grant, ordered=True, small=True),
        "lease.keepalive": Command(leases.keepalive, ordered=True, small=True),
        "lease.revoke": Command(leases.revoke, ordered=True, small=True, slow=True),
        "lease.list": Command(leases.list, slow=True),
    }


# --- checking of parameters ---


def param[T](params: Mapping[str, Any], name: str, kind: type[T], default: T | None = None) -> T:
    value = params.get(name, default)
    if type(value) is not kind:
        raise errors.InvalidArgument(f"{name} must be {kind.__name__}, not {type(value).__name__}")
    return value


def int_param(params: Mapping[str, Any], name: str, default: int | None = None) -> int:
    value = param(params, name, int, default)
    if not 0 <= value <= NUMBER_MAX:
        raise errors.InvalidArgument(f"{name} must be 0 to {NUMBER_MAX}, not {value}")
    return value


def umask_of(params: Mapping[str, Any]) -> int:
    """Returns the permission bits that a transaction withholds from the keys that it creates."""
    return int_param(params, "umask", 0)


def _key(params: Mapping[str, Any]) -> bytes:
    """Returns the store's key for the parameter `key`. Raises InvalidArgument if it is too long.

    The store refuses an empty key itself, but would include the prefix `k/` in the length that it reports.
    """
    key = param(params, "key", bytes)
    if len(key) > KEY_BYTES_MAX:
        raise errors.InvalidArgument(f"the key is too long: {len(key)} bytes, the limit is {KEY_BYTES_MAX}")
    return KEYS + key


def key_range(params: Mapping[str, Any]) -> tuple[bytes, bytes]:
    """Returns the store's range [start, end) for a request. An empty `end` stands for the end of the user
    keys.
    """
    if "key" in params:  # ignoring it would make the range that of all keys
        raise errors.InvalidArgument("a range must be given by start and end, not by key")
    start, end = param(params, "start", bytes, b""), param(params, "end", bytes, b"")
    return KEYS + start, KEYS + end if end else KEYS_END


def _compare(body: Any) -> Compare:
    if not isinstance(body, dict):
        raise errors.InvalidArgument("a compare must be a map")
    target = param(body, "target", str)
    if target == "exists":
        return types.exists(_key(body))
    if target == "absent":
        return types.absent(_key(body))
    if target == "empty":
        return types.range_empty(*key_range(body))
    operator = _OPERATORS.get(param(body, "operator", str))
    if operator is None:
        raise errors.InvalidArgument(f"operator must be one of {' '.join(_OPERATORS)}")
    if target not in _TARGETS:
        raise errors.InvalidArgument(
            f"invalid target {target!r}: must be one of exists absent empty value create mod version"
        )
    operand = param(body, "operand", bytes) if target == "value" else int_param(body, "operand")
    if "start" in body and "key" not in body:
        return types.compare_each(*key_range(body), _TARGETS[target], operator, operand)
    return _TARGETS[target], operator, _key(body), operand


def _operation(body: Any) -> Operation:
    if not isinstance(body, dict):
        raise errors.InvalidArgument("an operation must be a map")
    match param(body, "op", str):
        case "put":
            return types.put(_key(body), param(body, "value", bytes), int_param(body, "lease", 0))
        case "append":
            return types.merge(_key(body), types.append(param(body, "value", bytes)))
        case "delete":
            return types.delete(_key(body))
        case "delete_range":
            return types.delete_range(*key_range(body))
        case "get":
            return types.get(_key(body))
        case "range":
            return types.range_(*key_range(body), int_param(body, "limit", 0))
        case other:
            raise errors.InvalidArgument(
                f"invalid op {other!r}: must be one of put append delete delete_range get range"
            )


def _several[T](params: Mapping[str, Any], name: str, read: Callable[[Any], T]) -> list[T]:
    """Parses the list of compares or operations in the parameter `name`, each by `read`."""
    if name not in params:
        return []
    bodies = params[name]
    if not isinstance(bodies, list):
        raise errors.InvalidArgument(f"{name} must be a list")
    if len(bodies) > TXN_OPS_MAX:
        raise errors.TxnTooLarge(f"{name!r} has too many items: {len(bodies)}, the limit is {TXN_OPS_MAX}")
    return [read(body) for body in bodies]


def dedup_of(params: Mapping[str, Any], client: bytes) -> Dedup | None:
    """Returns the id by which the store recognises a repeated write, or None if the request has no number."""
    sequence = int_param(params, "sequence", 0)
    return (client, sequence) if sequence else None


# --- answers ---


def _count(response: Any) -> dict[str, int] | None:
    """Encodes the response of a writing operation as {count}, or None if it has none."""
    return None if response is None else {"count": int(response)}


def _txn_result(result: TxnResult, responses: list[dict[str, int] | None]) -> dict[str, Any]:
    return {"revision": result.revision, "succeeded": result.succeeded, "responses": responses}


def pages(found: Iterable[StoredKey], *, keys_only: bool = False) -> Iterator[list[WireRecord]]:
    """Yields records in their wire form, in lists that fit a frame. It reads no further than the page that it
    yields.
    """
    page: list[WireRecord] = []
    size = 0
    for key, record in found:
        page.append(wire_record(key[_PREFIX_BYTES:], record, keys_only=keys_only))
        size += len(key) + (0 if record is None or keys_only else len(record.value))
        if len(page) == CONTROL_PAGE_KEYS or size >= CONTROL_PAGE_BYTES:
            yield page
            page = []
            size = 0
    if page:
        yield page


class KeyMethods:
    """The methods `kv.*`, without any check of rights. `user_rpc.py` wraps them for other users."""

    def __init__(
        self, store: Store, clock: Clock, mode: int | None = None, new_mode: int = FILE_MODE
    ) -> None:
        self._store = store
        self._clock = clock
        self._new_mode = new_mode
        self._forced_mode = {} if mode is None else {MODE: mode}

    async def range(self, call: Call) -> Any:
        """Serves `kv.range`. Sends items {revision, records}, and returns {revision, count, more, snapshot}.

        All records are of one revision, unless that revision is compacted during a long listing. Then the
        listing continues with the newest state, and `snapshot` is false.
        """
        params = call.params
        start, end = key_range(params)
        limit = int_param(params, "limit", 0)
        requested_revision = int_param(params, "revision", 0)
        keys_only = param(params, "keys_only", bool, False)
        sizes_only = param(params, "sizes_only", bool, False)
        omits_values = keys_only or sizes_only
        revision = await self._store.barrier(REVISION)
        if requested_revision > revision:
            raise errors.FutureRevision(
                f"revision {requested_revision} does not exist yet; the newest is {revision}"
            )
        revision = requested_revision or revision
        is_one_revision = True
        count = 0
        while True:
            page_keys = min(limit - count, CONTROL_PAGE_KEYS) if limit else CONTROL_PAGE_KEYS
            if not page_keys:  # the limit is reached
                more = bool(self._store.range(start, end, limit=1, keys_only=True))
                break
            await call.wait_room()
            try:
                at = revision if is_one_revision else None
                rows, rest = self._store.page(start, end, page_keys, revision=at, keys_only=omits_values)
            except errors.Compacted:
                if requested_revision:
                    raise
                is_one_revision = False  # read this page again, and the rest, from the newest state
                continue
            count += len(rows)
            page = [
                wire_record(key[_PREFIX_BYTES:], record, keys_only=omits_values) for key, record, _ in rows
            ]
            if sizes_only and not keys_only:
                for wire, (_, record, size) in zip(page, rows, strict=True):
                    check_value(record)  # the size of an erased value is gone too
                    wire[WIRE_SIZE] = size
            if page:  # it is empty if all its keys were absent at that revision
                await call.item({"revision": revision, "records": page})
            del rows, page  # the wait for the next one may be long
            if rest is None:
                more = False
                break
            start = rest
            await trio.lowlevel.checkpoint()
        return {"revision": revision, "count": count, "more": more, "snapshot": is_one_revision}

    async def txn(self, call: Call) -> Any:
        """Serves `kv.txn`. Sends the records that reads found as items {response, records}, and returns
        {revision, succeeded, responses}.

        A response is the {count} of records found or keys deleted, or nil.
        """
        compares, then, else_ = self.transaction(call.params, umask_of(call.params))
        # The store keeps a write's result for a retry. A read can simply run again, and may be large.
        is_remembered = any(operation[0] not in _READS for operation in chain(then, else_))
        dedup = dedup_of(call.params, call.client) if is_remembered else None
        result = await self._store.txn(compares, then, else_, dedup=dedup)
        return await self.answer(call, result, then if result.succeeded else else_)

    async def answer(self, call: Call, result: TxnResult, ran: Sequence[Operation]) -> Any:
        """Waits for the commit of a transaction whose branch `ran`, and answers as `txn` describes."""
        call.accepted()
        await self._store.committed(result.revision)
        responses: list[dict[str, int] | None] = []
        read: dict[int, list[StoredKey]] = {}  # what each reading operation has found, by its position
        for number, (operation, response) in enumerate(zip(ran, result.responses, strict=True)):
            if operation[0] in _READS:
                read[number] = _found(operation, response)
                responses.append({"count": len(read[number])})
            else:
                responses.append(_count(response))
        if read:
            read_bytes = sum(len(key) + len(row.value) for key, row in chain(*read.values()) if row)
            with call.holding(read_bytes):
                for number, records in read.items():
                    for page in pages(records):
                        await call.item({"response": number, "records": page})
        return _txn_result(result, responses)

    def start_txn(self, params: Mapping[str, Any], client: bytes, done: Callable[[Any], None]) -> bool:
        """Starts a write-only transaction without a task. Returns False to leave the request to `txn`, which
        also reports invalid ones.
        """

        def answer(result: Any) -> None:
            try:
                if not isinstance(result, Exception):
                    result = _txn_result(result, list(map(_count, result.responses)))
            except TypeError as error:  # the remembered result of another transaction with that sequence
                result = error
            done(result)

        store = self._store
        if not isinstance(store, NodeStore) or store.alone:
            return False
        try:
            compares, then, else_ = self.transaction(params, umask_of(params))
            for operation in then + else_:
                if operation[0] in _READS:
                    return False
            return bool(then) and store.start_txn(compares, then, else_, dedup_of(params, client), answer)
        except errors.AspenError:
            return False

    def transaction(
        self, params: Mapping[str, Any], umask: int = 0
    ) -> tuple[list[Compare], list[Operation], list[Operation]]:
        """Parses a request into the store's compares and the two branches. Raises InvalidArgument."""
        compares = _several(params, "compares", _compare)
        then = _several(params, "then", _operation)
        else_ = _several(params, "else", _operation)
        new_mode = self._new_mode & ~umask
        return compares, self._stamped(then, new_mode), else_ and self._stamped(else_, new_mode)

    def _stamped(self, operations: Sequence[Operation], new_mode: int) -> list[Operation]:
        """Returns the operations with the current time added as the mtime that kv/ shows.

        A key keeps the mode and owner that it has in a mount, so a `put` becomes an `update`.
        """
        changes = stamp(self._clock.time_ns()) | self._forced_mode
        stamped: list[Operation] = []
        for operation in operations:
            if operation[0] == types.PUT:
                _, key, value, lease, _ = operation
                operation = types.update(key, value, lease, self._attributes(key, changes, new_mode))
            elif operation[0] == types.MERGE:
                _, key, edits = operation
                edit = types.set_attributes(self._attributes(key, changes, new_mode))
                operation = types.merge(key, *edits, edit)
            stamped.append(operation)
        return stamped

    def _attributes(self, key: bytes, changes: Attributes, new_mode: int) -> Attributes:
        """Returns all changes of attributes that go with a write of `key`."""
        attributes = {**as_regular_file(self._store, key), **changes}
        if new_mode == FILE_MODE:  # a key without a mode has this one
            return attributes
        attributes[NEW_MODE] = new_mode
        return attributes

    async def delete_range(self, call: Call) -> Any:
        """Deletes the first keys of a range in one transaction. Returns {revision, deleted, more, next}.

        The caller repeats it until `more` is false. So no transaction grows with the number of keys, and a
        retry after a lost reply can skip nothing. Passing `next` as the following `start` avoids scanning the
        deleted keys, whose tombstones remain until the state is written.
        """
        start, end = key_range(call.params)
        await self._store.barrier(REVISION)
        first = stop = start  # this step deletes the range [first, stop)
        batch_bytes = 0
        for key, record in islice(self._store.scan(start, end), CONTROL_DELETE_KEYS):
            if not batch_bytes:
                first = key
            stop = key + b"\0"
            batch_bytes += len(key) + len(record.value)
            if batch_bytes >= CONTROL_DELETE_BYTES:
                break
        began = self._store.revision
        dedup = dedup_of(call.params, call.client)
        result = await self._store.txn([], [types.delete_range(first, stop)], dedup=dedup)
        call.accepted()
        await self._store.committed(result.revision)
        if result.revision <= began:  # the remembered result of a repetition: these keys were not deleted
            stop = first
        more = bool(self._store.range(stop, end, limit=1, keys_only=True))
        return {
            "revision": result.revision,
            "deleted": result.responses[0],
            "more": more,
            "next": stop[_PREFIX_BYTES:],
        }

    async def compact(self, call: Call) -> Any:
        """Discards the history below `revision`, or all of it for 0.

        Returns {revision}, the oldest revision that can still be read.
        """
        store = self._store
        revision = int_param(call.params, "revision", 0)
        newest = await store.barrier(REVISION)
        if revision > newest:
            raise errors.FutureRevision(f"revision {revision} does not exist yet; the newest is {newest}")
        try:
            if not revision:
                with suppress(errors.Compacted):
                    await store.compact(newest)
                revision = min(newest + 1, store.revision)  # what `newest` has replaced can only go now
            await store.compact(revision)
        except errors.Compacted as error:
            revision = error.oldest
        await store.committed(store.revision)
        return {"revision": revision}

    async def watch(self, call: Call) -> Any:
        """Serves `kv.watch`. Sends items {revision, events, last}; an event is the new record, or a bare key
        for a deletion.

        The first item has no events, and gives the revision after which the watch begins. A revision with
        many events comes in several items; `last` is true in its last one. With `progress`, further items
        without events report that nothing has changed up to their revision. The watch ends with Lagged or
        Compacted, or by being cancelled.
        """
        start, end = key_range(call.params)
        begin = int_param(call.params, "from_revision", 0)
        reports = param(call.params, "progress", bool, False)
        if not begin:
            begin = await self._store.committed(self._store.revision) + 1
        await call.item({"revision": begin - 1, "events": [], "last": True})
        return ItemSubscription(KeyChanges(self._store, start, end, reports=reports), (begin, 0))


class KeyChanges:
    """Produces the items of one `kv.watch`.

    A cursor is the next revision to send, and the number of its events that are sent already. With `reports`,
    it also produces items that only report progress: at each compaction, and unless `is_periodic` is false,
    from time to time.
    """

    def __init__(
        self, store: Store, start: bytes, end: bytes, *, reports: bool, is_periodic: bool = True
    ) -> None:
        self._store = store
        self._range = (start, end)
        self._reports = reports
        self._is_periodic = is_periodic
        self.selection: Hashable = start, end, reports

    async def wait(self, position: Cursor) -> Cursor:
        """Waits until there is something to send at or after a cursor, and returns where that is."""
        next_revision, sent = position
        if sent:  # the rest of that revision is there already
            return position
        async with aclosing(self._store.watch(*self._range, from_revision=next_revision)) as batches:
            if not self._reports:
                return (await anext(batches)).revision, 0
            # Changes of other keys move the watch on too. That is the progress to report.
            while batches.next_revision == next_revision:
                with trio.move_on_after(CONTROL_PROGRESS_SECONDS) if self._is_periodic else nullcontext():
                    if batch := await batches.next_or_compaction():
                        return batch.revision, 0
            return batches.next_revision, 0

    async def read(self, position: Cursor) -> Iterator[tuple[object, Cursor]]:
        return self._items(*position)

    def _items(self, first: int, sent: int) -> Iterator[tuple[object, Cursor]]:
        """Yields each item that is ready from a cursor on, with the cursor that follows it."""
        batches = self._store.watch(*self._range, from_revision=first)  # dropping it ends it
        is_quiet = True
        for revision, all_events in iter(batches.poll, None):
            events = self._shown(all_events)
            if not events:
                continue
            for page in self._pages(islice(events, sent, None)):
                sent += len(page)
                is_last = sent == len(events)
                following = (revision + 1, 0) if is_last else (revision, sent)
                yield self._item(revision, page, is_last), following
            sent = 0
            is_quiet = False
        if is_quiet and self._reports:
            unread = batches.next_revision
            yield self._item(unread - 1, [], True), (unread, 0)

    def _shown(self, events: Sequence[Event]) -> Sequence[Event]:
        """Returns the events of one revision as this watch reports them."""
        return events

    def _item(self, revision: int, events: list[Any], is_last: bool) -> dict[str, Any]:
        return {"revision": revision, "events": events, "last": is_last}

    def _pages(self, events: Iterable[Event]) -> Iterator[list[Any]]:
        return pages((event.key, event.record) for event in events)


def _found(operation: Operation, response: Any) -> list[StoredKey]:
    """Returns the keys and rows in the response of a GET or RANGE operation."""
    if operation[0] == types.GET:
        return [] if response is None else [(operation[1], response)]
    return list(response)


class _Leases:
    def __init__(self, store: Store) -> None:
        self._store = store

    async def grant(self, call: Call) -> Any:
        """Grants a lease and returns {lease, ttl_ms}. The client chooses the id, so that it can retry after a
        lost reply.
        """
        ttl_ms = int_param(call.params, "ttl_ms")
        lease = await self._store.lease_grant(ttl_ms, int_param(call.params, "lease", 0))
        call.accepted()
        await self._store.committed(self._store.revision)
        return {"lease": lease, "ttl_ms": ttl_ms}

    async def keepalive(self, call: Call) -> Any:
        ttl_ms = await self._store.lease_keepalive(int_param(call.params, "lease"))
        call.accepted()
        await self._store.committed(self._store.revision)
        return {"ttl_ms": ttl_ms}

    async def revoke(self, call: Call) -> Any:
        await self._store.lease_revoke(int_param(call.params, "lease"))
        call.accepted()
        await self._store.committed(self._store.revision)
        return {}

    async def list(self, call: Call) -> Any:
        """Sends pages of [lease, ttl_ms, remaining_ms], and returns {count}. It omits the leases of mounts,
        which users must not end.
        """
        await self._store.barrier(REVISION)
        leases = self._store.leases(of_users=True)
        for first in range(0, len(leases), CONTROL_PAGE_KEYS):
            await call.item(leases[first : first + CONTROL_PAGE_KEYS])
        return {"count": len(leases)}
