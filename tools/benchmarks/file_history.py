"""Measures what a full week of the history of files costs, against a release that has none.

    tools/bench file-history
    tools/bench file-history --states /var/tmp/week --only backups

Two single nodes get the files of `tools/bench backups`, and then that benchmark's changes of five minutes,
spread over each minute of a week. Their clocks jump, so this takes some minutes; --states keeps the two state
directories for later runs. Then the nodes take turns.

Times are the daemon's CPU time, which a busy machine disturbs little. The exception is the longest step of
the event loop, which means something only on an idle machine. Each timed overwrite is that file's first in
its minute, which is the dearest, and the time includes that minute's moment and the expiry of the oldest.
The restore points are those of the schedule, so their time includes some seconds of a daemon at rest. A
requested one also lists the bucket, which the schedule does once a day.
"""

import argparse
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from aspenfs.limits import KIB, MIB
from tests.support.mount.clusters import Node
from tests.support.mount.file_history import ShiftedClock, take_moment
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.object_store.servers import BUCKET, SeaweedFS
from tools.benchmarks.backups import MB, Data, Site
from tools.benchmarks.history import cpu_of, longest_step_s, measure_start, wait_quiet
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import cpu_s, interleaved, median, median_ratio, memory_mib, new_samples, report
from tools.harness.fixtures import new_cluster, scratch
from tools.harness.sources import release_or_checkout

QUICK = "--minutes 10 --gb 0.02 --rounds 1 --count 5 --against ."
WEEK, WITHOUT = "this checkout", "the other release"
POINT_EVERY_S = 6
COMMAND_S = 600
Record = Callable[[str, dict[str, float]], None]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=int, default=7 * 24 * 60, help="each with a change")
    parser.add_argument("--gb", type=float, default=0.1, help="the size of the live data")
    parser.add_argument("--count", type=int, default=100, help="files that a round overwrites")
    parser.add_argument("--rounds", type=int, default=5, help="whose median is reported")
    parser.add_argument("--against", type=release_or_checkout, default="0.9.0", help="a release or checkout")
    parser.add_argument("--states", type=Path, help="a directory that keeps the filled states")
    parser.add_argument("--only", choices=["daemon", "backups", "steps"])


