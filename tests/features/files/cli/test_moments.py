"""The bisection of `aspen files history`, on moments that are only numbers."""

from bisect import bisect_right

import pytest

from aspenfs.console.output import Failure
from aspenfs.features.files.cli.undo.moments import History


class ListedHistory(History):
    def __init__(self, moments: list[int]) -> None:
        self.moments = moments

    def at(self, time_s: int) -> int | None:
        count = bisect_right(self.moments, time_s)
        return self.moments[count - 1] if count else None


def test_a_busy_day_after_an_idle_week_is_halved_and_no_moment_is_missed() -> None:
    history = ListedHistory([1, *range(600_000, 660_000, 60)])

    def depths(first: int, last: int, depth: int) -> dict[int, int]:
        middle = history.between(first, last)
        if middle is None:
            return {first: depth}
        return depths(first, middle, depth + 1) | depths(middle, last, depth + 1)

    found = depths(1, history.moments[-1] + 1, 0)
    assert list(found) == history.moments
    assert max(found.values()) < 20


def test_the_wait_for_the_first_saved_state_is_not_understated(tmp_path) -> None:
    """A daemon that has just started lets the rest of its minute and one whole minute pass."""
    with pytest.raises(Failure) as refusal:
        History(str(tmp_path)).oldest()
    assert "within a minute" in refusal.value.advice
