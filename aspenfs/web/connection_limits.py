"""Limits the connections and concurrent requests of one HTTP address.

At the limit, a new client evicts an idle connection or else waits; further clients wait in the kernel's
backlog. A connection with a request in progress is never evicted. `connection.py` defines when a connection
is idle.
"""

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Final

import trio

from aspenfs.errors import Overloaded
from aspenfs.limits import (
    HTTP_CONNECTIONS_MAX,
    HTTP_HOLDER_WAITS_MAX,
    HTTP_REQUESTS_MAX,
    HTTP_REST_S,
    HTTP_WAITS_MAX,
)
from aspenfs.web.connection import HttpConnection

log = logging.getLogger(__name__)

_DRAIN_POLL_S: Final = 0.005
_CROWDED_S: Final = 300.0  # after a client has had to wait, `was_crowded` holds for so long


class ConnectionLimiter:
    """The connection and request slots of one address. `name` identifies the address in the log and the
    metrics.
    """

    def __init__(self, name: str, limit: int) -> None:
        self.name = name
        self.limit = limit
        self._clients: set[HttpConnection] = set()
        self._requests = trio.Semaphore(HTTP_REQUESTS_MAX)
        self._lasting: Counter[str] = Counter()  # by holder
        self._changed = trio.Event()
        self._waiting = 0  # new clients, one of each listener at most
        self.is_draining = False  # each connection ends with its next response
        self._waited_s = -inf
        self._waits = self._evictions = 0

    @property
    def is_crowded(self) -> bool:
        """Whether a new client is waiting for a connection slot."""
        return self._waiting > 0

    @property
    def was_crowded(self) -> bool:
        """Whether a client has had to wait within the last five minutes."""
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

    async def admit(self, client: HttpConnection) -> None:
        """Waits for a free connection slot and assigns it to `client`. `release` frees the slot."""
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

    def release(self, client: HttpConnection) -> None:
        self._clients.discard(client)
        self._wake()

    async def drain(self) -> None:
        """Waits until the connections are idle, or have only waits and streams."""
        self.is_draining = True
        while True:
            await trio.sleep(_DRAIN_POLL_S)  # a connection may just have been accepted
            has_no_request = self._requests.value == HTTP_REQUESTS_MAX
            if has_no_request and not any(client.is_new for client in self._clients):
                return

    def _make_room(self) -> float | None:
        """Evicts an idle connection if necessary. Returns None if a slot is free, otherwise the time at which
        to try again.
        """
        if len(self._clients) < self.limit:
            return None
        now_s = trio.current_time()
        due = [client for client in self._clients if client.evictable_at_s <= now_s]
        for client in sorted(due, key=lambda client: client.evictable_at_s):
            if client.is_quiet():
                self._clients.remove(client)
                self._evictions += 1
                client.abort()
                return None
        return now_s + HTTP_REST_S if due else min(client.evictable_at_s for client in self._clients)

    def _wake(self) -> None:
        if self._waiting:
            self._changed.set()
            self._changed = trio.Event()

    def _note_wait(self, bound: int, of: str) -> None:
        if not self.was_crowded:
            log.info("http: address=%s has reached its limit of %d %s, so clients wait", self.name, bound, of)
        self._waits += 1
        self._waited_s = trio.current_time()

    # --- requests ---

    async def begin_request(self) -> None:
        """Waits for one of the HTTP_REQUESTS_MAX request slots. The caller must free it with
        `end_request`.
        """
        try:
            self._requests.acquire_nowait()  # which, unlike `acquire`, costs no turn of the loop
        except trio.WouldBlock:
            self._note_wait(HTTP_REQUESTS_MAX, "requests")
            await self._requests.acquire()

    def end_request(self) -> None:
        self._requests.release()
        self._wake()

    @contextmanager
    def lasting_request(self, holder: str) -> Iterator[None]:
        """Counts a wait or a stream of `holder`. Raises Overloaded if it or the address has too many.

        Each occupies a connection, so both bounds shrink with the limit on connections.
        """
        for whose, count, most in (
            ("token", self._lasting[holder], HTTP_HOLDER_WAITS_MAX),
            ("address", self._lasting.total(), HTTP_WAITS_MAX),
        ):
            if count >= max(1, most * self.limit // HTTP_CONNECTIONS_MAX):
                raise Overloaded(
                    f"this {whose} has reached its limit of {count} concurrent receives and streams"
                )
        self._lasting[holder] += 1
        try:
            yield
        finally:
            self._lasting[holder] -= 1
            if not self._lasting[holder]:
                del self._lasting[holder]
