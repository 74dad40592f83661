"""Measures what a quiet member costs its host: memory, and the bytes that its disk receives.

    tools/bench footprint --against 0.6.0

A node alone and a follower of three each have an ext4 file system on a loop device, whose counter includes
the journal. They rest, then get a put of 100 bytes each second, and then a read of a secret each second.
Memory is the anonymous memory of the keeper, the daemon and its children, with the secrets unsealed.
"""

import argparse
import os
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.faults.chaos_faults import SmallDisk
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Node
from tests.support.mount.mounting import find_keeper
from tools.harness.dispatch import ROOT
from tools.harness.figures import family_mib, median_ratio, memory_mib, new_samples, report
from tools.harness.fixtures import new_cluster
from tools.harness.sources import release_or_checkout

QUICK = "--nodes 1 --seconds 1"
DISK_BYTES = 2 << 30
SECTOR_BYTES = 512
DAY_S = 86_400
LOADS: dict[str, Callable[[Path], object]] = {
    "at rest": lambda top: None,
    "a put a second": lambda top: (top / "kv/key").write_bytes(os.urandom(100)),
    "a secret's read a second": lambda top: (top / "secrets/secret/db").read_bytes(),
}


def start(nodes: int, source: Path) -> Node:
    """Returns the last node of a new cluster, which has a disk of its own."""
    cluster = new_cluster(nodes, source=source)
    node = cluster[nodes]
    SmallDisk(node, DISK_BYTES)
    open_secrets(cluster.start())
    node.aspen("secrets", "put", "secret/db", "value=word")
    return node


def written_bytes(node: Node) -> int:
    device = node.state.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(counters[6]) * SECTOR_BYTES


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--against", type=release_or_checkout, help="also this release, or built checkout")
    parser.add_argument("--nodes", type=int, choices=(1, 3), help="only the node alone, or the follower")
    parser.add_argument("--seconds", type=int, default=120, help="of each load, and of the rest before them")


def run(arguments: argparse.Namespace) -> None:
    sources = {"now": ROOT}
    if arguments.against:
        sources["before"] = arguments.against
    nodes = {
        (role, column): start(count, source)
        for role, count in (("one node", 1), ("follower", 3))
        if arguments.nodes in (None, count)
        for column, source in sources.items()
    }
    time.sleep(arguments.seconds)  # the kernel writes back what the start has left
    rows = new_samples()
    for load, act in LOADS.items():
        before = {place: written_bytes(node) for place, node in nodes.items()}
        began_s = time.monotonic()
        for second in range(1, arguments.seconds + 1):
            for node in nodes.values():
                act(node.mountpoint)
            time.sleep(max(0, began_s + second - time.monotonic()))
        days = (time.monotonic() - began_s) / DAY_S
        for (role, column), node in nodes.items():
            written = written_bytes(node) - before[role, column]
            rows[f"{role}, {load}: MB a day"][column].append(written / days / 1e6)
    for (role, column), node in nodes.items():
        rows[f"{role}: MiB of the daemon"][column].append(memory_mib(node.pid))
        rows[f"{role}: MiB of all processes"][column].append(family_mib(find_keeper(node.state)))
    if arguments.against:
        for figures in rows.values():
            figures["ratio"] = [median_ratio(figures["now"], figures["before"])]
    report(arguments, "footprint", rows)
