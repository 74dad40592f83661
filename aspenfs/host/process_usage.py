"""Measures the CPU time and the memory of this process, without its children."""

import mmap
import resource
from contextlib import suppress
from pathlib import Path


def figures() -> dict[str, float]:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    gauges = {
        "cpu_seconds_total": round(usage.ru_utime + usage.ru_stime, 3),
        "peak_memory_bytes": usage.ru_maxrss * 1024,
    }
    with suppress(OSError):  # the status must answer also when no descriptor is left
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
        gauges["memory_bytes"] = (resident - shared) * mmap.PAGESIZE
    return gauges
