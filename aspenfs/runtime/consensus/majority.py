"""Whether this node can serve a read now, for the health checks of load balancers."""

from collections.abc import Callable
from contextlib import suppress

import trio

from aspenfs import errors, limits
from aspenfs.kv.store import Store


class MajorityProbe:
    """Tries the barrier that every read takes: a known leader proves nothing if messages pass one way only.

    `leader` gives the id of the leader, or 0 if none is known."""

    def __init__(self, store: Store, leader: Callable[[], int]) -> None:
        self._store, self._leader = store, leader
        self._has_failed = False

    async def __call__(self) -> bool:
        """Waits out an election, but answers at once while there is still no leader after a failure."""
        if self._has_failed and not self._leader():
            return False
        has_passed = False
        with trio.move_on_after(limits.MAJORITY_PROBE_S), suppress(errors.AspenError):
            await self._store.barrier()
            has_passed = True
        self._has_failed = not has_passed
        return has_passed
