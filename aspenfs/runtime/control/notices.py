"""Notices: messages that belong to no request. They tell a client that the node has lost or found a leader.

A watch on a node without a majority receives nothing, and could not tell that from quiet keys.
"""

from collections.abc import Callable
from typing import Final

import trio

from aspenfs.limits import CONTROL_LEADERLESS_SECONDS
from aspenfs.runtime.control.outbox import Outbox

_LOOK_SECONDS: Final = 0.5


class Notices:
    def __init__(self, has_leader: Callable[[], bool]) -> None:
        self._has_leader = has_leader
        self._is_cut_off = False
        self._changed = trio.Event()

    async def run(self) -> None:
        """Follows the node's condition until cancelled. An ordinary election is too short for a notice."""
        seen_at = trio.current_time()
        while True:
            await trio.sleep(_LOOK_SECONDS)
            if self._has_leader():
                seen_at = trio.current_time()
            is_cut_off = trio.current_time() - seen_at >= CONTROL_LEADERLESS_SECONDS
            if is_cut_off != self._is_cut_off:
                self._is_cut_off = is_cut_off
                self._changed.set()
                self._changed = trio.Event()

    async def send(self, outbox: Outbox) -> None:
        """Sends one client each change, until cancelled. The client begins by assuming a leader."""
        sent = False
        while True:
            if sent == self._is_cut_off:
                await self._changed.wait()
            else:
                sent = self._is_cut_off
                await outbox.send({"notice": {"has_leader": not sent}})
