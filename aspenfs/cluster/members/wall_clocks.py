"""Compares the members' wall clocks, and reports those that are wrong.

A wrong one deletes and signs nothing (`cluster_time.py`), but it still harms: `make` rebuilds too much or
too little, and a host that is ahead refuses valid tokens. Not here: the clocks' rates, which leases depend on
(`cluster/raft/clock_rates.py`).
"""

from collections.abc import Callable, Mapping
from typing import Final

from aspenfs.limits import WALL_CLOCKS_APART_S
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

_APART_NS: Final = WALL_CLOCKS_APART_S * 1_000_000_000
_UNITS: Final = ((86_400, "days"), (3_600, "hours"), (60, "minutes"), (1, "seconds"))
_SET: Final = "correct it, preferably with a time service (timedatectl set-ntp true; chronyc makestep)"


def wall_clock_problems(
    ahead_ns: Mapping[int, int], own: int, name: Callable[[int], str]
) -> list[ClusterProblem]:
    """Returns a problem for each wall clock that differs from the majority's, or one if no majority agrees.

    `ahead_ns` has each member's offset from this node's clock, with 0 for this node, `own`. Causes have no
    figures, so they stay the same while the problem lasts.
    """
    # Find the clock with which most members agree, and take it as the right one.
    right_ns = 0
    agreeing = 0
    for candidate_ns in ahead_ns.values():
        alike = sum(abs(other - candidate_ns) <= _APART_NS for other in ahead_ns.values())
        if alike > agreeing:
            right_ns = candidate_ns
            agreeing = alike
    if agreeing == len(ahead_ns):
        return []
    if 2 * agreeing <= len(ahead_ns):
        offsets = ", ".join(
            f"{name(node)}'s is {_span(ahead)} {_side(ahead)}"
            for node, ahead in ahead_ns.items()
            if node != own
        )
        return [
            conditions.CLOCK_WRONG(
                "the clocks of the members differ, and no majority agrees",
                f"compared with this host's clock, {offsets}: find the wrong one (date), and {_SET}",
            )
        ]
    wrong_by_ns = {
        node: ahead - right_ns for node, ahead in ahead_ns.items() if abs(ahead - right_ns) > _APART_NS
    }
    return [
        conditions.CLOCK_WRONG(
            f"the clock of {'this host' if node == own else name(node)} is {_side(ahead)}",
            f"by {_span(ahead)}, compared with most members: {_SET}; until then files written on that host "
            "get wrong timestamps",
            members=[name(node)],
        )
        for node, ahead in wrong_by_ns.items()
    ]


def _side(ahead_ns: int) -> str:
    return "ahead" if ahead_ns > 0 else "behind"


def _span(ahead_ns: int) -> str:
    """Formats the size of an offset in the largest unit of which it has at least two."""
    seconds = round(abs(ahead_ns) / 1_000_000_000)
    size, unit = next((scale for scale in _UNITS if seconds >= 2 * scale[0]), _UNITS[-1])
    return f"{round(seconds / size)} {unit}"
