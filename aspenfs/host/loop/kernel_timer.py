"""Timers of the kernel (timerfd), by which frequent periodic work runs without resuming a task.

On a node at rest, a pass of trio's scheduler costs more CPU time than the work for which it wakes.
"""

import ctypes
import os
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Final

import trio

from aspenfs.host.loop.polling import current_poller

_libc: Final = ctypes.PyDLL(None, use_errno=True)  # these calls never block, so they keep the GIL
_ITIMERSPEC: Final = struct.Struct("4l")  # the interval and the first expiry, each in s and ns


class KernelTimer:
    """A descriptor that becomes readable when its time has come. Raises OSError if none can be opened."""

    def __init__(self) -> None:
        self.fd: int = _libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_CLOEXEC)
        if self.fd < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def set(self, after_s: float) -> None:
        """Makes it expire once, `after_s` from now. An earlier expiry is forgotten."""
        after_ns = max(1, int(after_s * 1e9))  # 0 would stop it
        _libc.timerfd_settime(self.fd, 0, _ITIMERSPEC.pack(0, 0, *divmod(after_ns, 10**9)), None)

    def wait(self) -> None:
        """Blocks the calling thread until it expires."""
        os.read(self.fd, 8)

    def close(self) -> None:
        os.close(self.fd)


async def run_with_pauses(steps: Iterator[float]) -> None:
    """Runs a generator to its end, and pauses for the seconds that it yields. Raises what it raises.

    It runs as a callback of `polling.py`, and so has no current task.
    """
    poller = current_poller()
    try:
        timer = KernelTimer() if poller else None
    except OSError:
        timer = None
    if poller is None or timer is None:
        for pause_s in steps:
            await trio.sleep(max(0.0, pause_s))
        return

    def step() -> bool:
        if (after_s := next(steps, None)) is not None:
            timer.set(after_s)
        return after_s is None

    with closing(timer):
        timer.set(0)
        await poller.serve(timer.fd, step)
