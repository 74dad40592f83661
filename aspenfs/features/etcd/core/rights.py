"""Which capabilities of a policy each request needs (docs/reference/etcd.md).

A key is the path `keys/KEY`, as for the secrets engine of that name. A range counts as the longest prefix
that all its possible keys have, so the answer does not depend on which keys exist.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from aspenfs.limits import KEY_BYTES_MAX
from aspenfs.state_machine.types import prefix_end

PATH = "path"
PREFIX = "prefix"
LEASED = "leased"
# Maps a method of the daemon to its twin that checks a token first. The twins have names of their own, so
# that a daemon which would not check refuses them.
CHECKED_METHODS: Final = {"etcd.range": "etcd.checked_range", "etcd.txn": "etcd.checked_txn"}
WRITING_METHODS: Final = ("etcd.txn", "etcd.revoke")  # they carry the token that was checked for their call


class PathNeed(NamedTuple):
    """Capabilities that a request needs on a path, or on all paths with a prefix."""

    capabilities: str  # separated by spaces
    kind: str  # PATH or PREFIX
    path: bytes


class LeaseNeed(NamedTuple):
    """Capabilities that a request needs on each key of a lease."""

    capabilities: str
    kind: str  # LEASED, by which the daemon tells it from the other need
    lease: int


Need = PathNeed | LeaseNeed


def received(fields: Sequence[Any]) -> Need:
    """Returns the need that the server's process has sent to the daemon."""
    return LeaseNeed(*fields) if fields[1] == LEASED else PathNeed(*fields)


_LEASES: Final = PathNeed("update", PATH, b"etcd/leases")
_PUT: Final = "create update"  # both, since the key may come or go before the put is applied


def on_keys(capabilities: str, key: bytes, range_end: bytes = b"") -> PathNeed:
    """Returns the need for one key, or for the prefix that all keys of a range share.

    The range from app/a to app/c needs the prefix app/. Reading a range needs `list` too.
    """
    key = key[: KEY_BYTES_MAX + 1]
    if not range_end:
        return PathNeed(capabilities, PATH, b"keys/" + key)
    prefix_size = 0
    if range_end != b"\0":  # that means up to the last key
        differences = (at for at, (low, high) in enumerate(zip(key, range_end, strict=False)) if low != high)
        prefix_size = next(differences, len(key))
        if range_end == prefix_end(key[: prefix_size + 1]):  # as from app/ to app0, which share one more byte
            prefix_size += 1
    return PathNeed(capabilities.replace("read", "read list"), PREFIX, b"keys/" + key[:prefix_size])


def _on_contenders(capabilities: str, name: bytes) -> Need:
    """Returns the need for the keys below NAME/, of which each contender for a lock or election has one."""
    return on_keys(capabilities, name + b"/", name + b"0")


def _needs_of_txn(txn: Any) -> Iterator[Need]:
    for compare in txn.compare:
        yield on_keys("read", compare.key, compare.range_end)
    for operation in (*txn.success, *txn.failure):
        if field := operation.WhichOneof("choice"):
            # The field request_delete_range, for example, has a request of DeleteRange.
            method = field.removeprefix("request_").title().replace("_", "")
            yield from needs(method, getattr(operation, field))


def needs(method: str, request: Any) -> Iterator[Need]:
    """Yields what one request needs. Raises KeyError for a method that is not listed here.

    A write that returns former values needs the right to read them. A transaction needs the rights of both
    its branches, since either may run, and the right to read the keys that it compares.
    """
    match method:
        case "Range":
            yield on_keys("read", request.key, request.range_end)
        case "Put":
            yield on_keys(f"{_PUT} read" if request.prev_kv else _PUT, request.key)
            if request.lease:
                yield _LEASES
        case "DeleteRange":
            yield on_keys("delete read" if request.prev_kv else "delete", request.key, request.range_end)
        case "Txn":
            yield from _needs_of_txn(request)
        case "Compact":
            yield PathNeed("update", PATH, b"etcd/compaction")
        case "LeaseGrant" | "LeaseKeepAlive":
            yield _LEASES
        case "LeaseRevoke":
            yield _LEASES
            yield LeaseNeed("delete", LEASED, request.ID)
        case "LeaseTimeToLive":
            yield _LEASES
            if request.keys:
                yield LeaseNeed("read", LEASED, request.ID)
        case "LeaseLeases":
            yield _LEASES._replace(capabilities="read")
        case "Lock" | "Campaign":
            yield _on_contenders(f"{_PUT} delete read", request.name)
            yield _LEASES
        case "Unlock":
            yield on_keys("delete", request.key)
        case "Proclaim":
            yield on_keys(f"{_PUT} read", request.leader.key)
            yield _LEASES
        case "Resign":
            yield on_keys("delete read", request.leader.key)
        case "Leader" | "Observe":
            yield _on_contenders("read", request.name)
        case "MemberList" | "Status" | "Alarm":
            pass  # any valid token will do
        case _:
            raise KeyError(method)
