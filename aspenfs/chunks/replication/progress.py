"""Tells a slow link to a peer from one that has stopped, for the timeouts of `push.py`.

A link makes progress when the peer stores a chunk, or its host acknowledges more bytes. Stored chunks alone
would not do, since one request takes half a minute at 1 Mbit/s. Times are by trio's clock.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from aspenfs.limits import KIB

_LOOK_S: Final = 0.25
_STEP_BYTES: Final = 32 * KIB  # far more than the pings and small requests within a timeout


class LinkProgress:
    """The progress of the pushes to one peer. The link has stopped after `timeout_s` without any."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._requests: set[trio.CancelScope] = set()
        self._is_watching = False
        self._delivered_at = -math.inf
        self._stored_at = -math.inf
        self._failed_at = -math.inf

    def note_stored(self) -> None:
        self._stored_at = trio.current_time()

    def note_failure(self) -> None:
        self._failed_at = trio.current_time()

    def is_moving(self, waited_s: float) -> bool:
        """Whether a writer that has waited for `waited_s` should go on waiting for this peer."""
        now = trio.current_time()
        # A peer whose disk hangs receives the same bytes again and again.
        is_repeating = self._failed_at > self._stored_at and self._failed_at >= now - waited_s
        moved_at = self._stored_at if is_repeating else max(self._stored_at, self._delivered_at)
        return now - moved_at < self._timeout_s

    @contextmanager
    def time_limit(self) -> Iterator[None]:
        """Cancels the block, which awaits a request, when the link has stopped."""
        with trio.move_on_after(self._timeout_s) as scope:
            self._requests.add(scope)
            try:
                yield
            finally:
                self._requests.remove(scope)

    def watch(self, nursery: trio.Nursery, delivered_bytes: Callable[[], int]) -> None:
        """Has a task follow the link, and extend the time limits, until no request is under way."""
        if not self._is_watching:
            self._is_watching = True
            nursery.start_soon(self._follow, delivered_bytes)

    async def _follow(self, delivered_bytes: Callable[[], int]) -> None:
        counted = delivered_bytes()
        await trio.sleep(_LOOK_S)
        while self._requests:
            delivered = delivered_bytes()
            counted = min(counted, delivered)  # a new connection counts from 0
            if delivered - counted >= _STEP_BYTES:
                counted = delivered
                self._delivered_at = trio.current_time()
            deadline = max(self._stored_at, self._delivered_at) + self._timeout_s
            for scope in self._requests:
                scope.deadline = max(scope.deadline, deadline)
            await trio.sleep(_LOOK_S)
        self._is_watching = False
