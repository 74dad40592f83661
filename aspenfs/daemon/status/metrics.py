"""Turns the numbers in a node's status into Prometheus metrics, with names, types and help
(docs/reference/metrics.md).

A metric's name is `aspen_` plus the number's key, which may end in labels: `failed_total{hook="site"}`. A
name that ends in `_total` is a counter, and one in `_duration_seconds` a histogram. The numbers are
collected in `document.py`, and `features/cluster_status/tree/tree.py` renders the text format.
"""

from collections.abc import Mapping
from itertools import accumulate
from typing import Any, Final, NamedTuple

from aspenfs.daemon.status.metric_help import HELP
from aspenfs.host.installation import installed
from aspenfs.monitoring.histogram import BOUNDS_NS, Histogram, Timings, new_timings

Metrics = dict[str, dict[str, Any]]

LOCK_WAITS: Final = "setlkw", "wait_for_lock"  # operations that last as long as another program's lock
_COUNTERS: Final = {"revision", "committed", "applied", "durable", "syncs", "applied_batches"}
# By the divisor of a `Successor`: how the help text of the former name ends.
_UNITS: Final = {1: ".", 1000: ", in milliseconds.", 10**6: ", in microseconds."}
_HISTOGRAM: Final = "_duration_seconds"
_HISTOGRAM_PARTS: Final = tuple(f"{_HISTOGRAM}_{part}" for part in ("bucket", "sum", "count"))
_BOUNDS: Final = (*(f"{bound_ns / 1e9:f}".rstrip("0").rstrip(".") for bound_ns in BOUNDS_NS), "+Inf")
# By the kind of `Timings`: the histogram, the label of a group, the counter, and the label of a detail.
_TIMED: Final = {
    "fuse": ("fuse_request", "tree", "fuse_requests_total", "operation"),
    "http": ("http_request", "api", "http_responses_total", "code"),
    "client": ("client_request", "tree", "client_requests_total", "operation"),
    "control": ("control_request", "method", "", ""),
    "ssh": ("ssh_request", "command", "", ""),
    "etcd": ("etcd_request", "method", "", ""),
    "commit": ("commit", "", "", ""),
    "sync": ("sync", "", "", ""),
}


class Successor(NamedTuple):
    """The new name of a metric. Its value is the old one divided by `divisor`."""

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


def timing_series(timings: Timings) -> dict[str, float]:
    """Returns a histogram for each group of requests, and counters for their details and errors."""
    series: dict[str, float] = {}
    groups = new_timings()
    for (kind, group, detail), histogram in timings.items():
        if kind not in _TIMED:
            continue
        _, group_label, counter, detail_label = _TIMED[kind]
        labels = _labels({group_label: group, detail_label: detail})
        if counter:
            series[counter + labels] = histogram.count
        if kind not in ("http", "sync"):  # HTTP has its codes, and a failed sync stops the node
            series[f"{kind}_errors_total{labels}"] = histogram.errors
        if detail not in LOCK_WAITS:
            groups[kind, group, ""] += histogram
    for (kind, group, _), histogram in groups.items():
        name, group_label, *_ = _TIMED[kind]
        series |= _histogram_series(name + _HISTOGRAM, {group_label: group}, histogram)
    return series


def _histogram_series(name: str, labels: Mapping[str, str], histogram: Histogram) -> dict[str, float]:
    counts = zip(_BOUNDS, accumulate(histogram.buckets), strict=True)
    return {
        **{f"{name}_bucket{_labels({**labels, 'le': bound})}": count for bound, count in counts},
        f"{name}_sum{_labels(labels)}": histogram.sum_ns / 1e9,
        f"{name}_count{_labels(labels)}": histogram.count,
    }


def _labels(labels: Mapping[str, str]) -> str:
    text = ",".join(f'{label}="{value}"' for label, value in labels.items() if label)
    return text and f"{{{text}}}"


def with_types(figures: Mapping[str, float]) -> Metrics:
    """Returns the status field `metrics`: each value with its type, plus `aspen_build_info`."""
    metrics = {
        f"aspen_{name}": {"type": _type(_family(name)), "value": value} for name, value in figures.items()
    }
    return {**metrics, "aspen_build_info": _build_info()}


def _build_info() -> dict[str, Any]:
    return {"type": "gauge", "labels": {"release": installed.release()}, "value": 1}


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
    metrics: Metrics = {}
    for family, series in families.items():
        heading = _heading(family)
        metrics |= {f"aspen_{name}": {**heading, "value": value} for name, value in series.items()}
    metrics["aspen_build_info"] = _heading("build_info") | _build_info()
    return metrics


def _heading(family: str) -> dict[str, str]:
    return {"type": _type(family), "family": f"aspen_{family}", "help": _help(family)}


def _family(name: str) -> str:
    """Returns a series' name without its labels, and without a histogram's _bucket, _sum or _count."""
    unlabelled = name.partition("{")[0]
    return unlabelled.rpartition("_")[0] if unlabelled.endswith(_HISTOGRAM_PARTS) else unlabelled


def _type(family: str) -> str:
    if family.endswith(_HISTOGRAM):
        return "histogram"
    return "counter" if family in _COUNTERS or family.endswith("_total") else "gauge"


def _help(family: str) -> str:
    if successor := SUCCESSORS.get(family):
        return f"The former name of aspen_{successor.name}" + _UNITS[successor.divisor]
    return HELP.get(family) or f"The figure '{family.replace('_', ' ')}' of aspen status --verbose."
