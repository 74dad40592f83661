"""Measures how long a follower with a read lease delays commits, on a network with delay and loss.

Three nodes run in network namespaces of their own. One client puts keys on the leader without a pause, while
another gets a key on a follower every 5 ms. That reader's link is then made slow or lossy, and at last its
node is unmounted or killed. Needs root, and Debian's vde-switch and vde-wirefilter. Takes about a minute.
"""

import argparse
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.limits import READ_LEASE_MS, TICK_MS
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import HostNetwork
from tools.benchmarks.wirefilter import Wirefilter, require_wirefilter
from tools.harness.figures import report
from tools.harness.fixtures import connect, new_cluster, socket_of

QUICK = "--seconds 0.3"
Figures = dict[str, float]


@contextmanager
def reading(node: Node) -> Iterator[None]:
    stop = threading.Event()

    def read() -> None:
        with suppress(errors.AspenError), ControlClient(socket_of(node), timeout_s=2) as client:
            while not stop.wait(0.005):
                client.call("kv.range", start=b"none", end=b"none\0")

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def put_for(leader: Node, seconds: float) -> Figures:
    times_ms, end = [], time.monotonic() + seconds
    with connect(leader) as client:
        while (start := time.monotonic()) < end:
            client.call("kv.txn", then=[{"op": "put", "key": b"bench", "value": bytes(256)}])
            times_ms.append((time.monotonic() - start) * 1000)
    return {
        "puts": len(times_ms),
        "median ms": statistics.median(times_ms),
        "longest ms": max(times_ms),
        f"sum of those over {TICK_MS} ms": sum(one for one in times_ms if one > TICK_MS),
        "leases paused": leader.figure("read_leases_paused"),
    }


def measure(
    cluster: Cluster, links: dict[int, Wirefilter], seconds: float, delay_ms: float
) -> dict[str, Figures]:
    leader = cluster[1]
    for link in links.values():
        link.shape(delay_ms)
    time.sleep(1 + 2 * READ_LEASE_MS / 1000)  # the leases from mounting lapse
    results = {"no reader": put_for(leader, seconds)}
    troubles: dict[str, Callable[[Node], object]] = {
        "healthy": lambda _: None,
        "10 ms each way": lambda node: links[node.number].shape(10),
        "50 ms each way": lambda node: links[node.number].shape(50),
        "5 % loss": lambda node: links[node.number].shape(delay_ms, 5),
        "unmounted": lambda node: node.stop(),
        "killed": lambda node: node.kill(),
    }
    for turn, (name, trouble) in enumerate(troubles.items()):
        reader = cluster[2 + turn % 2]  # in turns, because the last one may get no lease for a while
        cluster.revive()
        cluster.wait_healthy()
        cluster.wait_for(lambda: not leader.figure("read_leases_granted"))
        with reading(reader):
            cluster.wait_for(lambda reader=reader: reader.figure("read_lease_held"))
            timer = threading.Timer(0.1, trouble, [reader])
            timer.start()
            results[name] = put_for(leader, seconds)
            timer.join()
        links[reader.number].shape(delay_ms)
    if cluster.leader() is not leader:
        sys.exit("the leader has changed; try again on a quieter machine")
    return results


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=4, help="of each measurement")
    parser.add_argument("--delay-ms", type=float, default=1, help="of a healthy link, each way")


def run(arguments: argparse.Namespace) -> None:
    require_wirefilter()
    network = HostNetwork(3)
    cluster = new_cluster(3, network)
    links = {node: Wirefilter(network, node) for node in (2, 3)}
    report(arguments, "reader", measure(cluster.start(), links, arguments.seconds, arguments.delay_ms))
