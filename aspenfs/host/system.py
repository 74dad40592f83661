"""The real clock and entropy: the host's implementations of `seams.Clock` and `seams.Entropy`."""

import os
import time


class SystemClock:
    """Implements `seams.Clock` with the host's clocks."""

    __slots__ = ()

    def time_ns(self) -> int:
        return time.time_ns()

    def monotonic_ns(self) -> int:
        # CLOCK_MONOTONIC stands still while the machine sleeps: leases would outlive their time.
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)

    def awake_ns(self) -> int:
        """Returns CLOCK_MONOTONIC, which unlike `monotonic_ns` stands still while the machine sleeps."""
        return time.clock_gettime_ns(time.CLOCK_MONOTONIC)


class SystemEntropy:
    """Implements `seams.Entropy` with the kernel's random generator."""

    __slots__ = ()

    def random_bytes(self, size: int) -> bytes:
        return os.urandom(size)
