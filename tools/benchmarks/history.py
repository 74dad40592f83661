"""Measures what a week of history costs, against a release that keeps only the last 10,000 revisions.

    tools/bench history
    tools/bench history --form renamed --days 3

It writes one heartbeat for each second of the past days into a stopped node's state, which takes about a
minute for a week. The other release gets as many, because a start reads the log that they leave, but its
history is compacted as it would be. The two nodes then take turns: a start, puts, and commands that read the
history. At last a second member joins each, and the history of one key is erased, or with --compact that of
all keys.

Times are the daemon's CPU time, which a busy machine disturbs little. The exception is the longest step of
the event loop, which means something only on an idle machine. The daemons' notes on long steps are printed.
"""

import argparse
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial

import trio

from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.kv.tree.attributes import stamp
from aspenfs.limits import HISTORY_REVISIONS
from aspenfs.state_machine.history.attribution import Writer, WritingAs
from aspenfs.state_machine.types import Operation, delete, put
from tests.support.mount.clusters import Cluster, Node
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tools.harness.dispatch import ROOT
from tools.harness.figures import cpu_s, interleaved, median, median_ratio, memory_mib, new_samples, report
from tools.harness.fixtures import connect, new_cluster
from tools.harness.sources import release_or_checkout

QUICK = "--days 0.01 --rounds 1 --against ."
KEY = "status/beat"
WRITER = Writer(uid=0, account="root", host="node-1")
PUTS = 1_000
APPLIED_BEATS = 5_000  # that are written to the state at a time
COMMAND_S = 600
WEEK, MINIMUM = "this checkout", "the other release"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--days", type=float, default=7, help="of one heartbeat a second")
    parser.add_argument(
        "--form",
        choices=("plain", "same", "renamed"),
        default="plain",
        help="a new value in place, always the same bytes, or a temporary name that is renamed",
    )
    parser.add_argument("--against", type=release_or_checkout, default="0.8.0", help="a release or checkout")
    parser.add_argument("--rounds", type=int, default=3, help="whose median is reported")
    parser.add_argument("--compact", action="store_true", help="end with `aspen kv compact`")


def heartbeat(form: str, time_ns: int) -> list[list[Operation]]:
    """Returns the transactions of one heartbeat."""
    value = b"alive\n" if form == "same" else b"%d\n" % (time_ns // 10**9)
    key = b"k/" + KEY.encode()
    write = put(key, value, 0, stamp(time_ns))
    if form != "renamed":
        return [[write]]
    temporary_key = b"k/status/tmp%08x" % (time_ns * 2654435761 // 10**9 % 2**32)
    return [[put(temporary_key, value, 0, stamp(time_ns))], [delete(temporary_key), write]]


async def fill(node: Node, form: str, beats: int, compacts: bool) -> None:
    """Writes the heartbeats of the last `beats` seconds into the state of a stopped node."""
    clock = FakeClock()
    clock.now_ns = time.time_ns() - beats * 10**9
    with closing(NodeStore.open(node.state, clock, FakeEntropy())) as store, WritingAs(WRITER):
        for number in range(beats):
            clock.advance_ms(1_000)
            for operations in heartbeat(form, clock.now_ns):
                await store.txn([], operations)
            if (beats - 1 - number) % APPLIED_BEATS == 0:  # also after the last one
                if compacts and store.revision > HISTORY_REVISIONS:
                    await store.compact(store.revision - HISTORY_REVISIONS)
                await store.pipeline.wait_for_room()


def cpu_of(node: Node, work: Callable[[], object]) -> float:
    began_s = cpu_s(node.pid)
    work()
    return cpu_s(node.pid) - began_s


def command(node: Node, *words: str) -> Callable[[], object]:
    return partial(node.run, "aspen", *words, timeout_s=COMMAND_S)


def put_many(node: Node) -> None:
    with connect(node) as client:
        for _ in range(PUTS):
            client.txn([], [{"op": "put", "key": b"other", "value": b"%d" % time.time_ns()}])


def wait_quiet(node: Node) -> None:
    """Waits for the checks and the measuring after a start, which would count for the next operation."""
    while cpu_of(node, partial(time.sleep, 1)) > 0.02:
        pass


def longest_step_s(node: Node) -> float:
    metrics = (node.mountpoint / "cluster/metrics").read_text()
    return float(metrics.partition("\naspen_loop_longest_step_seconds ")[2].split()[0])


def measure_start(node: Node) -> dict[str, float]:
    node.start()
    figures = {"start, s": cpu_s(node.pid), "memory after the start, MiB": memory_mib(node.pid)}
    node.stop()
    return figures


def measure_operations(node: Node) -> dict[str, float]:
    old_revision = str(node.call("status")["revision"] - 500)
    operations = {
        "aspen changes, s": command(node, "changes"),
        "aspen kv history, s": command(node, "kv", "history", KEY),
        "aspen kv ls --revision, s": command(node, "kv", "ls", "status/", "--revision", old_revision),
    }
    return {name: cpu_of(node, operation) for name, operation in operations.items()}


def measure_second_member(cluster: Cluster, *, compacts: bool) -> dict[str, float]:
    first, second = cluster
    leader_s = cpu_of(first, lambda: second.join(cluster.ticket()))
    figures = {"join, s of the new member": cpu_s(second.pid), "join, s of the leader": leader_s}
    words = ("kv", "compact") if compacts else ("kv", "history", "--erase", KEY)
    figures[f"aspen {' '.join(words[:3])}, s"] = cpu_of(first, command(first, *words))
    figures["longest step of the leader, s"] = longest_step_s(first)
    figures["longest step of the new member, s"] = longest_step_s(second)
    return figures


def run(arguments: argparse.Namespace) -> None:
    beats = int(arguments.days * 86_400)
    clusters = {WEEK: new_cluster(2, source=ROOT), MINIMUM: new_cluster(2, source=arguments.against)}
    nodes = {name: cluster[1] for name, cluster in clusters.items()}
    samples = new_samples()

    def record(name: str, figures: dict[str, float]) -> None:
        for row, figure in figures.items():
            samples[row][name].append(figure)

    for name, node in nodes.items():
        node.init()
        node.stop()
        trio.run(fill, node, arguments.form, beats, name == MINIMUM)
        record(name, {"state, MiB": (node.state / "state/data.mdb").stat().st_blocks / 2048})
    for _, name in interleaved(nodes, arguments.rounds):
        record(name, measure_start(nodes[name]))
    for name, node in nodes.items():
        wait_quiet(node.start())
        record(name, {"start and background work, s": cpu_s(node.pid)})
    for _, name in interleaved(nodes, arguments.rounds):
        record(name, measure_operations(nodes[name]))
    for _, name in interleaved(nodes, arguments.rounds):
        record(name, {f"{PUTS:,} puts, s": cpu_of(nodes[name], partial(put_many, nodes[name]))})
    for name, node in nodes.items():
        record(name, {"memory in use, MiB": memory_mib(node.pid)})
        record(name, {"longest step so far, s": longest_step_s(node)})
    for name, cluster in clusters.items():
        record(name, measure_second_member(cluster, compacts=arguments.compact))
    for node in clusters[WEEK]:
        print(*(line for line in node.new_log().splitlines() if "loop_steps" in line), sep="\n")
    rows = {
        row: {name: median(figures[name]) for name in nodes}
        | {"ratio": median_ratio(figures[WEEK], figures[MINIMUM])}
        for row, figures in samples.items()
    }
    report(arguments, f"{beats:,} heartbeats, {arguments.form}", rows)
