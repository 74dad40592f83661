"""The named checks that say whether a member can serve, and the choice that each entrance makes from them.

A check tests one figure, so each has a metric too. `daemon/status/serving.py` measures the figures.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple


class ServingCheck(NamedTuple):
    figure: str
    wanted: bool  # whether that must be other than zero
    cause: str  # of a failure; callers who have not logged in see it


CHECKS: Final = {
    "leader": ServingCheck("has_leader", True, "it knows no leader"),
    "state": ServingCheck("quarantine", False, "its state is being replaced"),
    "unsealed": ServingCheck("secrets_sealed", False, "it is sealed"),
    "space": ServingCheck("disk_full", False, "its disk is full"),
    "keys": ServingCheck("keys_refused", False, "it has no space even for keys"),
    "copies": ServingCheck("majority_full", False, "no majority of the voters has space for files"),
    # If all members are full, this one passes, so that people can still read and delete.
    "writes": ServingCheck("writes_elsewhere", False, "its disk is full, and another member takes writes"),
}

READINESS: Final = "leader", "state", "unsealed", "writes"
# etcd's probes and the rechecks of clients also try a read or a token, which covers the first three checks.
ETCD_READINESS: Final = ("writes",)  # only during an alarm, since etcd's clients write no files
ETCD_ALARMS: Final = {"keys": "NOSPACE"}  # they fail its /health
CLIENTS_MOVE: Final = ("writes",)
CLIENTS_WRITE: Final = "space", "copies"


def failing(figures: Mapping[str, float]) -> list[str]:
    """Returns the names of the checks that fail. A missing figure counts as zero."""
    return [name for name, check in CHECKS.items() if bool(figures.get(check.figure)) != check.wanted]


def cause_of(failed: Collection[str], chosen: Collection[str]) -> str:
    """Returns the cause of the first of the `chosen` checks that has `failed`, or ""."""
    return next((CHECKS[name].cause for name in chosen if name in failed), "")
