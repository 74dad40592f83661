"""The clocks of one simulated machine, derived from virtual time and read through `seams.Clock`.

Drift is in parts per million. The boot-time clock never goes back, as the kernel guarantees, but may leap
forward (a suspended or migrated machine). The wall clock can be set to any time.
"""

from typing import Final

from tools.simulator.scheduler import SimScheduler

DRIFT_PPM_MAX: Final = 500  # of a disciplined clock (NTP's slew cap): two of them differ by 10^-3 at most
_EPOCH_NS: Final = 1_700_000_000 * 1_000_000_000
_MILLION: Final = 1_000_000


class SimClock:
    """A simulated `seams.Clock`. Its drift can be changed at any time without making it jump."""

    def __init__(self, scheduler: SimScheduler, *, boot_ns: int = 0, wall_offset_ns: int = 0) -> None:
        self._scheduler = scheduler
        self._since_ns = scheduler.now_ns
        self._boot_ns = boot_ns
        self._wall_offset_ns = wall_offset_ns
        self._leapt_ns = 0
        self.drift_ppm = 0

    def monotonic_ns(self) -> int:
        passed = self._scheduler.now_ns - self._since_ns
        return self._boot_ns + passed + passed * self.drift_ppm // _MILLION

    def awake_ns(self) -> int:
        """Returns the time since boot without the leaps, like CLOCK_MONOTONIC."""
        return self.monotonic_ns() - self._leapt_ns

    def time_ns(self) -> int:
        return _EPOCH_NS + self.monotonic_ns() + self._wall_offset_ns

    def set_drift(self, ppm: int) -> None:
        """Makes the clock run fast by `ppm` parts per million from now on, or slow if `ppm` is negative."""
        self._boot_ns = self.monotonic_ns()
        self._since_ns = self._scheduler.now_ns
        self.drift_ppm = ppm

    def leap(self, by_ns: int) -> None:
        """Advances the boot-time clock by `by_ns` at once, as a suspend does."""
        assert by_ns >= 0
        self._boot_ns += by_ns
        self._leapt_ns += by_ns

    def set_wall(self, by_ns: int) -> None:
        """Shifts the wall clock by `by_ns`, forward or backward."""
        self._wall_offset_ns += by_ns

    def virtual_ns(self, own_ns: int) -> int:
        """Converts a duration on this clock into virtual time, at the current drift."""
        return max(1, own_ns * _MILLION // (_MILLION + self.drift_ppm))
