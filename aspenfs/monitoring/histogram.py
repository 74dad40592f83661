"""Counts requests by their duration, in the buckets that all latency metrics share."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

_BOUNDS_MS: Final = 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 100, 250, 1000, 2500, 10_000
BOUNDS_NS: Final = tuple(round(1e6 * bound) for bound in _BOUNDS_MS)  # inclusive; a last bucket has the rest
WORDS: Final = 2 + len(BOUNDS_NS) + 1


class Histogram:
    """`words` are the number of errors, the sum of the durations in nanoseconds, and each bucket's count.
    `fuse/tap.c` has the same layout.
    """

    __slots__ = ("words",)

    def __init__(self, words: Sequence[int] = (0,) * WORDS) -> None:
        self.words = list(words)

    def note(self, duration_ns: int, has_failed: bool = False) -> None:
        words = self.words
        words[0] += has_failed
        words[1] += duration_ns
        words[2 + bisect_left(BOUNDS_NS, duration_ns)] += 1

    def __add__(self, other: Histogram) -> Histogram:
        return Histogram(
            [own_word + other_word for own_word, other_word in zip(self.words, other.words, strict=True)]
        )

    def __sub__(self, other: Histogram) -> Histogram:
        return Histogram(
            [own_word - other_word for own_word, other_word in zip(self.words, other.words, strict=True)]
        )

    @property
    def errors(self) -> int:
        return self.words[0]

    @property
    def sum_ns(self) -> int:
        return self.words[1]

    @property
    def buckets(self) -> list[int]:
        return self.words[2:]

    @property
    def count(self) -> int:
        return sum(self.buckets)

    def bound_ns(self, quantile: float) -> int | None:
        """Returns the lowest bound within which this share of the durations lies, or None beyond the last."""
        left = quantile * self.count
        for bound_ns, count in zip(BOUNDS_NS, self.buckets, strict=False):
            if (left := left - count) <= 0:
                return bound_ns
        return None


# By the kind of request, its group and a detail, such as ("fuse", "kv", "open"). The last two may be "".
Timings = dict[tuple[str, str, str], Histogram]


def new_timings() -> Timings:
    """Returns timings in which each histogram appears at its first use."""
    return defaultdict(Histogram)
