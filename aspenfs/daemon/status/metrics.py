"""Turns the numbers in a node's status into Prometheus metrics, with names, types and help
(docs/reference/metrics.md).

A metric's name is `aspen_` plus the number's key, which may end in labels: `failed_total{hook="site"}`. A
name that ends in `_total` is a counter. The numbers are collected in `document.py`, and
`features/cluster_status/tree/tree.py` renders the text format.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from aspenfs.daemon.status.metric_help import HELP
from aspenfs.host import installed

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


def with_types(figures: Mapping[str, float]) -> Metrics:
    """Returns the status field `metrics`: each value with its type, plus `aspen_build_info`."""
    found = {f"aspen_{name}": {"type": _type(name), "value": value} for name, value in figures.items()}
    release = {"type": "gauge", "labels": {"release": installed.release()}, "value": 1}
    return {**found, "aspen_build_info": release}


def for_prometheus(figures: Mapping[str, float]) -> Metrics:
    """Returns all metrics for Prometheus, grouped by family, with help texts and under both old and new
    names.
    """
    families: dict[str, dict[str, float]] = {}
    for name, value in figures.items():
        family = _family(name)
        families.setdefault(family, {})[name] = value
        if successor := SUCCESSORS.get(family):
            scaled = value if successor.divisor == 1 else value / successor.divisor
            families.setdefault(successor.name, {})[successor.name + name[len(family) :]] = scaled
    together = {name: value for series in families.values() for name, value in series.items()}
    return {
        name: {**metric, "help": _help(_family(name).removeprefix("aspen_"))}
        for name, metric in with_types(together).items()
    }


def _family(name: str) -> str:
    return name.partition("{")[0]


def _type(name: str) -> str:
    return "counter" if name in _COUNTERS or _family(name).endswith("_total") else "gauge"


def _help(family: str) -> str:
    if successor := SUCCESSORS.get(family):
        return f"The former name of aspen_{successor.name}" + _UNITS[successor.divisor]
    return HELP.get(family) or f"The figure '{family.replace('_', ' ')}' of aspen status --verbose."