class MinuteData(Data):
    def _secret(self, number: int) -> None:
        """Leaves out the secrets, which the history does not cover, so that no start needs unsealing."""

    def change_in(self, minute: int) -> None:
        """Makes a fifth of the changes of `change(1)`."""
        self._write("files/logs/0", self._log(2_000), "ab")
        if minute % 5 == 0:
            self._document(self._random.randrange(self._count(1000)))
        elif minute % 2:
            self._small_file(self._random.randrange(self._count(4000)))
        else:
            page = self._random.randrange(self._count(50) * MB // 4096)
            self._write("files/database", self._prose(4096), "r+b", 4096 * page)
        if minute % 5 < 3:
            self._key(self._random.randrange(self._count(1000)))

    def reseed(self, seed: int) -> None:
        self._random.seed(seed)


class Side:
    """A node with a clock of its own, whose minutes the benchmark ends."""

    def __init__(self, name: str, source: Path, arguments: argparse.Namespace) -> None:
        self.node: Node = new_cluster(1, source=source)[1]
        self.has_history = name == WEEK
        if arguments.states:
            arguments.states.mkdir(exist_ok=True)
            self.node.state = arguments.states / name.replace(" ", "-")
            self.node.environment["ASPEN_STATE_DIR"] = str(self.node.state)
        self.clock = ShiftedClock([self.node], scratch())
        self.data = MinuteData(self.node.mountpoint, arguments.gb)

    def fill(self, minutes: int) -> None:
        self.clock.jump(-60 * minutes)
        self.node.init()
        if not self.has_history and self.node.run("aspen", "files", "--help", check=False).returncode == 0:
            self.node.call("files.keep", keep_s=0)
        self.data.fill()
        for minute in range(minutes):
            self.node.extend()
            self.data.change_in(minute)
            self.end_minute(int(time.time()) - 60 * (minutes - minute - 1) - self.clock.now_s())
        self.node.stop()

    def start(self) -> None:
        """Starts the node, with a clock that goes on from the newest moment of an earlier run."""
        self.node.start()
        if self.has_history:
            written_s = max(int(path.stat().st_mtime) for path in self.node.mountpoint.glob("files/*"))
            self.clock.jump(max(0, written_s + 60 - self.clock.now_s()))

    def end_minute(self, seconds: int = 60) -> None:
        self.clock.jump(seconds)
        if self.has_history:
            take_moment(self.node)
        else:
            self.node.call("sync")


def overwrite(side: Side, count: int, size: int) -> None:
    for number in range(count):
        with open(side.node.mountpoint / f"files/overwritten-{size}-{number}", "wb", buffering=0) as file:
            file.write(os.urandom(size))
            os.fsync(file.fileno())
    side.end_minute()
    time.sleep(1.5)  # for the work that follows: garbage collection, or counting what was kept


def measure_daemon(sides: dict[str, Side], arguments: argparse.Namespace, record: Record) -> None:
    for _, name in interleaved(sides, arguments.rounds):
        record(name, measure_start(sides[name].node))
    for side in sides.values():
        side.start()
    time.sleep(12)  # the history is first counted after ten seconds
    for name, side in sides.items():
        wait_quiet(side.node)
        record(name, {"start and background work, s": cpu_s(side.node.pid)})
    for size in (4 * KIB, 256 * KIB):
        for side in sides.values():
            overwrite(side, arguments.count, size)
        for _, name in interleaved(sides, arguments.rounds):
            spent_s = cpu_of(sides[name].node, partial(overwrite, sides[name], arguments.count, size))
            record(name, {f"overwrite of {size // KIB} KiB, ms": 1000 * spent_s / arguments.count})
    for name, side in sides.items():
        record(name, {"memory in use, MiB": memory_mib(side.node.pid)})
        record(name, {"state, MiB": (side.node.state / "state/data.mdb").stat().st_blocks / 2048})


def measure_backups(sides: dict[str, Side], arguments: argparse.Namespace, record: Record) -> None:
    isolate_from_aws()
    sites = {}
    for name, side in sides.items():
        store = CLEANUP.enter_context(SeaweedFS())
        side.node.extra.update(store.environment)
        if side.node.lives:
            side.node.stop()
        side.start()
        sites[name] = site = Site(side.node, store)
        recipient = side.node.aspen("secrets", "keygen", str(site.key)).decode().strip()
        with site.measured(row := {}):
            site.run("backup", "continuous", f"s3://{BUCKET}/backups", "--encrypt-to", recipient)
        record(name, {"first point, kB": row["stored kB"]})
        with site.measured(row := {}):
            site.run("backup", "continuous", "--run")
        record(name, {"requested point, s": row["CPU s of the daemon"]})
        site.run("backup", "continuous", "--every", f"{POINT_EVERY_S}s")
    for number, name in interleaved(sides, arguments.rounds):
        side = sides[name]
        side.node.extend()
        side.data.reseed(number)
        with sites[name].measured({}):  # the changes then lie between two runs
            sites[name].wait_for_point()
        for minute in range(5):
            side.data.change_in(minute)
            side.end_minute()
        with sites[name].measured(row := {}):
            sites[name].wait_for_point()
        record(name, {"point after five minutes, kB": row["stored kB"]})
        record(name, {"point after five minutes, s": row["CPU s of the daemon"]})
    for site in sites.values():
        site.run("backup", "continuous", "--off")


def measure_steps(side: Side, record: Record) -> None:
    """Runs each kind of long work once. It cuts the history, so it comes last."""
    node = side.node
    if node.lives:
        node.stop()
    side.start()
    call = partial(node.call, timeout_s=COMMAND_S)
    size = call("files.keep", space=True)["counted_bytes"]
    operations = {
        "counting, s": partial(call, "files.keep", space=True),
        "forgetting a log, s": partial(call, "files.forget", path=b"files/logs/0"),
        "halving by the budget, s": partial(call, "files.keep", budget_bytes=max(MIB, size // 2), space=True),
        "shortening to 1d, s": partial(call, "files.keep", keep_s=86_400, space=True),
    }
    record(WEEK, {"history, MiB": size / MIB})
    for name, operation in operations.items():
        node.extend()
        record(WEEK, {name: cpu_of(node, operation)})
    record(WEEK, {"memory after that, MiB": memory_mib(node.pid), "longest step, s": longest_step_s(node)})
    print(*(line for line in node.new_log().splitlines() if "loop_steps" in line), sep="\n")


def run(arguments: argparse.Namespace) -> None:
    sides = {WEEK: Side(WEEK, ROOT, arguments), WITHOUT: Side(WITHOUT, arguments.against, arguments)}
    samples = new_samples()

    def record(name: str, figures: dict[str, float]) -> None:
        for row, figure in figures.items():
            samples[row][name].append(figure)

    for side in sides.values():
        if not side.node.state.exists():
            side.fill(arguments.minutes)
    if arguments.only in (None, "daemon"):
        measure_daemon(sides, arguments, record)
    if arguments.only in (None, "backups"):
        measure_backups(sides, arguments, record)
    if arguments.only in (None, "steps"):
        measure_steps(sides[WEEK], record)
    rows = {
        row: {name: median(figures[name]) for name in sides}
        | {"ratio": median_ratio(figures[WEEK], figures[WITHOUT])}
        for row, figures in samples.items()
    }
    report(arguments, f"{arguments.minutes:,} minutes with changes", rows)
