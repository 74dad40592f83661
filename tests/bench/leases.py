"""Measures how long a follower with a read lease delays commits, on a network with delay and loss.

Three nodes run in network namespaces of their own. One client puts keys on the leader without a pause, while
another gets a key on a follower every 5 ms. That reader's link is then made slow or lossy, and at last its
node is unmounted or killed. Needs root, and Debian's vde-switch and vde-wirefilter. Takes about a minute.
"""

import argparse
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from socket import AF_UNIX, socket

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.limits import READ_LEASE_MS, TICK_MS
from tests.mount.clusters import Cluster, Node
from tests.mount.mounting import wait_for
from tests.mount.networks import HostNetwork
from tools.harness.figures import report
from tools.harness.fixtures import connect, new_cluster, scratch, socket_of

QUICK = "--seconds 0.3"
Figures = dict[str, float]


class ShapedNetwork(HostNetwork):
    """The link of each follower passes through a wirefilter, which delays and drops in both directions."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._directory = scratch()
        super().__init__(3)

    def add_filter(self, node: int) -> None:
        near, far, side = f"near{node}", f"far{node}", f"side{node}"
        steps = [
            f"tuntap add {near} mode tap",
            f"tuntap add {far} mode tap",
            f"link add {side} type bridge",
            f"link set port{node} master {side}",
            f"link set {near} master {side} up",
            f"link set {far} master bridge up",
            f"link set {side} up",
        ]
        self._bridge.run("ip", "-batch", "-", stdin="\n".join(steps))
        hub, console = self._directory / f"hub{node}", self._directory / f"filter{node}"
        self._spawn(hub / "ctl", "vde_switch", "--hub", "--tap", near, "--sock", str(hub))
        self._spawn(console, "wirefilter", "-v", f"{hub}:tap://{far}", "--mgmt", str(console))

    def _spawn(self, ready: Path, *command: str) -> None:
        process = subprocess.Popen(
            [*self._bridge.place, *command], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        assert wait_for(ready.exists, 30), f"{command[0]} did not start"

    def shape(self, node: int, delay_ms: float, loss_percent: float = 0) -> None:
        with socket(AF_UNIX) as console:
            console.settimeout(30)
            console.connect(str(self._directory / f"filter{node}"))
            for line in (f"delay {delay_ms}\n", f"loss {loss_percent}\n"):
                console.sendall(line.encode())
                answer = b""
                while b"1000 Success" not in answer:
                    answer += console.recv(4096) or sys.exit("wirefilter has ended")

    def close(self) -> None:
        self._stack.close()
        super().close()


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


def measure(cluster: Cluster, network: ShapedNetwork, seconds: float, delay_ms: float) -> dict[str, Figures]:
    leader = cluster[1]
    for node in (2, 3):
        network.shape(node, delay_ms)
    time.sleep(1 + 2 * READ_LEASE_MS / 1000)  # the leases from mounting lapse
    results = {"no reader": put_for(leader, seconds)}
    troubles: dict[str, Callable[[Node], object]] = {
        "healthy": lambda _: None,
        "10 ms each way": lambda node: network.shape(node.number, 10),
        "50 ms each way": lambda node: network.shape(node.number, 50),
        "5 % loss": lambda node: network.shape(node.number, delay_ms, 5),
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
        network.shape(reader.number, delay_ms)
    if cluster.leader() is not leader:
        sys.exit("the leader has changed; try again on a quieter machine")
    return results


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=4, help="of each measurement")
    parser.add_argument("--delay-ms", type=float, default=1, help="of a healthy link, each way")


def run(arguments: argparse.Namespace) -> None:
    if not (shutil.which("vde_switch") and shutil.which("wirefilter")):
        sys.exit("install vde-switch and vde-wirefilter")
    network = ShapedNetwork()
    cluster = new_cluster(3, network)
    for node in (2, 3):
        network.add_filter(node)
    report(arguments, "reader", measure(cluster.start(), network, arguments.seconds, arguments.delay_ms))
