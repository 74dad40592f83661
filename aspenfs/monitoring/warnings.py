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
    """Picks the loss counters that have risen within the last day. Such counters never fall.

    The time of a rise is stored beside its counter. Releases up to 0.6.0 store none, so a rise of theirs
    counts only if this daemon has seen it happen.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # By the names of the last call: the counter, and when this daemon saw it rise, if it has.
        self._seen: dict[str, tuple[int, int | None]] = {}

    def among(self, counts: Mapping[str, int], stored_ns: Mapping[str, int] | None = None) -> dict[str, int]:
        """Returns the recent ones of `counts`. `stored_ns` has the stored time of each last rise, or 0."""
        now_ns = self._clock.time_ns()
        seen = {}
        recent = {}
        for name, count in counts.items():
            former_count, seen_ns = self._seen.get(name, (count, None))
            if count > former_count:
                seen_ns = now_ns
            seen[name] = count, seen_ns
            risen_ns = (stored_ns or {}).get(name) or seen_ns
            if count and risen_ns is not None and now_ns - risen_ns < RECENT_NS:
                recent[name] = count
        self._seen = seen
        return recent
