"""Deduplication of retried transactions: the state keeps each client's last result.

A client numbers its transactions from 1 and has one in flight at a time. A retry of the last number gets the
original result. A lower number is refused, because its result is gone and it must not be applied twice. A
transaction that ended in an error changed nothing and is not recorded. Rows expire by log index, so all nodes
drop them at the same entry; a second row, ordered by index, finds the expired ones.

A busy cluster passes that many entries within a client's timeout. So from level 5 on a row also stays for
`DEDUP_S`, by the clocks of the proposers. A wrong clock can take only this addition away.

Rows: client -> msgpack (sequence, revision, succeeded, responses); (index, client) -> time in ns, or nothing.
"""

from itertools import islice
from typing import Any

import msgpack

from aspenfs import errors
from aspenfs.limits import DEDUP_RESULT_BYTES_MAX, DEDUP_REVISIONS, DEDUP_S
from aspenfs.state_machine import keys, levels
from aspenfs.state_machine.state import Effect, State, internal
from aspenfs.state_machine.types import Record, TxnResult

_GET, _RANGE = 1, 2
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
    last, revision, succeeded, responses = msgpack.unpackb(row.value)
    if sequence > last:
        return None
    if sequence < last:
        raise errors.Stale(f"transaction {sequence} of this client is older than its last, {last}")
    return TxnResult(revision, succeeded, [_loaded(response) for response in responses])


def remembered(
    state: State, index: int, client: bytes, sequence: int, result: TxnResult, time_ns: int = 0
) -> list[Effect]:
    """Returns the effects that record `result` and delete expired rows. Raises TxnTooLarge for a
    huge result.
    """
    responses = [_stored(response) for response in result.responses]
    value = msgpack.packb((sequence, result.revision, result.succeeded, responses))
    if len(value) > DEDUP_RESULT_BYTES_MAX:
        raise errors.TxnTooLarge(f"a result of {len(value)} bytes cannot be kept for a retry")
    effects: list[Effect] = []
    row = state.get(keys.CLIENT + client)
    if row is not None:
        effects.append((_at(row.mod_revision, client), None))
    due = state.items(keys.CLIENT_AT, _at(max(index - DEDUP_REVISIONS + 1, 0), b""))
    for key, mark in islice(due, _EXPIRED_AT_ONCE):
        expired = key[len(keys.CLIENT_AT) + 8 :]
        is_recent = mark.value and abs(time_ns - int.from_bytes(mark.value, "big")) < DEDUP_S * 10**9
        if expired != client and not is_recent:
            effects += ((key, None), (keys.CLIENT + expired, None))
    effects.append((keys.CLIENT + client, internal(index, value)))
    stamp = keys.pack_u64(time_ns) if levels.in_force(state) >= levels.TIMED_DEDUP else b""
    effects.append((_at(index, client), internal(index, stamp)))
    return effects


def _at(index: int, client: bytes) -> bytes:
    return keys.CLIENT_AT + keys.pack_u64(index) + client


def _stored(response: Any) -> Any:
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
