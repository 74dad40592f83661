"""A store in memory that presents itself as that of one member of a cluster."""

from typing import Any

import trio
import trio.testing

from aspenfs.state_machine.memory_store import MemoryStore


class Member:
    """The store as one of several nodes has it."""

    alone = False

    def __init__(self, store: MemoryStore, node_id: int) -> None:
        self.node_id, self.get, self.range, self._store = node_id, store.get, store.range, store
        self.is_cut_off = False

    async def txn(self, *parts: Any) -> Any:
        if self.is_cut_off:
            await trio.sleep_forever()
        return await self._store.txn(*parts)
