"""Measures the CPU time of a node at rest, alone and as a follower, with its secrets unsealed.

    tools/bench rest --against 0.6.0

All nodes rest at the same time, so other load on the machine affects them alike.
"""

import argparse
import http.client
import socket
import time
from pathlib import Path

from aspenfs.limits import HTTP_HOLDER_WAITS_MAX
from tests.support.mount.clusters import Node
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import cpu_s, median_ratio, new_samples, report
from tools.harness.fixtures import connect, new_cluster
from tools.harness.sources import release_or_checkout

QUICK = "--nodes 1 --streams 1 --seconds 0.1"


def start(nodes: int, source: Path, streams: int) -> int:
    """Returns the pid of a new node alone, or of a follower."""
    cluster = new_cluster(nodes, source=source).start()
    shares = cluster[1].aspen("secrets", "init")
    if nodes > 1:
        for node in cluster:
            node.catch_up()
        cluster[1].aspen("secrets", "unseal", "--cluster", stdin=shares)
    leader = cluster.wait_leader()
    node = next((one for one in cluster if one is not leader), leader)
    for first in range(0, streams, HTTP_HOLDER_WAITS_MAX):
        open_streams(node, range(streams)[first : first + HTTP_HOLDER_WAITS_MAX])
    return node.pid


def open_streams(node: Node, numbers: range) -> None:
    """Opens event streams with one new token, each for a prefix of its own."""
    with connect(node) as client:
        made = client.call("secrets.request", operation="update", path="auth/token/create", data={})
    for number in numbers:
        stream = http.client.HTTPConnection("localhost")
        CLEANUP.callback(stream.close)
        stream.sock = socket.socket(socket.AF_UNIX)
        stream.sock.connect(str(node.state / "http.sock"))
        headers = {"X-Vault-Token": made.result["auth"]["client_token"]}
        stream.request("GET", f"/api/v1/events?prefix=kv/{number}/", headers=headers)
        if (answer := CLEANUP.enter_context(stream.getresponse())).status != 200:
            raise SystemExit(f"stream {number} was refused: {answer.read().decode()}")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--against", type=release_or_checkout, help="also this release, or built checkout")
    parser.add_argument("--nodes", type=int, choices=(1, 3), help="only the node alone, or the follower")
    parser.add_argument("--streams", type=int, default=0, help="idle event streams on each measured node")
    parser.add_argument("--seconds", type=float, default=4, help="of each round; the first of four warms up")


def run(arguments: argparse.Namespace) -> None:
    sources = {"% of a core": ROOT} | ({"before": arguments.against} if arguments.against else {})
    pids = {
        (row, column): start(nodes, source, arguments.streams)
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
