"""Measures locks with flock(2) and fcntl(2), and SQLite's INSERT and SELECT, alone and beside other hosts.

Without a DIR it starts a node alone and two clusters of three, with `wsync` and `nowsync`, and measures a
follower of each. A place may be several DIRs with commas between them: one directory on mounts of several
hosts. The first is measured; for "select, shared" the others read the same database meanwhile, and for
"in turn" one process on each locks the same file and adds 1 to its number. --together makes one such place of
all DIRs. Prints the median of the rounds per second, and each place's ratio to the first.
"""

import argparse
import fcntl
import multiprocessing
import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from tools.harness.figures import in_turn, median_ratio, new_samples, print_table, report
from tools.harness.fixtures import new_cluster, scratch

QUICK = "--rounds 1 --seconds 0.1"
KINDS: dict[str, Callable[[int, int], object]] = {"flock": fcntl.flock, "fcntl": fcntl.lockf}
INSERT, SELECT = "insert into t values (1)", "select x from t limit 1"
PROCESSES = multiprocessing.get_context("fork")


def rate(work: Callable[[], object], seconds: float) -> float:
    count, begun = 0, time.monotonic()
    while time.monotonic() < begun + seconds:
        work()
        count += 1
    return count / (time.monotonic() - begun)


def pairs(path: Path, lock: Callable[[int, int], object], seconds: float) -> float:
    with path.open("wb") as file:
        number = file.fileno()
        return rate(lambda: (lock(number, fcntl.LOCK_EX), lock(number, fcntl.LOCK_UN)), seconds)


def statements(path: Path, statement: str, seconds: float) -> float:
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as database:
        database.execute("create table if not exists t (x)")
        return rate(lambda: database.execute(statement).fetchall(), seconds)


def count_up(path: Path, seconds: float) -> None:
    file = os.open(path, os.O_RDWR)
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        fcntl.flock(file, fcntl.LOCK_EX)
        os.pwrite(file, b"%d" % (int(os.pread(file, 100, 0)) + 1), 0)
        fcntl.flock(file, fcntl.LOCK_UN)


def read_on(path: Path, pause_s: float, stop) -> None:
    with closing(sqlite3.connect(path, timeout=60)) as database:
        while not stop.wait(pause_s):
            database.execute(SELECT).fetchall()


def shared_selects(paths: list[Path], seconds: float, pause_s: float) -> float:
    """Returns the SELECTs a second on the first path, while the database is read through the others."""
    stop = PROCESSES.Event()
    readers = [PROCESSES.Process(target=read_on, args=(path, pause_s, stop)) for path in paths]
    for reader in readers[1:]:
        reader.start()
    try:
        statements(paths[0], SELECT, seconds / 2)  # while the readers start
        return statements(paths[0], SELECT, seconds)
    finally:
        stop.set()
        for reader in readers[1:]:
            reader.join()


def turns(paths: list[Path], seconds: float) -> float:
    """Returns the additions a second, by all together."""
    paths[0].write_text("0")
    begun = time.monotonic()
    workers = [PROCESSES.Process(target=count_up, args=(path, seconds)) for path in paths]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    took = time.monotonic() - begun
    return int(paths[-1].read_text()) / took


def workloads(directories: list[Path], seconds: float, pause_s: float) -> dict[str, Callable[[], float]]:
    """Returns the measurements of one round, in the order in which they must run."""
    name = scratch(directories[0]).name
    homes = [directory / name for directory in directories * (3 if len(directories) == 1 else 1)]
    return {
        **{kind: partial(pairs, homes[0] / kind, lock, seconds) for kind, lock in KINDS.items()},
        "insert": partial(statements, homes[0] / "db", INSERT, seconds),
        "select": partial(statements, homes[0] / "db", SELECT, seconds),
        "select, shared": partial(shared_selects, [home / "db" for home in homes], seconds, pause_s),
        "in turn": partial(turns, [home / "counter" for home in homes], seconds),
    }


def started() -> dict[str, list[Path]]:
    (alone := new_cluster(1)[1]).init()
    places = {"alone": [alone.mountpoint / "files"]}
    for name, mode in (("follower", "wsync"), ("nowsync", "nowsync")):
        cluster = new_cluster(mode=mode).start()
        leader = cluster.wait_leader()
        places[name] = [
            node.mountpoint / "files" for node in sorted(cluster, key=lambda node: node is leader)
        ]
    return places


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("places", metavar="NAME=DIR[,DIR...]", nargs="*")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--pause", type=float, default=0.0, help="seconds between the other hosts' SELECTs")
    parser.add_argument("--together", action="store_true")


def run(arguments: argparse.Namespace) -> None:
    named = (place.split("=", 1) for place in arguments.places)
    places = {name: [Path(path) for path in paths.split(",")] for name, paths in named} or started()
    if arguments.together:
        places["together"] = [directories[0] for directories in places.values()]
    rates = new_samples()
    for number in range(arguments.rounds):
        work = {name: workloads(places[name], arguments.seconds, arguments.pause) for name in places}
        for column in next(iter(work.values())):
            for name in in_turn(places, number):
                rates[name][column].append(work[name][column]())
    report(arguments, "a second", rates)
    first, *others = places
    ratios = {
        name: {column: median_ratio(values, rates[first][column]) for column, values in rates[name].items()}
        for name in others
    }
    if ratios:
        print_table(f"beside {first}", ratios)
