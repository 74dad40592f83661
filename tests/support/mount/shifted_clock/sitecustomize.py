"""Adds the seconds in the file that ASPEN_CLOCK_SHIFT names to a daemon's wall clock."""

import mmap
import os
import sys
import time


def _shift(path: str) -> None:
    from aspenfs.host.system import SystemClock

    with open(path, "rb") as file:
        seconds = memoryview(mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)).cast("q")
    SystemClock.time_ns = lambda _: time.time_ns() + seconds[0] * 10**9


if "ASPEN_CLOCK_SHIFT" in os.environ and "aspenfs.cli.daemon" in " ".join(sys.orig_argv):
    _shift(os.environ["ASPEN_CLOCK_SHIFT"])
