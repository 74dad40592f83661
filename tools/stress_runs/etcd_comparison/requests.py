"""Random requests to etcd's JSON gateway, about so few keys and leases that they often meet."""

import random
from collections.abc import Sequence
from typing import Any

from aspenfs.limits import KEY_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX

KEYS = (b"a", b"/a", b"a/", b"a/b", b"a/b/c", b"ab", b"b", b"c%", b"..", b"\0", b"a\0", b"\xff", b"\xff\xff")
VALUES = (b"", b"1", b"2", b"10", b"\0\xff", b"x" * 100)
LEASES = (1, 2, 2**63 - 1)
FUTURE = 10**12  # a revision that neither server reaches

Request = tuple[str, dict[str, Any]]

# Each is sent once, to servers without keys and leases.
EDGES: Sequence[Request] = (
    ("kv/put", {"key": b"k" * KEY_BYTES_MAX, "value": bytes(VALUE_BYTES_MAX)}),
    ("kv/put", {"key": b"k" * (KEY_BYTES_MAX + 1)}),
    ("kv/put", {"key": b"a", "value": bytes(VALUE_BYTES_MAX + 1)}),
    ("kv/put", {"key": b"a", "value": bytes(VALUE_BYTES_MAX * 7 // 4)}),
    ("kv/put", {"key": b"a", "lease": -1}),
    ("kv/put", {"key": b"a", "lease": 1, "ignore_value": True}),
    ("kv/range", {"key": b"k" * 5000}),
    ("kv/range", {"key": b"a", "range_end": b"k" * 5000}),
    ("kv/range", {"key": b"a", "revision": -1, "limit": -1}),
    ("kv/range", {"key": b"a", "rangeEnd": b"b", "countOnly": True, "sort_order": 2}),
    ("kv/deleterange", {"key": b"k" * 5000}),
    ("kv/txn", {}),
    ("kv/txn", {"success": [{}]}),
    *(
        ("kv/txn", {"success": [{"request_put": {"key": b"%d" % number}} for number in range(count)]})
        for count in (TXN_OPS_MAX, TXN_OPS_MAX + 1)
    ),
    ("kv/txn", {"compare": [{"key": b"a"}] * (TXN_OPS_MAX + 1)}),
    ("kv/compaction", {"revision": FUTURE}),
    *(("lease/grant", {"ID": 1, "TTL": ttl}) for ttl in (-1, 0, 1, 9_000_000_000, 9_000_000_001)),
    ("lease/grant", {"ID": -5, "TTL": 600}),
    *((f"lease/{verb}", {"ID": id_}) for verb in ("revoke", "timetolive", "keepalive") for id_ in (0, -5)),
    *((f"kv/lease/{verb}", {"ID": 1}) for verb in ("revoke", "timetolive")),
    ("kv/lease/leases", {}),
    ("maintenance/alarm", {}),
    ("auth/authenticate", {"name": "ann", "password": "secret"}),
    ("lock/unlock", {"key": b"a"}),
    ("election/leader", {"name": b"a"}),
)

# Branches that change a key twice, which etcd allows with a deletion up to the end, or in nested
# transactions. The key b exists.
_DELETE = {"request_delete_range": {"key": b"b", "range_end": b"\0"}}
_PUTS = [{"request_put": {"key": key, "value": b"new"}} for key in (b"a", b"b", b"c")]
_NESTED = [{"request_txn": {"success": some}} for some in (_PUTS, [{"request_delete_range": {"key": b"b"}}])]
CHANGED_TWICE = ([*_PUTS, _DELETE], [_DELETE, *_PUTS], _NESTED)


class Requests:
    """Makes requests. `revisions` are those of etcd that they may name, and the caller adds to them."""

    def __init__(self, generator: random.Random, revisions: list[int]) -> None:
        self._random, self._revisions = generator, revisions

    def any(self) -> Request:
        lease = {"ID": self._random.choice(LEASES)}
        choices = (
            (25, "kv/put", self._put),
            (25, "kv/range", self.range),
            (6, "kv/deleterange", self._delete),
            (25, "kv/txn", self._txn),
            (5, "lease/grant", lambda: lease | {"TTL": self._random.choice((600, 3600))}),
            (2, "lease/revoke", lambda: lease),
            (2, "lease/keepalive", lambda: lease),
            (3, "lease/timetolive", lambda: lease | self._some(keys=(0.7, True))),
            (1, "lease/leases", dict),
            (5, "watch", self.watch),
        )
        ((_, path, make),) = self._random.choices(choices, [choice[0] for choice in choices])
        return path, make()

    def _some(self, **fields: tuple[Any, ...]) -> dict[str, Any]:
        """Each field is given as its probability and its possible values."""
        return {
            name: self._random.choice(values)
            for name, (chance, *values) in fields.items()
            if self._random.random() < chance
        }

    def _keys(self, ranges: float) -> dict[str, Any]:
        key = self._some(key=(0.99, *KEYS))
        following = key.get("key", b"a")[:-1] + b"\xff"
        return key | self._some(range_end=(ranges, b"\0", b"\0", following, self._random.choice(KEYS)))

    def _revision(self) -> int:
        return FUTURE if self._random.random() < 0.05 else self._random.choice(self._revisions[-12:])

    def _put(self) -> dict[str, Any]:
        return self._keys(0) | self._some(
            value=(0.85, *VALUES),
            lease=(0.2, *LEASES),
            prev_kv=(0.4, True),
            ignore_value=(0.05, True),
            ignore_lease=(0.05, True),
        )

    def range(self) -> dict[str, Any]:
        bounds = (f"{side}_{kind}_revision" for side in ("min", "max") for kind in ("mod", "create"))
        return self._keys(0.75) | self._some(
            limit=(0.35, 1, 2, 3, 100),
            revision=(0.2, self._revision()),
            sort_order=(0.3, "NONE", "ASCEND", "DESCEND"),
            sort_target=(0.3, "KEY", "VERSION", "CREATE", "MOD", "VALUE"),
            serializable=(0.1, True),
            keys_only=(0.15, True),
            count_only=(0.1, True),
            **{name: (0.07, self._revision()) for name in bounds},
        )

    def _delete(self) -> dict[str, Any]:
        return self._keys(0.25) | self._some(prev_kv=(0.5, True))

    def _compare(self) -> dict[str, Any]:
        target, field, operands = self._random.choice(
            (
                ("VERSION", "version", (0, 1, 2)),
                ("CREATE", "create_revision", (0, self._revision())),
                ("MOD", "mod_revision", (0, self._revision())),
                ("VALUE", "value", VALUES),
                ("LEASE", "lease", (0, *LEASES)),
            )
        )
        result = self._random.choice(("EQUAL", "NOT_EQUAL", "LESS", "GREATER"))
        return self._keys(0.1) | {"target": target, "result": result, field: self._random.choice(operands)}

    def _txn(self, depth: int = 0) -> dict[str, Any]:
        def operation() -> dict[str, Any]:
            makers = {"put": self._put, "range": self.range, "delete_range": self._delete}
            (kind,) = self._random.choices([*makers, "txn"], (10, 6, 4, 0 if depth > 1 else 1))
            return {f"request_{kind}": self._txn(depth + 1) if kind == "txn" else makers[kind]()}

        return {
            name: [make() for _ in range(self._random.choice(counts))]
            for name, make, counts in (
                ("compare", self._compare, (0, 1, 1, 2)),
                ("success", operation, (0, 1, 2, 3)),
                ("failure", operation, (0, 1, 2)),
            )
        }

    def watch(self) -> dict[str, Any]:
        options = self._some(
            start_revision=(0.5, self._random.choice(self._revisions)),
            prev_kv=(0.5, True),
            filters=(0.3, ["NOPUT"], ["NODELETE"]),
            watch_id=(0.2, 7),
        )
        return {"create_request": {"key": self._random.choice(KEYS)} | self._keys(0.7) | options}
