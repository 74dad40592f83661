"""Transactions on keys, and the work on a prefix that takes several requests: following and deleting it."""

import time
from collections.abc import Callable, Iterator
from typing import Any, Final, Literal, NamedTuple, NewType

from aspenfs import errors
from aspenfs.client.connection import TRANSIENT, ControlClient, ControlResponse, KeyRecord, record
from aspenfs.state_machine.types import prefix_end

_RETRY_S: Final = 0.2

Data = str | bytes
Operator = Literal["=", "!=", "<", ">"]
Compare = NewType("Compare", dict[str, Any])
Operation = NewType("Operation", dict[str, Any])


def to_bytes(data: Data) -> bytes:
    """Returns text as UTF-8. Anything else is left for the daemon to check."""
    return data.encode() if isinstance(data, str) else data


def prefix_range(prefix: Data) -> dict[str, bytes]:
    """Returns `start` and `end` of the keys that begin with `prefix`."""
    return {"start": to_bytes(prefix), "end": prefix_end(to_bytes(prefix))}


class If:
    """Builds the compares of a transaction. An absent key has 0 for each number, and no value.

    With `prefix`, a compare must hold for each key that begins with `key`, or for an absent key if none does.
    """

    @staticmethod
    def exists(key: Data) -> Compare:
        return Compare({"target": "exists", "key": to_bytes(key)})

    @staticmethod
    def absent(key: Data) -> Compare:
        return Compare({"target": "absent", "key": to_bytes(key)})

    @staticmethod
    def empty(prefix: Data) -> Compare:
        return Compare({"target": "empty", **prefix_range(prefix)})

    @staticmethod
    def value(key: Data, operator: Operator, value: Data, *, prefix: bool = False) -> Compare:
        return _compare("value", key, operator, to_bytes(value), prefix)

    @staticmethod
    def mod_revision(key: Data, operator: Operator, revision: int, *, prefix: bool = False) -> Compare:
        return _compare("mod", key, operator, revision, prefix)

    @staticmethod
    def create_revision(key: Data, operator: Operator, revision: int, *, prefix: bool = False) -> Compare:
        return _compare("create", key, operator, revision, prefix)

    @staticmethod
    def version(key: Data, operator: Operator, version: int, *, prefix: bool = False) -> Compare:
        return _compare("version", key, operator, version, prefix)


def _compare(target: str, key: Data, operator: Operator, operand: bytes | int, prefix: bool) -> Compare:
    keys = prefix_range(key) if prefix else {"key": to_bytes(key)}
    return Compare({"target": target, **keys, "operator": operator, "operand": operand})


class Op:
    """Builds the operations of a transaction."""

    @staticmethod
    def put(key: Data, value: Data, *, lease: int = 0) -> Operation:
        return Operation({"op": "put", "key": to_bytes(key), "value": to_bytes(value), "lease": lease})

    @staticmethod
    def append(key: Data, value: Data) -> Operation:
        return Operation({"op": "append", "key": to_bytes(key), "value": to_bytes(value)})

    @staticmethod
    def delete(key: Data) -> Operation:
        return Operation({"op": "delete", "key": to_bytes(key)})

    @staticmethod
    def delete_prefix(prefix: Data) -> Operation:
        return Operation({"op": "delete_range", **prefix_range(prefix)})

    @staticmethod
    def get(key: Data) -> Operation:
        return Operation({"op": "get", "key": to_bytes(key)})

    @staticmethod
    def ls(prefix: Data, *, limit: int = 0) -> Operation:
        return Operation({"op": "range", **prefix_range(prefix), "limit": limit})


class OpResult(NamedTuple):
    """What one operation did. `key_count` counts the keys that it found or deleted; None for a write."""

    key_count: int | None
    records: list[KeyRecord]


class TxnResult(NamedTuple):
    """The outcome of a transaction, with a result for each operation of the branch that ran."""

    succeeded: bool
    revision: int
    results: list[OpResult]


def txn_result(answer: ControlResponse) -> TxnResult:
    """Decodes the answer to `kv.txn`."""
    result = answer.result
    results = [OpResult(response and response["count"], []) for response in result["responses"]]
    for item in answer.items:
        results[item["response"]].records.extend(map(record, item["records"]))
    return TxnResult(result["succeeded"], result["revision"], results)


def delete_in_steps(write: Callable[..., ControlResponse], prefix: bytes) -> Iterator[int]:
    """Deletes the keys that begin with `prefix`, and yields the number of those that each step deleted."""
    start = prefix
    more = True
    while more:
        result = write("kv.delete_range", start=start, end=prefix_end(prefix)).result
        start = result["next"]
        more = result["more"]
        yield result["deleted"]


def follow_records(
    client: ControlClient, prefix: bytes, *, is_patient: bool = False, tracks_rights: bool = False
) -> Iterator[dict[bytes, KeyRecord]]:
    """Yields the records below `prefix` by key, now and after each change, for ever. It changes the same
    dictionary again.

    It waits through outages after its first result, and with `is_patient` from the start. With
    `tracks_rights` it also reads the keys again when a mode or an owner changes which of them the user sees.
    """
    end = prefix_end(prefix)
    records = None
    while True:
        try:
            revision = client.call("kv.range", start=prefix, end=end, limit=1).result["revision"]
            former, records = records, {row.key: row for row in client.range(prefix, end, revision=revision)}
            is_patient = True
            if records != former:
                yield records
            # Progress would wake every follower; reading the keys again after Compacted is cheaper.
            for _, events in client.watch(
                prefix, end, from_revision=revision + 1, progress=False, tracks_rights=tracks_rights
            ):
                for key, changed in events:
                    if changed is None:
                        records.pop(key, None)
                    else:
                        records[key] = changed
                if events:
                    yield records
        except errors.Compacted:
            time.sleep(_RETRY_S)
        except TRANSIENT as error:
            if not is_patient:
                raise
            client.pause(error)
