"""Measures how the cost of an operation grows with the number of files, on clusters of three nodes.

For each size: one node is made and filled while it is alone, and then two further nodes join it by ticket.
All clusters stay mounted and are measured in one interleaved run: each round does each operation at each of
them in turn, on the leader's mount and on a follower's, on files at random over all (directories of 1,000;
every fourth file has 1 KiB). What is printed is the median of the rounds' operations/s, and the cost: the
median of the rounds' ratios to the smallest size. At most 1.5 is the aim. Beside the time stands the CPU time
that the three daemons of a cluster take for an operation, which a busy machine disturbs less.

What has nothing to do with growth is kept alike: the directories that a batch touches are looked up before it
is timed. For with other hosts the kernel asks again for a name after a second, and in a large set of files
each one is in another directory. So a cold stat is one LOOKUP at any size, not one or two.

After Ctrl-C, the rounds so far are reported. A million files take two to three minutes to make, and 2.3 GiB
on three nodes; a round of the three sizes takes a minute.
"""

import argparse
import os
import random
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

from rich.progress import track

from aspenfs import errors
from tests.support.mount.clusters import Node
from tests.support.waiting import wait_for
from tools.benchmarks.files import KIB, create_file, read_file
from tools.harness.dispatch import STOPPED
from tools.harness.figures import cell, cpu_s, in_turn, median_ratio, memory_mib, print_table, save
from tools.harness.fixtures import connect, new_cluster

QUICK = "--sizes 200,400 --rounds 1 --scale 0.01 --mounts follower --idle-seconds 1"
ALLOWED = 1.5  # times the cost at the smallest size
IDLE_CPUS_MAX = 0.5  # with more, the clusters at rest disturb the one that is measured
PER_DIRECTORY = 1000  # files
WRITTEN = 4  # every so many-th file has a content, KIB
QUIET_CPUS, QUIET_S = 0.3, 0.05  # what the daemons of a cluster at rest may use, over this time

# --- clusters ---


class FilledCluster:
    """Three nodes that hold `size` files."""

    def __init__(self, size: int) -> None:
        self.size, self.nodes = size, new_cluster()
        self.clients = {node: connect(node) for node in self.nodes}
        first, *others = self.nodes
        first.init()
        begun = time.monotonic()
        Files(first, size, self).make()
        first.aspen("sync")
        self.facts: dict[str, object] = {"filled in s": time.monotonic() - begun}
        drop_names()  # a million inodes that the kernel knows are no part of what is measured
        self.settle(60)
        for node in others:
            begun = time.monotonic()
            node.join(self.nodes.ticket())  # returns when the node is a voter
            self.facts[f"{node} joined in s"] = time.monotonic() - begun
        self.facts["state transfers"] = first.new_log().count("state transfer begins to=")
        self.facts["state MiB"] = (first.state / "state" / "data.mdb").stat().st_blocks >> 11
        self.nodes.wait_healthy()

    def mount(self, role: str) -> Files:
        """Returns the files as seen from the leader's mount, or from that of the first follower."""
        leader = self.nodes.wait_leader()
        return Files(
            next(node for node in self.nodes if (node is leader) == (role == "leader")), self.size, self
        )

    def cpu_s(self) -> float:
        return cpu_s(*(node.pid for node in self.nodes if node.pid))

    def memory(self) -> dict[str, str]:
        return {
            f"{field} MiB": " / ".join(cell(memory_mib(node.pid, field=field)) for node in self.nodes)
            for field in ("RssAnon", "RssFile")
        }

    def settle(self, seconds: float = 5.0) -> None:
        """Waits until the daemons have finished their background work, at most for this time."""

        def rests() -> bool:
            before = self.cpu_s()
            time.sleep(QUIET_S)
            return self.cpu_s() - before < QUIET_CPUS * QUIET_S

        wait_for(rests, seconds)


