"""Measures one row of `tools/bench wide`: its time, its memory, and the wait of another reader."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from tests.support.mount.clusters import Node
from tests.support.mount.mounting import read_pid
from tools.benchmarks.commands import children_cpu_s
from tools.benchmarks.wide_parts.lab import FAILURES, PROBED_KEY, Lab, Row
from tools.harness.figures import family_cpu_s, memory_mib

_SAMPLE_S: Final = 0.05
# What /proc gives while a restart replaces the daemon. The status of an ended process has no memory.
_DAEMON_GONE: Final = (OSError, IndexError)


def _daemon_of(node: Node) -> int:
    return read_pid(node.state / "daemon.pid")


def _main_thread_cpu_s(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def _cpu_so_far_s(lab: Lab) -> float:
    keepers = [read_pid(host.state / "keeper.pid") for host in lab.hosts if host.lives]
    return time.thread_time() + children_cpu_s() + sum(map(family_cpu_s, keepers))


def _probe(node: Node, ended: threading.Event) -> dict[str, float]:
    """Reads a key until `ended`. Returns the longest wait, and the most that the daemon has worked in one."""
    stall_s = 0.0
    busy_s = 0.0
    while not ended.wait(_SAMPLE_S):
        with suppress(*_DAEMON_GONE):
            daemon = _daemon_of(node)
            began_cpu_s = _main_thread_cpu_s(daemon)
            began_s = time.monotonic()
            (node.mountpoint / PROBED_KEY).read_bytes()
            stall_s = max(stall_s, time.monotonic() - began_s)
            busy_s = max(busy_s, _main_thread_cpu_s(daemon) - began_cpu_s)
    return {"stall ms": stall_s * 1000, "busy ms": busy_s * 1000}


def _peak_mib(node: Node, ended: threading.Event) -> float:
    """Returns the daemon's highest anonymous memory until `ended`."""
    peak_mib = 0.0
    is_over = False
    while not is_over:
        is_over = ended.wait(_SAMPLE_S)
        with suppress(*_DAEMON_GONE):
            peak_mib = max(peak_mib, memory_mib(_daemon_of(node)))
    return peak_mib


def measure(lab: Lab, row: Row) -> dict[str, Any]:
    """Runs a row, and returns its figures by column. If it fails, they have an `error`."""
    failure = {}
    ended = threading.Event()
    began_mib = memory_mib(_daemon_of(lab.node)) if lab.node.lives else 0
    began_cpu_s = _cpu_so_far_s(lab)
    began_s = time.monotonic()
    with ThreadPoolExecutor(2) as pool:
        waits = pool.submit(_probe, lab.node, ended)
        peak = pool.submit(_peak_mib, lab.node, ended)
        try:
            lab.run(row)
        except FAILURES as error:
            failure["error"] = str(error)
        finally:
            ended.set()
    return {
        "CPU s": _cpu_so_far_s(lab) - began_cpu_s,
        "elapsed s": time.monotonic() - began_s,
        "added MiB": max(peak.result() - began_mib, 0),
        **waits.result(),
        **failure,
    }
