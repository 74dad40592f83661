"""Measures plain TCP, reversed TCP and Iroh side by side, on a direct link and with delay and loss.

Each transport has a cluster of two voters in network namespaces, so every commit crosses the link. The first
node leads. With "reversed TCP" the second is behind NAT, and gets the leader's log entries and chunks on
connections that it has opened itself. Puts of 256 bytes and the file are written at the leader, except for
"follower's put". The file has random bytes, and its time includes fsync(2), which waits for both disks.

CPU time is that of both daemons and both tunnels, for the puts of 16 clients and for the file. Memory is the
resident size of the leader's tunnel. Needs root, the extra aspenfs[iroh], and Debian's vde-switch and
vde-wirefilter. Takes about three minutes.
"""

import argparse
import asyncio
import os
import statistics
import sys
import time
from collections import defaultdict

from aspenfs.cluster.tunnel import sockets
from aspenfs.limits import MIB
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import find_tunnels
from tests.support.mount.networks import HostNetwork, IrohNetwork, NatNetwork
from tools.benchmarks.kv import VALUE, Aspen
from tools.benchmarks.wirefilter import Wirefilter, require_wirefilter
from tools.harness.figures import Samples, cpu_s, interleaved, memory_mib, new_samples, report
from tools.harness.fixtures import new_cluster, socket_of

QUICK = "--rounds 1 --seconds 0.3 --mib 4 --lossy-mib 1"
CLIENTS = 16


def start(network: HostNetwork, congestion: str) -> Cluster:
    cluster = new_cluster(2, network)
    for node in cluster:
        for route in node.run("ip", "-4", "route").stdout.decode().splitlines():
            node.run("ip", "route", "change", *route.removesuffix("linkdown ").split(), "congctl", congestion)
    leader, follower = cluster
    leader.init()
    follower.join(cluster.ticket(), "--learner")
    leader.insist("member", "promote", "n2")  # behind NAT it would not become the second voter by itself
    cluster.wait_healthy()
    return cluster


async def put(node: Node, clients: int, seconds: float) -> list[float]:
    """Returns the milliseconds of each put. Each client sends the next one when the last is answered."""
    times_ms, end = [], time.monotonic() + seconds

    async def loop(number: int) -> None:
        await (client := Aspen(socket_of(node))).open()
        while (begun := time.monotonic()) < end:
            await client.put(b"bench/%d" % number, VALUE)
            times_ms.append(1000 * (time.monotonic() - begun))
        await client.close()

    await asyncio.gather(*map(loop, range(clients)))
    return times_ms


def measure(cluster: Cluster, seconds: float, mib: int) -> tuple[list[float], dict[str, float]]:
    """Returns the milliseconds of one client's puts at the leader, and the other figures of a round."""
    leader, follower = cluster
    if cluster.leader() is not leader:
        leader.insist("leader", "transfer", "n1")
    term, data = leader.figure("term"), os.urandom(mib * MIB)
    tunnels = [pid for node in cluster for pid in find_tunnels(node.pid)]
    pids = [leader.pid, follower.pid, *tunnels]
    times_ms = asyncio.run(put(leader, 1, seconds))
    figures = {"follower's put p50 ms": statistics.median(asyncio.run(put(follower, 1, seconds / 3)))}

    cpu, begun = cpu_s(*pids), time.monotonic()
    puts = len(asyncio.run(put(leader, CLIENTS, seconds * 2 / 3)))
    figures[f"puts/s, {CLIENTS} clients"] = puts / (time.monotonic() - begun)
    figures["CPU µs/put"] = 1e6 * (cpu_s(*pids) - cpu) / puts

    cpu, begun = cpu_s(*pids), time.monotonic()
    with (leader.mountpoint / "files" / data[:8].hex()).open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    figures["file MiB/s"] = mib / (time.monotonic() - begun)
    figures["CPU ms/MiB"] = 1e3 * (cpu_s(*pids) - cpu) / mib

    if tunnels:
        figures["tunnel MiB"] = memory_mib(tunnels[0], field="VmRSS")
    if leader.figure("term") != term:
        print("an election has disturbed this measurement")
    return times_ms, figures


def compare(clusters: dict[str, Cluster], link: str, mib: int, arguments: argparse.Namespace) -> Samples:
    """Returns a row for each transport. Its quantiles are those of all rounds' puts together."""
    rows, all_ms = new_samples(), defaultdict(list)
    for number, name in interleaved(clusters, arguments.rounds):
        print(f"{link}, round {number + 1}: {name}")
        times_ms, figures = measure(clusters[name], arguments.seconds, mib)
        row, known = rows[f"{link}: {name}"], sorted(all_ms[name] + times_ms)
        all_ms[name] = known
        row |= {f"put p{share} ms": [known[len(known) * share // 100]] for share in (50, 99)}
        for column, value in figures.items():
            row[column].append(value)
    return rows


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of one client's puts in a round")
    parser.add_argument("--mib", type=int, default=64, help="of the file on the direct link")
    parser.add_argument("--lossy-mib", type=int, default=3, help="of the file with delay and loss")
    parser.add_argument("--delay-ms", type=float, default=30, help="of a round trip: half of it each way")
    parser.add_argument("--loss", type=float, default=1, help="percent of the packets, each way")
    parser.add_argument(
        "--congestion", default="cubic", metavar="NAME", help="TCP's congestion control (default: cubic)"
    )


def run(arguments: argparse.Namespace) -> None:
    require_wirefilter()
    if not sockets.is_installed():
        sys.exit(f"Iroh is missing: {sockets.advice()}")
    networks = {"TCP": HostNetwork(2), "reversed TCP": NatNetwork(2, [2]), "Iroh": IrohNetwork(2)}
    clusters = {name: start(network, arguments.congestion) for name, network in networks.items()}
    rows = compare(clusters, "direct", arguments.mib, arguments)
    for network in networks.values():
        Wirefilter(network, 2).shape(arguments.delay_ms / 2, arguments.loss)
    lossy = f"{arguments.delay_ms:g} ms round trip, {arguments.loss:g} % loss"
    rows |= compare(clusters, lossy, arguments.lossy_mib, arguments)
    report(arguments, f"medians; TCP with {arguments.congestion}", rows)
