"""Template filters for the pages of topics. They run in the rendering process."""

from typing import Final

_UNITS_MS: Final = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1))


def duration(time_ms: int) -> str:
    """Formats milliseconds in the largest unit that gives a whole number."""
    return next(f"{time_ms // size:,} {unit}" for unit, size in _UNITS_MS if not time_ms % size)


FILTERS: Final = {"duration": duration, "thousands": "{:,}".format}
