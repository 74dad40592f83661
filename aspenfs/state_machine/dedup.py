"""Deduplication of retried transactions: the state keeps each client's last result.

A client numbers its transactions from 1 and has one in flight at a time. A retry of the last number gets the
original result. A lower number is refused, because its result is gone and it must not be applied twice. A
transaction that ended in an error changed nothing and is not recorded. Rows expire by log index, so all nodes
drop them at the same entry; a second row, ordered by index, finds the expired ones.

A busy cluster passes that many entries within a client's timeout. So from level 5 on a row also stays for
`DEDUP_S`, by the clocks of the proposers. A wrong clock can take only this addition away.

From level 5 on, a large result is not copied. The row has the operations up to the last read instead, and a
retry evaluates them again on the history, without their effects.

    client             msgpack (sequence, revision, succeeded, responses[, the operations before those])
    (index, client)    time in ns, or nothing
"""

from collections.abc import Iterator, Sequence
from itertools import compress, islice
from typing import Any

import msgpack

from aspenfs import errors
from aspenfs.limits import DEDUP_RESULT_BYTES_MAX, DEDUP_REVISIONS, DEDUP_S
from aspenfs.state_machine import keys, leases, levels, txn
from aspenfs.state_machine.history import history
from aspenfs.state_machine.state import Effect, State, internal
from aspenfs.state_machine.types import DELETE_RANGE, GET, RANGE, Operation, Record, TxnResult

# These are the tags of stored responses.
_GET = 1
_RANGE = 2
_EXPIRED_AT_ONCE = 4  # rows dropped by each entry that adds one, so the table shrinks back


def first_result(state: State, index: int, client: bytes, sequence: int) -> TxnResult | None:
    """Returns the recorded result of (client, sequence), or None if it is new. Raises Stale if it
    is too old.
    """
    row = state.get(keys.CLIENT + client)
    if row is None or (
        row.mod_revision + DEDUP_REVISIONS <= index and levels.in_force(state) < levels.TIMED_DEDUP
    ):
        return None
    last, revision, succeeded, responses, *operations = msgpack.unpackb(row.value)
    if sequence > last:
        return None
    if sequence < last:
        raise errors.Stale(f"transaction {sequence} of this client is older than its last, {last}")
    read: Sequence[Any] = ()
    if operations:
        if revision < history.compacted(state):
            raise errors.Stale(f"the transaction ran at revision {revision}, but what it read is compacted")
        try:
            result = txn.run(_Before(state, revision), revision, (), operations[0], ()).result
        except errors.Compacted:
            raise errors.Stale(
                f"the transaction ran at revision {revision}, but read an erased value"
            ) from None
        assert isinstance(result, TxnResult)
        read = result.responses
    return TxnResult(revision, succeeded, [*read, *map(_loaded, responses)])


class _Before:
    """The keys with history as entry `index` has found them. Other keys are absent, and each lease exists."""

    def __init__(self, state: State, index: int) -> None:
        self._state = state
        self._revision = index - 1

    def get(self, key: bytes) -> Record | None:
        if key[:2] in keys.HISTORY_KEYSPACES:
            return history.get_at(self._state, key, self._revision)
        if key[:2] == keys.LEASE:
            return leases.written(0, leases.Lease(0, 0, 0))[1]
        return self._state.get(key) if key == keys.LEVEL else None

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        if not keys.keyspace_with_history(start, end):
            return iter(())
        return history.items_at(self._state, start, end, self._revision, reverse=reverse)


def _has_history(operation: Operation) -> bool:
    """Whether the history has an operation's key or range, so that a retry can evaluate it again."""
    if operation[0] in (RANGE, DELETE_RANGE):
        return keys.keyspace_with_history(*operation[1:3])
    return operation[1][:2] in keys.HISTORY_KEYSPACES


def remembered(
    state: State,
    index: int,
    client: bytes,
    sequence: int,
    result: TxnResult,
    time_ns: int = 0,
    ran: Sequence[Operation] = (),
) -> list[Effect]:
    """Returns the effects that record the `result` of the operations `ran`, and delete expired rows. Raises
    TxnTooLarge for a large result that the history does not have.
    """
    responses = [_stored(response) for response in result.responses]
    value = msgpack.packb((sequence, result.revision, result.succeeded, responses))
    if len(value) > DEDUP_RESULT_BYTES_MAX:
        cause = f"a result of {len(value)} bytes cannot be kept for a retry"
        if not ran or not all(map(_has_history, compress(ran, result.responses))):
            raise errors.TxnTooLarge(cause)
        txn.require_large(state, cause)
        count = max(number for number, operation in enumerate(ran, 1) if operation[0] in (GET, RANGE))
        value = msgpack.packb((sequence, result.revision, result.succeeded, responses[count:], ran[:count]))
    effects: list[Effect] = []
    row = state.get(keys.CLIENT + client)
    if row is not None:
        effects.append((_at(row.mod_revision, client), None))
    due = state.items(keys.CLIENT_AT, _at(max(index - DEDUP_REVISIONS + 1, 0), b""))
    for key, mark in islice(due, _EXPIRED_AT_ONCE):
        expired = key[len(keys.CLIENT_AT) + 8 :]  # the client, which follows the index
        is_recent = mark.value and abs(time_ns - int.from_bytes(mark.value, "big")) < DEDUP_S * 10**9
        if expired != client and not is_recent:
            effects += ((key, None), (keys.CLIENT + expired, None))
    effects.append((keys.CLIENT + client, internal(index, value)))
    stamp = keys.pack_u64(time_ns) if levels.in_force(state) >= levels.TIMED_DEDUP else b""
    effects.append((_at(index, client), internal(index, stamp)))
    return effects


def _at(index: int, client: bytes) -> bytes:
    """Returns the key of a client's second row, which is ordered by the index of its last result."""
    return keys.CLIENT_AT + keys.pack_u64(index) + client


def _stored(response: Any) -> Any:
    """Tags a record or a list of rows, since msgpack makes arrays of both. `_loaded` reverses it."""
    if isinstance(response, Record):
        return (_GET, response)
    return (_RANGE, response) if isinstance(response, list) else response


def _loaded(stored: Any) -> Any:
    if not isinstance(stored, list):
        return stored
    kind, payload = stored
    if kind == _GET:
        return Record(*payload)
    return [(key, Record(*fields)) for key, fields in payload]
