"""Measures the daemon's CPU time for each file operation, with client and daemon on one CPU.

DIR is a directory in files/ of a running mount; run it as the daemon's user. An operation is one system
call (or the few named), so it may be several FUSE requests. CPU is user + system time of the whole daemon
(all threads): the minimum over the rounds is printed.
"""

import argparse
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from tools.harness.figures import cpu_s, report
from tools.harness.fixtures import scratch

QUICK = "--count 20 --rounds 1"
Operation = Callable[[int], object]


def daemon_of(directory: Path) -> int:
    """The pid of the daemon that serves `directory`: the one whose pid the mount's cluster/ tells."""
    at = directory.resolve()
    while not os.path.ismount(at):
        at = at.parent
    status = json.loads((at / "cluster" / "status.json").read_text())
    return int(status["pid"])


@contextmanager
def pinned(pid: int, cpu: int) -> Iterator[None]:
    """This process and all threads of the daemon on one CPU; undone at the end."""
    threads = [0, *map(int, os.listdir(f"/proc/{pid}/task"))]
    before = {thread: os.sched_getaffinity(thread) for thread in threads}
    try:
        for thread in threads:
            os.sched_setaffinity(thread, {cpu})
        yield
    finally:
        for thread, cpus in before.items():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(thread, cpus)


def workloads(base: Path) -> dict[str, tuple[int, Operation]]:
    """name -> (FUSE requests it makes with warm caches, operation). Ordered: later ones use earlier files."""

    def path(index: int, suffix: str = "") -> str:
        return f"{base}/f{index}{suffix}"

    def create(index: int) -> None:
        os.close(os.open(path(index), os.O_CREAT | os.O_WRONLY | os.O_EXCL, 0o644))

    def write(index: int) -> None:
        descriptor = os.open(path(index), os.O_WRONLY)
        os.write(descriptor, b"x" * 1024)
        os.close(descriptor)

    def read(index: int) -> None:
        descriptor = os.open(path(index), os.O_RDONLY)
        os.read(descriptor, 1024)
        os.close(descriptor)

    def directory(index: int) -> None:
        os.mkdir(path(index, "d"))
        os.rmdir(path(index, "d"))

    missing = iter(range(1 << 30))

    def absent(index: int) -> None:
        os.path.exists(f"{base}/none{next(missing)}")

    return {
        "lookup, absent": (1, absent),
        "create, close": (3, create),
        "open, write 1 KiB, close": (4, write),
        "open, read hot, close": (2, read),
        "chmod": (1, lambda index: os.chmod(path(index), 0o600)),
        "rename": (2, lambda index: os.rename(path(index), path(index, "~"))),
        "mkdir, rmdir": (3, directory),
        "unlink": (2, lambda index: os.unlink(path(index, "~"))),
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("directory", type=Path, metavar="DIR")
    parser.add_argument("--count", type=int, default=3000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--unpinned", action="store_true")


def run(arguments: argparse.Namespace) -> None:
    pid = daemon_of(arguments.directory)
    figures: dict[str, list[tuple[float, float]]] = {}
    cpus = sorted(os.sched_getaffinity(0))
    for _ in range(arguments.rounds):
        base = scratch(arguments.directory)
        for name, (_, operation) in workloads(base).items():
            with nullcontext() if arguments.unpinned else pinned(pid, cpus[-1]):
                cpu, start = cpu_s(pid), time.perf_counter()
                for index in range(arguments.count):
                    operation(index)
                wall = time.perf_counter() - start
                figures.setdefault(name, []).append((cpu_s(pid) - cpu, wall))
            time.sleep(0.6)  # what runs behind the answers ends before the next figure
        shutil.rmtree(base)
    requests = {name: count for name, (count, _) in workloads(Path("/")).items()}
    rows = {}
    for name, rounds in figures.items():
        cpu = min(cpu for cpu, _ in rounds) / arguments.count * 1e6
        rates = [arguments.count / wall for _, wall in rounds]
        rows[name] = {
            "requests": requests[name],
            "daemon µs/operation": cpu,
            "µs/request": cpu / requests[name],
            "best /s": max(rates),
            "median /s": rates,
        }
    report(arguments, "operation", rows)
