"""Measures `-o inotify` on three nodes: its cost while nobody watches, and the latency of its events.

The first node makes the changes. The other two apply them, one with the option and one without, so their CPU
times are measured at once. The latency runs from the return of the writer's close(2) to CLOSE_WRITE.
"""

import argparse
import os
import time
from pathlib import Path

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.watching import Watcher, echo_pid
from tools.harness.figures import cpu_s, print_table, save
from tools.harness.fixtures import new_cluster

QUICK = "--changes 2 --seconds 0.1"
PAUSE_S = 0.1  # between two changes whose latency is measured


def cost(cluster: Cluster, seconds: float, changed: Path | None) -> dict[str, float]:
    pids = {"daemon without": cluster[3].pid, "daemon with": cluster[2].pid, "echo": echo_pid(cluster[2])}
    before_s, began_s = {name: cpu_s(pid) for name, pid in pids.items()}, time.monotonic()
    while (passed_s := time.monotonic() - began_s) < seconds:
        if changed is None:
            time.sleep(seconds)
        else:
            changed.write_text(f"{passed_s}")
    return {name: 100 * (cpu_s(pid) - before_s[name]) / passed_s for name, pid in pids.items()}


def latency(cluster: Cluster, directory: str, changes: int) -> dict[str, object]:
    times_ms = []
    with Watcher(cluster[2].mountpoint, directory) as watcher:
        for number in range(changes):
            time.sleep(PAUSE_S)
            (cluster[1].mountpoint / directory / f"{number}").write_text("1")
            began_s = time.monotonic()
            watcher.until(f"CLOSE_WRITE {directory}/{number}")
            times_ms.append(1000 * (time.monotonic() - began_s))
    return {"median": times_ms, "maximum": max(times_ms)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--changes", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=10)


def run(options: argparse.Namespace) -> None:
    cluster = new_cluster(3)
    cluster[2].options = "inotify"
    open_secrets(cluster.start())
    latencies = {path: latency(cluster, path, options.changes) for path in ("kv", "files", "secrets/secret")}
    cases = {"no changes": None, "constant changes": cluster[1].mountpoint / "kv/hot"}
    costs = {name: cost(cluster, options.seconds, changed) for name, changed in cases.items()}
    print_table("ms until CLOSE_WRITE of a new file", latencies)
    print_table("% of a core while nobody watches", costs)
    print(f"load average: {os.getloadavg()[0]:.1f}")
    save(options, {"latency_ms": latencies, "cpu_percent": costs})
