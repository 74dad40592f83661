"""Whether this node can serve a read now, for the health checks of load balancers."""

from collections.abc import Callable
from contextlib import suppress

import trio

from aspenfs import errors, limits
from aspenfs.state_machine.store import Store


class MajorityProbe:
    """Checks that a read can succeed, by trying the barrier that every read takes.

    A known leader proves nothing if messages pass one way only. `leader()` returns the leader's id, or 0.
    """

    def __init__(self, store: Store, leader: Callable[[], int]) -> None:
        self._store = store
        self._leader = leader
        self._has_failed = False

    async def __call__(self) -> bool:
        """Returns whether the barrier passes in time. After a failure, returns False at once until there is a
        leader.
        """
        if self._has_failed and not self._leader():
            return False
        has_passed = False
        with trio.move_on_after(limits.MAJORITY_PROBE_S), suppress(errors.AspenError):
            await self._store.barrier()
            has_passed = True
        self._has_failed = not has_passed
        return has_passed
