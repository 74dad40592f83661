"""A problem as `aspen status` shows it. Commands import this without the daemon's modules."""

from typing import NamedTuple


class ClusterProblem(NamedTuple):
    cause: str
    advice: str
