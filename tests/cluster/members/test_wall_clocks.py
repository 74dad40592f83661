"""Which member's wall clock is called wrong."""

import pytest

from aspenfs.cluster.members.wall_clocks import wall_clock_problems

S, HOUR = 10**9, 3_600 * 10**9


def found(*ahead_ns: int) -> list[tuple[str, str]]:
    """Of nodes 1, 2, …; this node is 1."""
    clocks = dict(enumerate((0, *ahead_ns), 1))
    return [(cause, advice) for cause, advice in wall_clock_problems(clocks, 1, "n{}".format)]


@pytest.mark.parametrize("ahead_ns", [(), (9 * S,), (-9 * S, 0), (5 * S, -5 * S)])
def test_clocks_that_differ_by_seconds_are_right(ahead_ns: tuple[int, ...]) -> None:
    assert found(*ahead_ns) == []


def test_the_clock_that_most_others_disagree_with_is_wrong() -> None:
    ((cause, advice),) = found(2 * HOUR, S)
    assert cause == "the clock of n2 is ahead"
    assert advice.startswith("by 2 hours, compared with most members: correct it")
    ((cause, advice),) = found(-400 * 24 * HOUR, -400 * 24 * HOUR)
    assert cause == "the clock of this host is ahead"
    assert advice.startswith("by 400 days,")


def test_of_two_that_differ_nobody_knows_which_is_wrong() -> None:
    ((cause, advice),) = found(-90 * S)
    assert cause == "the clocks of the members differ, and no majority agrees"
    assert "n2's is 90 seconds behind" in advice
