"""Measures what one busy neighbour does to the small requests of everybody else.

    tools/bench neighbours --against 0.9.0
    tools/bench neighbours --against 0.9.0 --only write,key-writers --lone

Three members run on loopback, and five probes use one follower as other users than the neighbour's. The first
table has each probe's median latency as a multiple of the row `alone`, which is in milliseconds. The second
has the neighbour's work in a second. With --against, the rounds alternate between two clusters. It needs the
users nobody and www-data, and up to 20 GB of disk.
"""

import argparse
import mmap
import statistics
import time
from collections import defaultdict
from contextlib import ExitStack
from typing import NamedTuple

from tests.support.waiting import wait_for
from tools.benchmarks.neighbour_parts.lab import Lab, forked, in_threads
from tools.benchmarks.neighbour_parts.loads import LOADS, Load
from tools.benchmarks.neighbour_parts.probes import PROBES, ProbeRun
from tools.harness.dispatch import ROOT
from tools.harness.figures import cpu_s, in_turn, median_ratio, new_samples, print_table, save
from tools.harness.sources import release_or_checkout

QUICK = "--only key-writers,token-readers --rounds 1 --seconds 1"
_WARM_UP_S = 1.0  # for which a neighbour works before anything is measured
_LONE_WARM_UP_S = 5.5  # a caller counts as alone five seconds after the benchmark's own last request
_LAST_ANSWERS_S = 5.0
_SETTLING_S_MAX = 15.0
_IDLE_CPU_SHARE = 0.15  # of one core, for all members of a cluster
NOW, BEFORE = "now", "before"


class Measurement(NamedTuple):
    latencies_ms: dict[str, list[float]]  # by probe
    work_per_second: float


def settle(lab: Lab) -> None:
    """Waits until the members have finished what the last neighbour has left them."""
    pids = [node.pid for node in lab.cluster]

    def is_idle() -> bool:
        before_s = cpu_s(*pids)
        time.sleep(0.3)
        return (cpu_s(*pids) - before_s) / 0.3 < _IDLE_CPU_SHARE

    wait_for(is_idle, _SETTLING_S_MAX)


def measure(lab: Lab, load: Load, seconds: float, rate: float) -> Measurement:
    """Runs a neighbour for that long, beside probes at `rate` times their rates; 0 means without them."""
    lab.restore_leader()
    steps_done = memoryview(mmap.mmap(-1, 8 * load.threads)).cast("Q")  # by thread of the neighbour

    def work(thread: int) -> None:
        for _ in load.steps(lab, thread):
            steps_done[thread] += 1

    begin_s = time.monotonic() + (_WARM_UP_S if rate else _LONE_WARM_UP_S)
    end_s = begin_s + seconds
    runs = {name: ProbeRun(lab, probe, rate, begin_s, end_s) for name, probe in PROBES.items() if rate}
    with ExitStack() as probing:
        for name, probe_run in runs.items():
            probing.enter_context(forked(probe_run.run, PROBES[name].uid))
        with forked(lambda: in_threads(load.threads, work), load.uid):
            time.sleep(max(0.0, begin_s - time.monotonic()))
            work_before = sum(steps_done)
            time.sleep(seconds)
            work_done = sum(steps_done) - work_before
        wait_for(lambda: all(probe_run.is_complete() for probe_run in runs.values()), _LAST_ANSWERS_S)
    settle(lab)
    latencies_ms = {name: [1000 * one for one in probe_run.latencies_s] for name, probe_run in runs.items()}
    return Measurement(latencies_ms, work_done / seconds)


def latency_rows(latencies_ms: dict[tuple[str, str], dict[str, list[float]]]) -> dict[str, dict[str, float]]:
    """Returns the medians: in milliseconds for the row `alone`, and for the others as multiples of those."""
    rows = {}
    for (name, side), by_probe in latencies_ms.items():
        alone = latencies_ms["alone", side]
        label = "alone, ms" if name == "alone" else name
        rows[label if side == NOW else f"{label}, {BEFORE}"] = {
            probe: statistics.median(samples) / (1 if name == "alone" else statistics.median(alone[probe]))
            for probe, samples in by_probe.items()
        }
    return rows


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--against", type=release_or_checkout, help="also this release, or built checkout")
    parser.add_argument("--only", default=",".join(LOADS), help=f"some of the rows: {', '.join(LOADS)}")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0, help="of each row in a round")
    parser.add_argument("--rate", type=float, default=0.3, help="a factor for the probes' rates")
    parser.add_argument("--lone", action="store_true", help="run no probes, and measure only the neighbour")


def run(arguments: argparse.Namespace) -> None:
    names = arguments.only.split(",")
    if unknown := set(names) - set(LOADS):
        arguments.parser.error(f"there is no row {', '.join(unknown)}")
    names = [name for name in names if name != "alone"]
    labs = {NOW: Lab(ROOT)}
    if arguments.against:
        labs[BEFORE] = Lab(arguments.against)
    for lab in labs.values():
        for name in names:
            lab.prepare(LOADS[name].preparation)
        measure(lab, LOADS["alone"], 0.5, 1)  # the first request of each API loads its code

    rate = 0 if arguments.lone else arguments.rate
    latencies_ms = defaultdict(lambda: defaultdict(list))  # by row and side, and by probe
    work = new_samples()
    for number in range(arguments.rounds):
        for name in names if arguments.lone else ["alone", *names]:
            load = LOADS[name]
            for side in in_turn(labs, number):
                measured = measure(labs[side], load, arguments.seconds, rate)
                for probe, samples in measured.latencies_ms.items():
                    latencies_ms[name, side][probe] += samples
                if load.unit:
                    work[f"{name}, {load.unit}"][side].append(measured.work_per_second)
        print(f"round {number + 1} of {arguments.rounds}")
    for row in work.values() if arguments.against else ():
        row[f"{NOW} / {BEFORE}"].append(median_ratio(row[NOW], row[BEFORE]))
    latencies = latency_rows(latencies_ms)
    if latencies:
        print_table("times the latency alone", latencies)
    print_table("the neighbour's work in a second", work)
    save(arguments, {"latencies": latencies, "work": work})
