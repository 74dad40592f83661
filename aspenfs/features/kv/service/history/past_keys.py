"""Finds out whether a folder had keys at a revision. That can take seconds, since it passes each name that
the folder has had within the history.
"""

import trio

from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end


async def had_keys(store: Store, prefix: bytes, revision: int) -> bool:
    """Lets other tasks run only if one page does not tell. Raises Compacted or FutureRevision."""
    start = KEYS + prefix
    end = prefix_end(start)
    while True:
        rows, rest = store.page(start, end, 1, revision=revision, keys_only=True)
        if rows or rest is None:
            return bool(rows)
        start = rest
        await trio.lowlevel.checkpoint()
