"""Notifies control clients, outside of any request, when the node loses or finds a leader.

Without that, a watch on a node that has lost its majority would look like one on keys that do not change.
"""

from collections.abc import Callable
from typing import Final

import trio

from aspenfs.control.outbox import ControlOutbox
from aspenfs.host.loop.shared_timer import poll
from aspenfs.limits import CONTROL_LEADERLESS_SECONDS

_LOOK_SECONDS: Final = 0.5


class LeaderNotices:
    def __init__(self, has_leader: Callable[[], bool]) -> None:
        self.has_leader = has_leader
        self._is_cut_off = False
        self._changed = trio.Event()

    async def run(self) -> None:
        """Polls whether the node has a leader, until cancelled. An ordinary election is too short for a
        notice.
        """
        seen_at = trio.current_time()
        while True:
            await poll(_LOOK_SECONDS)
            if self.has_leader():
                seen_at = trio.current_time()
            is_cut_off = trio.current_time() - seen_at >= CONTROL_LEADERLESS_SECONDS
            if is_cut_off != self._is_cut_off:
                self._is_cut_off = is_cut_off
                self._changed.set()
                self._changed = trio.Event()

    async def send(self, outbox: ControlOutbox) -> None:
        """Sends one client each change, until cancelled. The client begins by assuming a leader."""
        sent = False  # the value of `_is_cut_off` that the client knows
        while True:
            if sent == self._is_cut_off:
                await self._changed.wait()
            else:
                sent = self._is_cut_off
                await outbox.send({"notice": {"has_leader": not sent}})
