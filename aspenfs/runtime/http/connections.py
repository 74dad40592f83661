"""The connections of one HTTP address, and who waits or gives way at their bound.

A connection with a request under way is never closed for another one. A new client takes the place of one
that is idle, or else waits; those behind it wait in the kernel's backlog. Not here: when a connection counts
as idle (`client.py`).
"""

import logging
from math import inf
from typing import Final

import trio

from aspenfs.limits import HTTP_REQUESTS_MAX, HTTP_REST_S
from aspenfs.runtime.http.client import Client

log = logging.getLogger(__name__)

_CROWDED_S: Final = 300.0  # after a client has had to wait, `was_crowded` holds for so long


class Connections:
    """`name` is that of the address, for the log and the metrics."""

    def __init__(self, name: str, limit: int) -> None:
        self.name, self.limit = name, limit
        self._clients: set[Client] = set()
        self._requests = trio.Semaphore(HTTP_REQUESTS_MAX)
        self._changed = trio.Event()
        self._waiting = 0  # new clients, one of each listener at most
        self._waited_s = -inf
        self._waits = self._evictions = 0

    @property
    def is_crowded(self) -> bool:
        """Whether a new client waits for a place."""
        return self._waiting > 0

    @property
    def was_crowded(self) -> bool:
        """Whether a client has had to wait lately."""
        return self.is_crowded or trio.current_time() < self._waited_s + _CROWDED_S

    def figures(self) -> dict[str, int]:
        return {
            "connections": len(self._clients),
            "connections_limit": self.limit,
            "requests": HTTP_REQUESTS_MAX - self._requests.value,
            "waits_total": self._waits,
            "evictions_total": self._evictions,
        }

    # --- connections ---

    async def admit(self, client: Client) -> None:
        """Waits until there is a place for it. `release` gives the place back."""
        if (due_s := self._make_room()) is not None:
            self._note_wait(self.limit, "connections")
            self._waiting += 1
            try:
                while due_s is not None:
                    with trio.move_on_at(due_s):
                        await self._changed.wait()
                    due_s = self._make_room()
            finally:
                self._waiting -= 1
                self._waited_s = trio.current_time()
        self._clients.add(client)
        client.expect_request()
        self._wake()

    def release(self, client: Client) -> None:
        self._clients.discard(client)
        self._wake()

    def _make_room(self) -> float | None:
        """None if there is a place now; else the time at which a connection may give way."""
        if len(self._clients) < self.limit:
            return None
        now_s = trio.current_time()
        due = [client for client in self._clients if client.kept_until_s <= now_s]
        for client in sorted(due, key=lambda client: client.kept_until_s):
            if client.is_quiet():
                self._clients.remove(client)
                self._evictions += 1
                client.abort()
                return None
        return now_s + HTTP_REST_S if due else min(client.kept_until_s for client in self._clients)

    def _wake(self) -> None:
        if self._waiting:
            self._changed.set()
            self._changed = trio.Event()

    def _note_wait(self, bound: int, of: str) -> None:
        if not self.was_crowded:
            log.info("http: address=%s is at its bound of %d %s, so clients wait", self.name, bound, of)
        self._waits += 1
        self._waited_s = trio.current_time()

    # --- requests ---

    async def begin_request(self) -> None:
        """Waits while HTTP_REQUESTS_MAX are under way. `end_request` follows if it returns."""
        try:
            self._requests.acquire_nowait()  # which, unlike `acquire`, costs no turn of the loop
        except trio.WouldBlock:
            self._note_wait(HTTP_REQUESTS_MAX, "requests")
            await self._requests.acquire()

    def end_request(self) -> None:
        self._requests.release()
        self._wake()