def drop_names() -> None:
    """The kernel forgets dentries and inodes that nobody uses, of all file systems."""
    Path("/proc/sys/vm/drop_caches").write_text("2")


class Files:
    """`size` files in directories of PER_DIRECTORY, as seen from one node's mount. A number is a name."""

    def __init__(self, node: Node, size: int, cluster: FilledCluster) -> None:
        self.node, self.size, self.cluster = node, size, cluster
        self.client = cluster.clients[node]
        self.root = f"{node.mountpoint}/files/set"

    def directory(self, number: int) -> str:
        return f"{self.root}/d{number // PER_DIRECTORY:04}"

    def path(self, number: int) -> str:
        return f"{self.directory(number)}/f{number % PER_DIRECTORY:03}"

    def paths(self, numbers: Sequence[int]) -> list[str]:
        return [self.path(number) for number in numbers]

    def make(self) -> None:
        os.mkdir(self.root)
        quiet = not sys.stdout.isatty()
        for number in track(range(self.size), f"making {self.size:,} files", transient=True, disable=quiet):
            if number % PER_DIRECTORY == 0:
                os.mkdir(self.directory(number))
            if number % WRITTEN == 0:
                create_file(self.path(number))
            else:
                os.mknod(self.path(number), stat.S_IFREG | 0o644)

    def warm(self, numbers: Sequence[int]) -> None:
        """The kernel knows their directories: for a second, until it asks again."""
        for path in {self.directory(number) for number in numbers}:
            os.stat(path)

    def cool(self) -> None:
        """The kernel knows nothing of the files."""
        drop_names()
        self.cluster.settle()

    def mend(self, numbers: Sequence[int]) -> None:
        """After an operation that failed: what it has taken away is there again."""
        for path in self.paths(numbers):
            with suppress(OSError):
                os.rename(f"{path}~", path)
            with suppress(OSError):
                os.rmdir(f"{path}-d")
            with suppress(OSError):
                create_file(path)


# --- operations ---

Operation = Callable[[Files, Sequence[int]], Iterator[int]]


class Workload(NamedTuple):
    """A batch takes much less than the second for which the kernel keeps names, also at 100 operations/s."""

    run: Operation
    files: int  # in a round, in all
    batch: int
    step: int  # of the files, every so many-th
    calls: str


WORKLOADS: dict[str, Workload] = {}


def workload(files: int, batch: int, calls: str, step: int = 1) -> Callable[[Operation], Operation]:
    """An operation gets the files of one batch. It is a generator: up to its first yield it prepares, from
    there to its second, which gives the number of operations done, it is timed, and then it tidies up."""

    def register(run: Operation) -> Operation:
        WORKLOADS[run.__name__] = Workload(run, files, batch, step, calls)
        return run

    return register


