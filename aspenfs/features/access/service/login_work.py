"""Runs the computations that callers without a token can cause, in few threads and with a bounded queue.

A password hash takes a core for tens of milliseconds, and 19 MiB.
"""

import os
from collections.abc import Callable
from typing import Final

import trio

from aspenfs import errors

THREADS_MAX: Final = 4  # and half of the cores at most: Raft and the mount need the others
WAITING_MAX: Final = 64  # some seconds of work; well below the requests that an HTTP address serves at once


class LoginWork:
    """An `Executor` that raises Overloaded if too many computations wait."""

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(min(THREADS_MAX, len(os.sched_getaffinity(0)) // 2 or 1))
        self._admitted = 0

    async def __call__[T](self, function: Callable[[], T], /) -> T:
        if self._admitted >= self._threads.total_tokens + WAITING_MAX:
            raise errors.Overloaded("too many logins at once: try again in a few seconds")
        self._admitted += 1
        try:
            return await trio.to_thread.run_sync(function, limiter=self._threads)
        finally:
            self._admitted -= 1
