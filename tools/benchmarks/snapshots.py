"""Measures what snapshots cost: changes and reads beside many of them, and taking, comparing and deleting.

Two clusters have the same files. One has --snapshots snapshots, between which a tenth of the files was
rewritten, and gets one more before each round; so every timed change there is the first after a snapshot,
which is the dearest. The clusters take turns at slices of a few files. Reads are not in the kernel's cache.
"""

import argparse
import os
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.mount.clusters import Node
from tools.harness.figures import in_turn, median_ratio, new_samples, print_table, save
from tools.harness.fixtures import new_cluster

QUICK = "--snapshots 2 --count 25 --rounds 1 --files 10,50 --changes 5"
SLICE = 25
PER_DIRECTORY = 1000
SMALL, LARGE_BYTES = 4096, 32 << 20


def add_arguments(parser: argparse.ArgumentParser) -> None:
    def numbers(text: str) -> list[int]:
        return [int(one) for one in text.split(",")]

    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--snapshots", type=int, default=100)
    parser.add_argument("--count", type=int, default=500, help="files of each workload in a round")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--files", type=numbers, default=[10, 10_000, 100_000], help="sizes of the tree")
    parser.add_argument("--changes", type=numbers, default=[10, 10_000], help="changed files of the tree")
    parser.add_argument("--only", choices=["rates", "commands"])


def timed(work: Callable[..., object], *arguments: object, **settings: object) -> float:
    begun = time.perf_counter()
    work(*arguments, **settings)
    return time.perf_counter() - begun


def rewrite(path: Path, size: int = SMALL) -> None:
    path.write_bytes(os.urandom(size))


def read_uncached(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    while os.read(descriptor, 1 << 20):
        pass
    os.close(descriptor)


def prepare(node: Node, arguments: argparse.Namespace, *, takes: bool) -> None:
    files = node.mountpoint / "files"
    for number in range(arguments.count):
        rewrite(files / f"old{number}")
    rewrite(files / "large", LARGE_BYTES)
    for number in range(arguments.snapshots):
        if takes:
            node.call("snapshot.create", name=f"s{number}")
        for one in range(number % 10, arguments.count, 10):
            rewrite(files / f"old{one}")
    rewrite(files / "large", LARGE_BYTES)


def rates(arguments: argparse.Namespace) -> dict[str, dict[str, object]]:
    plain, kept = nodes = [new_cluster(arguments.nodes).start()[1] for _ in range(2)]
    for node in nodes:
        prepare(node, arguments, takes=node is kept)
    live = {"none": plain.mountpoint / "files", "snapshots": kept.mountpoint / "files"}
    oldest = {"none": live["none"], "snapshots": kept.mountpoint / ".snapshots/s0/files"}
    workloads = {
        "create 4 KiB": (live, "new", rewrite, arguments.count),
        "rewrite 4 KiB": (live, "new", rewrite, arguments.count),
        "unlink": (live, "new", Path.unlink, arguments.count),
        "read 4 KiB, live and oldest": (oldest, "old", read_uncached, arguments.count),
        "read 32 MiB, live and oldest": (oldest, "", read_uncached, 1),
    }
    rows = new_samples()
    for turn in range(arguments.rounds):
        for name, (tops, prefix, work, count) in workloads.items():
            kept.call("snapshot.create", name="round")
            seconds = dict.fromkeys(tops, 0.0)
            for start in range(0, count, SLICE):
                for side in in_turn(tops, start // SLICE + turn):
                    for number in range(start, min(count, start + SLICE)):
                        seconds[side] += timed(
                            work, tops[side] / (f"{prefix}{number}" if prefix else "large")
                        )
            kept.call("snapshot.delete", names=["round"])
            for side, spent in seconds.items():
                rows[name][f"{side}, a second"].append(count / spent)
    return {
        name: {**row, "ratio": median_ratio(row["snapshots, a second"], row["none, a second"])}
        for name, row in rows.items()
    }


def commands(arguments: argparse.Namespace) -> dict[str, dict[str, object]]:
    node = new_cluster(arguments.nodes, mode="nowsync").start()[1]
    rows, paths = new_samples(), list[Path]()
    for files in arguments.files:
        for number in range(len(paths), files):
            paths.append(node.mountpoint / f"files/{number // PER_DIRECTORY}/{number}")
            paths[-1].parent.mkdir(exist_ok=True)
            os.mknod(paths[-1])
        node.aspen("sync")
        for changes in (one for one in arguments.changes if one <= files):
            row = rows[f"{files:,} files, {changes:,} changed"]
            for _ in range(min(3, arguments.rounds)):
                row["create, ms"].append(1000 * timed(node.call, "snapshot.create", name="s"))
                for path in paths[:: files // changes]:
                    rewrite(path, 100)
                node.aspen("sync")
                row["list, ms"].append(1000 * timed(node.call, "snapshot.list", space=True))
                row["diff, ms"].append(1000 * timed(node.call, "snapshot.diff", name="s"))
                row["delete, ms"].append(1000 * timed(node.call, "snapshot.delete", names=["s"]))
    return dict(rows)


def run(arguments: argparse.Namespace) -> None:
    results = {}
    for name, measure in (("rates", rates), ("commands", commands)):
        if arguments.only in (None, name):
            results[name] = measure(arguments)
            print_table(name, results[name])
    save(arguments, results)
