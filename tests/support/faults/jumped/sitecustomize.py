"""Loaded by the Python of a program under test: lets its clocks jump ahead, as after a suspended machine.

The file that ASPEN_JUMP_FILE names has the nanoseconds to add to the wall clock and to CLOCK_BOOTTIME, in
eight bytes. CLOCK_MONOTONIC and the kernel's timers are not changed. `tests/support/faults/clock_jumps.py`
writes that file.
"""

import mmap
import os
import time


def _follow(path: str) -> None:
    with open(path, "rb") as file:
        ahead_ns = memoryview(mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)).cast("Q")
    real_ns = time.clock_gettime_ns

    def jumped_ns(clock: int) -> int:
        return real_ns(clock) + (ahead_ns[0] if clock in (time.CLOCK_REALTIME, time.CLOCK_BOOTTIME) else 0)

    time.clock_gettime_ns = jumped_ns
    time.clock_gettime = lambda clock: jumped_ns(clock) / 1e9
    time.time_ns = lambda: jumped_ns(time.CLOCK_REALTIME)
    time.time = lambda: jumped_ns(time.CLOCK_REALTIME) / 1e9


if os.environ.get("ASPEN_JUMP_FILE"):
    _follow(os.environ["ASPEN_JUMP_FILE"])
