"""Runs the slow computations of the engines in threads, and the generation of keys at a low priority.

An RSA key takes a core for seconds, so a few requests for keys would leave the event loop without a CPU.
Signing and verifying keep the daemon's priority, since logins and services wait for them.
"""

import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

import trio

from aspenfs.features.access.core.executor import KeyGeneration

# This gives a key a tenth of a busy core. With the greatest step, 19, one key could take minutes there.
NICENESS_STEP: Final = 10
_KEY_THREADS_MAX: Final = 40  # as in trio's own pool, which the keys leave to the syncs of chunks


class EngineWork:
    """The daemon's `Executor`."""

    def __init__(self) -> None:
        self._key_threads = trio.CapacityLimiter(_KEY_THREADS_MAX)

    async def __call__[T](self, function: Callable[[], T], /) -> T:
        if isinstance(function, KeyGeneration):
            return await trio.to_thread.run_sync(_at_low_priority, function, limiter=self._key_threads)
        return await trio.to_thread.run_sync(function)


def _at_low_priority[T](function: Callable[[], T]) -> T:
    """Runs a function in a new thread, since one of trio's pool could not get its priority back."""
    with ThreadPoolExecutor(1, "key-generation", _lower_priority) as thread:
        return thread.submit(function).result()


def _lower_priority() -> None:
    thread = threading.get_native_id()
    with suppress(OSError):  # a filter of system calls may forbid it
        os.setpriority(os.PRIO_PROCESS, thread, os.getpriority(os.PRIO_PROCESS, thread) + NICENESS_STEP)
