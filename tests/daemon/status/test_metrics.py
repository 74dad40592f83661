"""Figures as metrics: help, successors of released names, and the order that Prometheus' text needs."""

import re

from aspenfs.daemon.status.metric_help import HELP
from aspenfs.daemon.status.metrics import SUCCESSORS, for_prometheus, timing_series
from aspenfs.features.cluster_status.tree.tree import metrics
from aspenfs.monitoring.histogram import new_timings


def test_a_released_name_stays_beside_its_successor_and_series_of_one_name_are_together() -> None:
    busy = "cluster_hook_busy_ms_total"
    figures = {f'{busy}{{hook="a"}}': 1500, "of_a_tree": 1, f'{busy}{{hook="b"}}': 0}
    text = metrics({"metrics": for_prometheus(figures)})
    assert text.splitlines()[:11] == [
        f"# HELP aspen_{busy} The former name of aspen_cluster_hook_busy_seconds_total, in milliseconds.",
        f"# TYPE aspen_{busy} counter",
        f'aspen_{busy}{{hook="a"}} 1500',
        f'aspen_{busy}{{hook="b"}} 0',
        "# HELP aspen_cluster_hook_busy_seconds_total Time that the hook's attempts have taken.",
        "# TYPE aspen_cluster_hook_busy_seconds_total counter",
        'aspen_cluster_hook_busy_seconds_total{hook="a"} 1.5',
        'aspen_cluster_hook_busy_seconds_total{hook="b"} 0.0',
        "# HELP aspen_of_a_tree The figure 'of a tree' of aspen status --verbose.",
        "# TYPE aspen_of_a_tree gauge",
        "aspen_of_a_tree 1",
    ]


def test_a_tree_has_one_cumulative_histogram_without_the_waits_for_locks() -> None:
    timings, name = new_timings(), "aspen_fuse_request_duration_seconds"
    for operation, duration_ns in ("open", 25_000), ("read", 2 * 10**9), ("setlkw", 10**11):
        timings["fuse", "kv", operation].note(duration_ns)
    lines = metrics({"metrics": for_prometheus(timing_series(timings))}).splitlines()
    assert [line for line in lines if line.startswith(f"# TYPE {name}")] == [f"# TYPE {name} histogram"]
    assert {
        f'{name}_bucket{{tree="kv",le="0.000025"}} 1',
        f'{name}_bucket{{tree="kv",le="1"}} 1',
        f'{name}_bucket{{tree="kv",le="2.5"}} 2',
        f'{name}_bucket{{tree="kv",le="+Inf"}} 2',
        f'{name}_sum{{tree="kv"}} 2.000025',
        'aspen_fuse_requests_total{tree="kv",operation="setlkw"} 1',
    } <= set(lines)


def test_all_names_but_the_former_ones_follow_the_conventions_of_prometheus() -> None:
    assert {successor.name for successor in SUCCESSORS.values()} <= HELP.keys()
    unconventional = re.compile(r"_(s|sec|[mun]s|[kmg]?b)(_|$)|_(count|sum|bucket)$")
    assert not list(filter(unconventional.search, HELP))
