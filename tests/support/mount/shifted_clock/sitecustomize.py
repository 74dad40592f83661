"""Adds the seconds in the file that ASPEN_CLOCK_SHIFT names to a daemon's wall clock.

With ASPEN_NO_SCHEDULED_MOMENTS, the daemon's history of files records a state only on request.
"""

import mmap
import os
import sys
import time


def _shift(path: str) -> None:
    from aspenfs.host.system import SystemClock

    with open(path, "rb") as file:
        seconds = memoryview(mmap.mmap(file.fileno(), 8, prot=mmap.PROT_READ)).cast("q")
    SystemClock.time_ns = lambda _: time.time_ns() + seconds[0] * 10**9


def take_no_scheduled_moments() -> None:
    from aspenfs.features.snapshots.service.history_schedule import HistorySchedule

    async def take_none(_) -> None:
        pass

    assert HistorySchedule._take
    HistorySchedule._take = take_none


if "aspenfs.cli.daemon" in " ".join(sys.orig_argv):
    if "ASPEN_CLOCK_SHIFT" in os.environ:
        _shift(os.environ["ASPEN_CLOCK_SHIFT"])
    if "ASPEN_NO_SCHEDULED_MOMENTS" in os.environ:
        take_no_scheduled_moments()
