"""Stores the receipts of ended sessions, so that a client without a table of slots learns at any member what
became of its calls. A connection has no table if it began while the cluster had no space for one.

    f/a DIGEST    msgpack `Receipt`
    f/a RANDOM    an unlinked open key with a short lease, while its client changes members (`KvScope.park`)

DIGEST is that of the session's name, which only its client knows. A receipt has nothing of a secret.
"""

import hashlib
from typing import Final

import msgpack

from aspenfs.features.client_mounts.core.protocol import ID_BYTES, Receipt
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete, prefix_end, put

PREFIX: Final = b"f/a"
RECEIPTS_MAX: Final = 4096  # a cluster keeps this many, and deletes the oldest ones
_BETWEEN_PRUNINGS: Final = TXN_OPS_MAX // 2


class Receipts:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._count = 0

    def find(self, name: bytes) -> Receipt | None:
        row = self._store.get(_key(name))
        return None if row is None else Receipt(*msgpack.unpackb(row.value)[: len(Receipt._fields)])

    async def keep(self, name: bytes, receipt: Receipt) -> None:
        operations = [put(_key(name), msgpack.packb(receipt))]
        if not self._count % _BETWEEN_PRUNINGS:
            rows = self._store.range(PREFIX, prefix_end(PREFIX), keys_only=True)
            rows.sort(key=lambda row: row[1].mod_revision)
            # The oldest rows beyond `RECEIPTS_MAX` go, as many as fit beside the put.
            operations += [delete(key) for key, _ in rows[:-RECEIPTS_MAX][: TXN_OPS_MAX - 1]]
        self._count += 1
        await self._store.txn([], operations)


def _key(name: bytes) -> bytes:
    return PREFIX + hashlib.sha256(name).digest()[:ID_BYTES]
