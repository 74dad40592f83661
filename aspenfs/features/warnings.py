"""Helpers for the features' warnings: listing the worst few of many names, and reporting losses that only a
counter records.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from aspenfs.seams import Clock

RECENT_NS: Final = 86_400 * 10**9
_NAMED_MAX: Final = 3  # so that all warnings fit on the first screen


def first_few(names: Sequence[str]) -> str:
    """Joins the first few names with commas, and adds how many more there are."""
    more = f", and {len(names) - _NAMED_MAX:,} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more


def ranked_names(counts: Mapping[str, int]) -> list[str]:
    """Returns the names whose count is not 0, the largest count first."""
    return sorted((name for name in counts if counts[name]), key=lambda name: -counts[name])


def format_counts(counts: Mapping[str, int]) -> str:
    return first_few([f"{name} ({counts[name]:,})" for name in ranked_names(counts)])


class RecentLosses:
    """Picks the loss counters that have changed recently.

    Such counters never fall, so a warning ends a day after this node first reported the counter's value.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_ns: dict[tuple[str, int], int] = {}

    def among(self, counts: Mapping[str, int]) -> dict[str, int]:
        now_ns = self._clock.monotonic_ns()
        self._since_ns = {pair: self._since_ns.get(pair, now_ns) for pair in counts.items() if pair[1]}
        return dict(pair for pair, since_ns in self._since_ns.items() if now_ns - since_ns < RECENT_NS)
