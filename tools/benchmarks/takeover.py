"""Measures the pause of a takeover as a program sees it, and the CPU time that the keeper costs.

The pause is the longest call of a program that writes and syncs a file, while the kernel knows --inodes
inodes and --open files are open. In a cluster it is measured at a follower and at the leader. The cost is
that of `tools/bench cpu` for a mount with `nokeeper` and one without: at a node alone, and for the
invalidations that another node causes.
"""

import argparse
import errno
import os
import resource
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.support.mount.clusters import Node
from tools.benchmarks import cpu
from tools.benchmarks.files import KIB
from tools.harness.dispatch import ROOT
from tools.harness.figures import interleaved, memory_mib, new_samples, print_table, save
from tools.harness.fixtures import new_cluster

QUICK = "--inodes 100 --open 10 --rounds 1 --count 25"
PER_DIRECTORY = 1000
AFTER_S = 1.0  # for which the program goes on when the successor is ready
FAULTS = {"aspen restart": Node.restart, "kill -9": Node.crash}
# The workloads of `cpu`, by the number of nodes. A node alone leaves nothing to invalidate.
WORKLOADS = {
    1: ["excl", "read", "stat", "ls", "write4k", "write1m", "unlink", "flock"],
    3: ["inval"],
}


def fill(directory: Path, inodes: int) -> list[str]:
    paths = [f"{directory}/{number // PER_DIRECTORY}/{number}" for number in range(inodes)]
    for number, path in enumerate(paths):
        if number % PER_DIRECTORY == 0:
            os.mkdir(os.path.dirname(path))
        os.mknod(path)
    return paths


def longest_call_s(descriptor: int, during: Callable[[], object]) -> float:
    """Writes and syncs until `during` has returned. Returns the longest time between two successes."""
    with ThreadPoolExecutor(1) as pool:
        fault = pool.submit(lambda: (during(), time.sleep(AFTER_S)))
        longest_s, last, is_last = 0.0, time.monotonic(), False
        while not is_last:
            is_last = fault.done()
            try:
                os.pwrite(descriptor, KIB, 0)
                os.fsync(descriptor)
            except OSError as error:
                if error.errno != errno.EIO or is_last:  # a crash in a cluster may lose the write
                    raise
                continue
            longest_s, last = max(longest_s, time.monotonic() - last), time.monotonic()
            time.sleep(0.01)
        fault.result()
    return longest_s


def pauses(arguments: argparse.Namespace) -> dict[str, dict[str, object]]:
    rows = new_samples()
    with ExitStack() as stack:
        cluster = new_cluster(arguments.nodes, mode="nowsync", stack=stack).start()  # to fill it sooner
        node = cluster[1]
        paths = fill(node.mountpoint / "files", arguments.inodes)
        node.restart("-o", "wsync")
        descriptors = [os.open(path, os.O_RDWR) for path in paths[: arguments.open]]
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
        roles = [""] if len(cluster) == 1 else [" at a follower", " at the leader"]
        for number, (fault, role) in interleaved([(f, r) for f in FAULTS for r in roles], arguments.rounds):
            cluster.wait_healthy()
            leader = node if "leader" in role or not role else cluster[2]
            if cluster.wait_leader() is not leader:
                node.insist("leader", "transfer", f"n{leader.number}")
            if node.figure("inodes_known") < len(paths):  # the kernel may have forgotten some
                for path in paths:
                    os.stat(path)
            row = rows[fault + role]
            row["known inodes"].append(node.figure("inodes_known"))
            row["pause s"].append(longest_call_s(descriptors[0], lambda fault=fault: FAULTS[fault](node)))
            row["longest s"] = max(row["pause s"])
            row["keeper MiB"].append(memory_mib(cpu.keeper_of(node)))
            print(f"round {number + 1} {fault}{role}: {row['pause s'][-1]:.2f} s")
    return rows


def costs(arguments: argparse.Namespace) -> dict[str, dict[str, object]]:
    rows = {}
    for nodes, workloads in WORKLOADS.items():
        settings = argparse.Namespace(**vars(arguments) | {"nodes": nodes, "at_leader": False})
        rows |= cpu.compare([f"nokeeper={ROOT},nokeeper", f"keeper={ROOT}"], workloads, settings)
    return rows


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", choices=["pause", "cost"])
    parser.add_argument("--nodes", type=int, choices=[1, 3], default=1, help="for the pause")
    parser.add_argument("--inodes", type=int, default=100_000)
    parser.add_argument("--open", type=int, default=1000, help="files")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=200, help="of operations in a round of the cost")


def run(arguments: argparse.Namespace) -> None:
    if not 0 < arguments.open <= arguments.inodes:
        arguments.parser.error("--open must be between 1 and --inodes")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    parts = {"pause": (pauses, "takeover"), "cost": (costs, "µs per operation")}
    results = {name: parts[name][0](arguments) for name in parts if arguments.only in (None, name)}
    for name, rows in results.items():
        print_table(parts[name][1], rows)
    save(arguments, results)
