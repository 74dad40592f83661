"""The node's budget for answers that control clients have not read yet.

Belongs here: the sum over all connections, waiting for it to fall, and disconnecting clients that keep it
high. Not here: what one connection counts (`outbox.py`).

The effect depends on how much is unread:

- Any amount: `kv.range` and watches read a page only when their connection has room for it.
- More than 8 MiB: a connection with unread answers starts no further request.
- More than 32 MiB: clients that have read nothing for 2 s are disconnected until such clients hold 16 MiB at
  most; those that have read least go first. Requests wait meanwhile, unless one connection alone causes the
  excess.

`status` and the grant, keepalive and revocation of leases never wait for the budget. Requests that are
already running can exceed it for a moment.
"""

import logging
from typing import Protocol

import trio

from aspenfs.limits import CONTROL_STALL_SECONDS, CONTROL_UNREAD_BYTES_MAX

log = logging.getLogger(__name__)


class BudgetedConnection(Protocol):
    """A connection whose unread answers count against the budget."""

    unread_bytes: int
    sent_bytes: int

    @property
    def stalled_s(self) -> float:
        """How long the client has read nothing although answers are waiting."""

    def abort(self) -> None:
        """Ends the connection."""


class UnreadBudget:
    def __init__(self, bytes_max: int = CONTROL_UNREAD_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.unread_bytes = self.disconnected_count = 0
        self._debtors: set[BudgetedConnection] = set()  # the connections that have unread bytes
        self._queue = trio.StrictFIFOLock()
        self._freed = trio.Event()

    @property
    def is_short(self) -> bool:
        """Whether a connection with unread answers must start no further request."""
        return self.unread_bytes > self._bytes_max // 4

    @property
    def is_spent(self) -> bool:
        """Whether every connection must wait before it makes a large answer."""
        return self.unread_bytes > self._bytes_max or self._queue.locked()

    def add(self, debtor: BudgetedConnection, size: int) -> None:
        """Counts a change of `debtor.unread_bytes`; `size` may be negative."""
        self.unread_bytes += size
        if debtor.unread_bytes:
            self._debtors.add(debtor)
        else:
            self._debtors.discard(debtor)
        if size < 0:
            self._freed.set()

    async def wait(self) -> None:
        """Returns once the budget has room, to one caller in each pass of the event loop."""
        if not self.is_spent:
            return
        async with self._queue:
            while self.unread_bytes > self._bytes_max:
                self._disconnect_stalled()
                # One client that slowly reads a very long answer must not hold up all others.
                if (
                    self.unread_bytes - max(debtor.unread_bytes for debtor in self._debtors)
                    <= self._bytes_max
                ):
                    return
                self._freed = trio.Event()
                with trio.move_on_after(CONTROL_STALL_SECONDS / 4):
                    await self._freed.wait()

    def _disconnect_stalled(self) -> None:
        """Disconnects stalled clients until they hold at most half of the budget.

        Those that have read most, such as a backup into a slow pipe, are the last to go.
        """
        stalled = [debtor for debtor in self._debtors if debtor.stalled_s >= CONTROL_STALL_SECONDS]
        stalled.sort(key=lambda debtor: -debtor.sent_bytes)
        held_bytes = sum(debtor.unread_bytes for debtor in stalled)
        count = 0
        while held_bytes > self._bytes_max // 2:
            debtor = stalled.pop()
            held_bytes -= debtor.unread_bytes
            debtor.abort()
            count += 1
        if count:
            self.disconnected_count += count
            log.warning("control: disconnected %d clients that did not read their responses", count)
