"""Measures the CPU time of a node at rest, alone and as a follower, with its secrets unsealed.

    tools/bench rest --against ../before

All nodes rest at the same time, so other load on the machine affects them alike.
"""

import argparse
import time
from pathlib import Path

from tools.harness.dispatch import ROOT
from tools.harness.figures import cpu_s, median_ratio, new_samples, report
from tools.harness.fixtures import new_cluster

QUICK = "--nodes 1 --seconds 0.1"


def start(nodes: int, source: Path) -> int:
    """Returns the pid of a new node alone, or of a follower."""
    cluster = new_cluster(nodes, source=source).start()
    cluster[1].aspen("secrets", "init")
    if nodes > 1:
        cluster[1].aspen("secrets", "unseal", "--cluster")
    leader = cluster.wait_leader()
    return next((one for one in cluster if one is not leader), leader).pid


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--against", type=Path, metavar="DIR", help="a built checkout or an unpacked wheel")
    parser.add_argument("--nodes", type=int, choices=(1, 3), help="only the node alone, or the follower")
    parser.add_argument("--seconds", type=float, default=4, help="of each round; the first of four warms up")


def run(arguments: argparse.Namespace) -> None:
    sources = {"% of a core": ROOT} | ({"before": arguments.against} if arguments.against else {})
    pids = {
        (row, column): start(nodes, source)
        for row, nodes in (("one node", 1), ("follower", 3))
        if arguments.nodes in (None, nodes)
        for column, source in sources.items()
    }
    time.sleep(arguments.seconds)
    rows = new_samples()
    for _ in range(3):
        before = {pid: cpu_s(pid) for pid in pids.values()}
        time.sleep(arguments.seconds)
        for (row, column), pid in pids.items():
            rows[row][column].append(100 * (cpu_s(pid) - before[pid]) / arguments.seconds)
    for figures in rows.values() if arguments.against else ():
        figures["ratio"] = [median_ratio(*figures.values())]
    report(arguments, "at rest", rows)
