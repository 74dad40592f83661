"""The figures of a node as metrics for Prometheus: their names, types and help (docs/monitoring.md).

A figure's metric is `aspen_` and its name, which may end in labels: `failed_total{hook="site"}`. A name that
ends in `_total` is a counter. Not here: the figures (`telemetry.py`), the text (`views/cluster.py`).
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from aspenfs.daemon import installed
from aspenfs.daemon.metric_help import HELP

Metrics = dict[str, dict[str, Any]]

_COUNTERS: Final = {"revision", "committed", "applied", "durable", "syncs", "applied_batches"}
_UNITS: Final = {1: ".", 1000: ", in milliseconds.", 10**6: ", in microseconds."}


class Successor(NamedTuple):
    name: str
    divisor: int = 1


# Released names that break Prometheus' conventions or mislead. Each is served beside its successor.
SUCCESSORS: Final = {
    "revision": Successor("newest_revision"),
    "committed": Successor("committed_revision"),
    "applied": Successor("applied_index"),
    "durable": Successor("durable_index"),
    "syncs": Successor("syncs_total"),
    "applied_batches": Successor("applied_batches_total"),
    "sync_last_us": Successor("sync_last_seconds", 10**6),
    "sync_mean_us": Successor("sync_mean_seconds", 10**6),
    "sync_longest_us": Successor("sync_longest_seconds", 10**6),
    "state_sealed": Successor("state_checksummed"),
    "topics_count": Successor("topics"),
    "cluster_hook_busy_ms_total": Successor("cluster_hook_busy_seconds_total", 1000),
}


def typed(figures: Mapping[str, float]) -> Metrics:
    """The field `metrics` of the status."""
    found = {f"aspen_{name}": {"type": _type(name), "value": value} for name, value in figures.items()}
    release = {"type": "gauge", "labels": {"release": installed.release()}, "value": 1}
    return {**found, "aspen_build_info": release}


def exposed(figures: Mapping[str, float]) -> Metrics:
    """All that is served: with successors and help, and the series of each name together."""
    families: dict[str, dict[str, float]] = {}
    for name, value in figures.items():
        family = _family(name)
        families.setdefault(family, {})[name] = value
        if successor := SUCCESSORS.get(family):
            scaled = value if successor.divisor == 1 else value / successor.divisor
            families.setdefault(successor.name, {})[successor.name + name[len(family) :]] = scaled
    together = {name: value for series in families.values() for name, value in series.items()}
    return {name: {**metric, "help": _help(_family(name).removeprefix("aspen_"))}
            for name, metric in typed(together).items()}  # fmt: skip


def _family(name: str) -> str:
    return name.partition("{")[0]


def _type(name: str) -> str:
    return "counter" if name in _COUNTERS or _family(name).endswith("_total") else "gauge"


def _help(family: str) -> str:
    if successor := SUCCESSORS.get(family):
        return f"The former name of aspen_{successor.name}" + _UNITS[successor.divisor]
    return HELP.get(family) or f"The figure '{family.replace('_', ' ')}' of aspen status --verbose."
