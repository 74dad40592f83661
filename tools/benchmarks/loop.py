"""Measures one FUSE request: pyfuse3 as it is, with the event-loop hook, and with the hook spinning.

Operations on the toy file system of tests/fuse, all timeouts 0: stat, create (open, write 1 KiB, close) and
open-read-close, by one client; client and daemon on one CPU ("pinned"), on two different ones ("apart"), and
wherever the kernel puts them ("free"). The variants take turns within each round. Reported are, over the
bursts, the 10th percentile of the daemon's CPU time per request and the best rate of operations; the median
rate shows how steady they are.
"""

import argparse
import os
import statistics
from collections import defaultdict
from contextlib import ExitStack
from typing import NamedTuple

from tests.support.fuse.toydaemon import ToyDaemon
from tools.harness.figures import in_turn, report
from tools.harness.fixtures import scratch

QUICK = "--rounds 2 --burst-ms 20 --spins 0 --placements free"
CLIENT = """
f = m + "/file"
with open(f, "wb") as file: file.write(bytes(1024))
kib = bytes(1024)
serial = 0
def stat():
    os.stat(f)
def create():
    global serial
    serial += 1
    fd = os.open(f"{m}/n{serial}", os.O_CREAT | os.O_WRONLY)
    os.write(fd, kib)
    os.close(fd)
def read():
    fd = os.open(f, os.O_RDONLY)
    os.read(fd, 4096)
    os.close(fd)
for line in sys.stdin:
    name, seconds = line.split()
    operation, end, count = globals()[name], time.monotonic() + float(seconds), 0
    began = time.monotonic()
    while time.monotonic() < end:
        for _ in range(8): operation()
        count += 8
    print(count, time.monotonic() - began, flush=True)
"""


class Burst(NamedTuple):
    cpu_us_per_request: float
    operations_per_s: float


def measure(
    variants: dict[str, list[str]],
    daemon_cpus: list[int] | None,
    client_cpus: list[int] | None,
    rounds: int,
    burst_s: float,
) -> dict[str, dict[str, float]]:
    bursts: dict[tuple[str, str], list[Burst]] = defaultdict(list)
    with ExitStack() as stack:
        directory = scratch()
        pairs = {}
        for number, (variant, flags) in enumerate(variants.items()):
            toy = stack.enter_context(ToyDaemon(directory / str(number), "--idle", *flags, cpus=daemon_cpus))
            pairs[variant] = toy, stack.enter_context(toy.client(CLIENT, cpus=client_cpus, stdin=True))
        for number in range(rounds):
            for variant, (toy, client) in in_turn(pairs.items(), number):
                assert client.stdin is not None
                assert client.stdout is not None
                for operation in ("stat", "create", "read"):
                    before = toy.ask("cpu")
                    client.stdin.write(f"{operation} {burst_s}\n")
                    client.stdin.flush()
                    count, seconds = client.stdout.readline().split()
                    after = toy.ask("cpu")
                    cpu_us = (after["cpu_ns"] - before["cpu_ns"]) / 1e3
                    requests = after["requests"] - before["requests"]
                    bursts[variant, operation].append(Burst(cpu_us / requests, int(count) / float(seconds)))
    return {
        ", ".join(name): {
            "daemon CPU µs/request": statistics.quantiles([one.cpu_us_per_request for one in taken], n=10)[0],
            "best /s": max(one.operations_per_s for one in taken),
            "median /s": statistics.median(one.operations_per_s for one in taken),
        }
        for name, taken in bursts.items()
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--burst-ms", type=int, default=150)
    parser.add_argument("--spins", default="0,50,100", help="of the hook, µs")
    parser.add_argument("--placements", default="pinned,apart,free")


def run(options: argparse.Namespace) -> None:
    variants = {"stock": ["--stock", "--workers", "99", "--min-workers", "1"]}
    variants |= {f"hook spin {us} µs": ["--spin-us", us] for us in options.spins.split(",")}
    rows = {}
    first, *_, last = sorted(os.sched_getaffinity(0))
    cpus = {"pinned": ([first], [first]), "apart": ([first], [last]), "free": (None, None)}
    for placement in options.placements.split(","):
        found = measure(variants, *cpus[placement], options.rounds, options.burst_ms / 1e3)
        rows |= {f"{placement}, {name}": row for name, row in found.items()}
    report(options, "placement, variant, operation", rows)
