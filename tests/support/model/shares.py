"""Replaces `FairShares` in the model. Who is busy depends on real time, so here chance decides who waits."""

from collections.abc import Hashable

import trio

from aspenfs.host.loop.fair_shares import FairShares
from tests.support.model.world import World

_WAIT_S_MAX = 0.2


class ModelShares(FairShares):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world
        self.start()

    def try_begin(self, caller: Hashable, cost_s: float) -> bool:
        if not (self._is_started and self._world.plan.gives_way):
            return True
        return not self.has_waiting(caller) and self._world.random.random() < 0.7

    async def _wait_for_turn(self, account) -> None:
        self._world.counts["waits of busy callers"] += 1
        await trio.sleep(self._world.delay(_WAIT_S_MAX))