@workload(2000, 200, "lstat of a file that the kernel does not know, in a directory that it knows")
def stat_cold(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = files.paths(chosen)
    files.cool()
    files.warm(chosen)
    yield 0
    for path in paths:
        os.lstat(path)
    yield len(paths)


@workload(200, 200, "lstat of a file that was looked at within the second")
def stat_hot(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = files.paths(chosen)
    files.warm(chosen)
    for path in paths:
        os.lstat(path)
    yield 0
    for _ in range(10):
        for path in paths:
            os.lstat(path)
    yield 10 * len(paths)


@workload(3, 1, "lstat + 1/1000 (open getdents close), of a whole directory that the kernel does not know")
def list_cold(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    at = files.directory(chosen[0])
    files.cool()
    files.warm(chosen)
    yield 0
    names = os.listdir(at)
    for name in names:
        os.lstat(f"{at}/{name}")
    yield len(names)


@workload(300, 100, "open read close of a file that the kernel does not know", step=WRITTEN)
def read_cold(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = files.paths(chosen)
    files.cool()
    files.warm(chosen)
    yield 0
    for path in paths:
        read_file(path)
    yield len(paths)


@workload(300, 100, "open read close of a file that was read within the second", step=WRITTEN)
def read_hot(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = files.paths(chosen)
    files.warm(chosen)
    for path in paths:
        read_file(path)
    yield 0
    for path in paths:
        read_file(path)
    yield len(paths)


def recreate(files: Files, chosen: Sequence[int], sync: bool) -> Iterator[int]:
    paths = files.paths(chosen)
    for path in paths:
        os.unlink(path)
    files.warm(chosen)
    yield 0
    for path in paths:
        create_file(path, sync)
    yield len(paths)


@workload(200, 40, "open write close of a new file", step=WRITTEN)
def create_write(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    yield from recreate(files, chosen, False)


@workload(200, 40, "open write fsync close of a new file", step=WRITTEN)
def create_fsync(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    yield from recreate(files, chosen, True)


@workload(200, 40, "unlink", step=WRITTEN)
def unlink(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = files.paths(chosen)
    files.warm(chosen)
    yield 0
    for path in paths:
        os.unlink(path)
    yield len(paths)
    for path in paths:
        create_file(path)


@workload(150, 30, "rename within a directory, there and back")
def rename(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = files.paths(chosen)
    files.warm(chosen)
    yield 0
    for path in paths:
        os.rename(path, f"{path}~")
    for path in paths:
        os.rename(f"{path}~", path)
    yield 2 * len(paths)


@workload(150, 30, "mkdir rmdir")
def mkdir_rmdir(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    paths = [f"{path}-d" for path in files.paths(chosen)]
    files.warm(chosen)
    yield 0
    for path in paths:
        os.mkdir(path)
        os.rmdir(path)
    yield len(paths)


@workload(200, 200, "put of 256 bytes by the control socket")
def key_put(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    yield 0
    for number in chosen:
        key = b"bench/%03d" % (number % 200)
        files.client.txn([], [{"op": "put", "key": key, "value": KIB[:256]}])
    yield len(chosen)


@workload(1000, 1000, "linearizable get of such a key")
def key_get(files: Files, chosen: Sequence[int]) -> Iterator[int]:
    yield 0
    for number in chosen:
        files.client.get(b"bench/%03d" % (number % 200))
    yield len(chosen)


# --- measuring ---


class Figure(NamedTuple):
    """Of one operation in one round at one mount."""

    ops_s: float
    cpu_us: float  # of all daemons of the cluster, for an operation


def measure(
    cluster: FilledCluster, role: str, name: str, scale: float, choice: random.Random
) -> Figure | None:
    """None where it failed, which is told."""
    work = WORKLOADS[name]
    eligible = range(0, cluster.size, work.step)
    batches = max(1, round(work.files * scale / work.batch))
    done, took_ns, used_s = 0, 0, 0.0
    files = cluster.mount(role)
    for _ in range(batches):
        batch = choice.sample(eligible, min(work.batch, len(eligible)))
        steps = work.run(files, batch)
        try:
            next(steps)
            cpu_before, before = cluster.cpu_s(), time.perf_counter_ns()
            done += next(steps)
            took_ns += time.perf_counter_ns() - before
            used_s += cluster.cpu_s() - cpu_before
            next(steps, None)
        except (OSError, errors.AspenError) as error:
            print(f"{name} on the {role} of {cluster.size:,} files failed: {error}")
            files.mend(batch)
            return None
    return Figure(done / took_ns * 1e9, used_s / done * 1e6)


Figures = dict[tuple[str, str, int], list[Figure | None]]  # by operation, mount and size: of each round


def run_rounds(clusters: Sequence[FilledCluster], args: argparse.Namespace, found: Figures) -> None:
    choice = random.Random(args.seed)
    for number in range(args.rounds):
        for name, role in product(args.only, args.mounts):
            told = {}
            for cluster in in_turn(clusters, number):
                figure = told[cluster.size] = measure(cluster, role, name, args.scale, choice)
                found.setdefault((name, role, cluster.size), []).append(figure)
            rates = (f"{size:,}: {rate(told[size])};" for size in args.sizes)
            print(f"round {number + 1} {name:12} {role:8}", *rates)


def rate(figure: Figure | None) -> str:
    return "-" if figure is None else f"{figure.ops_s:,.0f}/s, CPU {figure.cpu_us:,.0f} µs"


def idle_cpus(clusters: Sequence[FilledCluster], seconds: float) -> float:
    """Returns how many CPUs all daemons take without requests. Exits if that would disturb the figures."""
    for cluster in clusters:
        cluster.settle(60)
    before = sum(cluster.cpu_s() for cluster in clusters)
    time.sleep(seconds)
    used = (sum(cluster.cpu_s() for cluster in clusters) - before) / seconds
    if used > IDLE_CPUS_MAX:
        sys.exit(f"clusters at rest take {used:.2f} CPUs: measure fewer sizes at once")
    return used


def row_of(found: Figures, name: str, role: str, sizes: Sequence[int]) -> dict[str, object]:
    """Returns the figures of an operation at a mount: by size, and as ratios to the first size."""
    first, *later = sizes
    rounds = {size: found.get((name, role, size), []) for size in sizes}
    rates = {size: [one and one.ops_s for one in rounds[size]] for size in sizes}
    cpu = {size: [one and one.cpu_us for one in rounds[size]] for size in sizes}
    costs = {f"{size:,}: cost": median_ratio(rates[first], rates[size]) for size in later}
    measurable = [us if us and us >= 1 else None for us in cpu[first]]
    return {
        **{f"{size:,}: /s": rates[size] for size in sizes},
        **costs,
        f"{first:,}: CPU µs": cpu[first],
        **{f"{size:,}: CPU": median_ratio(cpu[size], measurable) for size in later},
        f"within {ALLOWED}": "yes" if all(cost and cost <= ALLOWED for cost in costs.values()) else "NO",
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    lines = (f"  {name:14}{work.calls}" for name, work in WORKLOADS.items())
    parser.epilog = "workloads, and the calls of one operation:\n" + "\n".join(lines)
    parser.add_argument("--sizes", default="1000,100000,1000000", metavar="N,...")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="times the counts of operations")
    parser.add_argument("--only", metavar="WORKLOAD,...", default=",".join(WORKLOADS))
    parser.add_argument("--mounts", default="leader,follower", help="leader, follower, or both with a comma")
    parser.add_argument("--seed", type=int, default=1, help="of the choice of files")
    parser.add_argument("--idle-seconds", type=float, default=10, help="for the CPU time at rest")


def run(args: argparse.Namespace) -> None:
    args.sizes = sorted({int(size) for size in args.sizes.split(",")})
    args.only, args.mounts = args.only.split(","), args.mounts.split(",")
    if unknown := {*args.only, *args.mounts} - {*WORKLOADS, "leader", "follower"}:
        args.parser.error(f"no such operation or mount: {', '.join(sorted(unknown))}")
    if args.sizes[0] < PER_DIRECTORY // 10:
        args.parser.error(f"at least {PER_DIRECTORY // 10} files")
    clusters = [FilledCluster(size) for size in args.sizes]
    idle = idle_cpus(clusters, args.idle_seconds)
    print(f"{3 * len(clusters)} daemons at rest take {100 * idle:.1f} % of a CPU")
    found: Figures = {}
    with suppress(*STOPPED):
        run_rounds(clusters, args, found)
    facts = {cluster.size: cluster.facts | cluster.memory() for cluster in clusters}
    rows = {
        f"{name}, {role}": row_of(found, name, role, args.sizes)
        for name, role in product(args.only, args.mounts)
    }
    print_table("files", facts)
    print_table("operation, mount", rows)
    save(args, {"idle_cpus": idle, "clusters": facts, "operations": rows})
