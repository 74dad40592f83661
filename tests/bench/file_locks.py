"""Measures pairs of lock and unlock with flock(2) and fcntl(2), alone and in turn with other hosts.

In each round one process after the other locks and unlocks a file of its own in each DIR without a pause.
With --together the DIRs are one directory on mounts of several hosts: one process on each then locks the same
file, adds 1 to the number in it, and unlocks. Prints the median of the rounds, per second.
"""

import argparse
import fcntl
import multiprocessing
import os
import time
from collections.abc import Callable
from pathlib import Path

from tools.harness.figures import in_turn, new_samples, report
from tools.harness.fixtures import scratch

QUICK = "--rounds 1 --seconds 0.1"
KINDS: dict[str, Callable[[int, int], object]] = {"flock": fcntl.flock, "fcntl": fcntl.lockf}


def pairs(path: Path, lock: Callable[[int, int], object], seconds: float) -> float:
    file = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    count, begun = 0, time.monotonic()
    while time.monotonic() < begun + seconds:
        lock(file, fcntl.LOCK_EX)
        lock(file, fcntl.LOCK_UN)
        count += 1
    rate = count / (time.monotonic() - begun)
    os.close(file)
    return rate


def count_up(path: Path, seconds: float) -> None:
    file = os.open(path, os.O_RDWR)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        fcntl.flock(file, fcntl.LOCK_EX)
        os.pwrite(file, b"%d" % (int(os.pread(file, 100, 0)) + 1), 0)
        fcntl.flock(file, fcntl.LOCK_UN)


def together(directories: list[Path], seconds: float) -> float:
    """Additions a second, by all together."""
    name = f"{scratch(directories[0]).name}/counter"
    (directories[0] / name).write_text("0")
    begun = time.monotonic()
    workers = [multiprocessing.Process(target=count_up, args=(one / name, seconds)) for one in directories]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    took = time.monotonic() - begun
    total = int((directories[-1] / name).read_text())
    return total / took


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("places", metavar="NAME=DIR", nargs="+")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--together", action="store_true")


def run(arguments: argparse.Namespace) -> None:
    places = {name: Path(path) for name, path in (place.split("=", 1) for place in arguments.places)}
    rates = new_samples()
    for number in range(arguments.rounds):
        for name in in_turn(places, number):
            for kind, lock in KINDS.items():
                rates[name][kind].append(pairs(scratch(places[name]) / "lock", lock, arguments.seconds))
        if arguments.together:
            rates["together"]["flock"].append(together(list(places.values()), arguments.seconds))
    report(arguments, "pairs/s", rates)
