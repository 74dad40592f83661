"""Whose wall clock is wrong: the members' clocks, compared.

Nothing in the cluster goes by wall clocks but the times of files, the end of tickets and of certificates. A
wrong one still harms: `make` rebuilds or does not, and a host that is months ahead is refused. Not here:
whether clocks run alike, which reads under a lease rest on (`cluster/clock_rates.py`).
"""

from collections.abc import Callable, Mapping
from typing import Final

from aspenfs.limits import WALL_CLOCKS_APART_S
from aspenfs.runtime.membership.cluster_view import Problem

_APART_NS: Final = WALL_CLOCKS_APART_S * 1_000_000_000
_UNITS: Final = ((86_400, "days"), (3_600, "hours"), (60, "minutes"), (1, "seconds"))
_SET: Final = "set it right, best by a time service (timedatectl set-ntp true; chronyc makestep)"


def wall_clock_problems(ahead_ns: Mapping[int, int], own: int, name: Callable[[int], str]) -> list[Problem]:
    """`ahead_ns`: of this node's clock, by member, with 0 for this node itself, `own`. A clock is wrong when
    most members agree on another time. Causes have no figures: they are the same as long as it lasts."""
    right_ns, agreeing = 0, 0
    for each in ahead_ns.values():
        alike = sum(abs(other - each) <= _APART_NS for other in ahead_ns.values())
        if alike > agreeing:
            right_ns, agreeing = each, alike
    if agreeing == len(ahead_ns):
        return []
    if 2 * agreeing <= len(ahead_ns):
        told = ", ".join(f"{name(node)}'s is {_span(ahead)} {_side(ahead)}"
                         for node, ahead in ahead_ns.items() if node != own)  # fmt: skip
        return [Problem("the clocks of the members differ, and no majority agrees",
                        f"beside this host's, {told}: see which is wrong (date), and {_SET}")]  # fmt: skip
    beside = {node: ahead - right_ns for node, ahead in ahead_ns.items() if abs(ahead - right_ns) > _APART_NS}
    return [Problem(f"the clock of {'this host' if node == own else name(node)} is {_side(ahead)}",
                    f"by {_span(ahead)}, as most members have it: {_SET}; until then files written there are "
                    "dated wrongly")
            for node, ahead in beside.items()]  # fmt: skip


def _side(ahead_ns: int) -> str:
    return "ahead" if ahead_ns > 0 else "behind"


def _span(ahead_ns: int) -> str:
    seconds = round(abs(ahead_ns) / 1_000_000_000)
    size, unit = next((each for each in _UNITS if seconds >= 2 * each[0]), _UNITS[-1])
    return f"{round(seconds / size)} {unit}"
