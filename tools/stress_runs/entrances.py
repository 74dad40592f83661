"""Checks that concurrent calls through mounts, a client, the socket and both APIs are linearizable.

    tools/stress entrances                             100,000 calls without a fault
    tools/stress entrances --faults all                the same, while members are killed and cut off
    tools/stress entrances --quick --doctor            fails, since reads are falsified

Ten programs on three members and a client read, write, replace, create, remove and compare-and-swap keys,
secrets and files. The simulator's checker judges the short history of each name. A history that it cannot
decide is counted as undecided, and its calls do not count. An anomaly, an error that no fault explains, and a
daemon's traceback are findings. The seed fixes the choices, but not the timing. Needs root and /dev/fuse.
"""

import argparse
import itertools
import math
import random
import subprocess
import time
from contextlib import closing
from pathlib import Path

from tests.support.entrances.hosts import FAULTS, Hosts
from tests.support.entrances.runs import SUBJECTS, Run
from tests.support.entrances.verdicts import Outcome
from tests.support.mount.releases import Release
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import print_values, save
from tools.harness.sources import add_release_option

QUICK = "--calls 1000"


def some_of(known: tuple[str, ...]):
    """Returns the type of an option that takes `all`, or some of these words with commas between them."""

    def parse(text: str) -> tuple[str, ...]:
        words = known if text == "all" else tuple(text.split(","))
        if not set(words) <= set(known):
            raise argparse.ArgumentTypeError(f"choose all, or some of {','.join(dict.fromkeys(known))}")
        return words

    return parse


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--calls", type=int, default=100_000, help="end when so many are judged")
    parser.add_argument("--minutes", type=float, help="or after this time")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--faults", type=some_of(FAULTS), help=f"all, or some of {','.join(FAULTS)}")
    parser.add_argument(
        "--subjects", type=some_of(SUBJECTS), default=SUBJECTS, help="some of keys,secrets,files,locked-files"
    )
    parser.add_argument("--busy", type=int, default=0, metavar="N", help="programs that keep the CPUs busy")
    add_release_option(parser)
    parser.add_argument("--doctor", action="store_true", help="make a read stale in each history")
    parser.add_argument("--json", type=Path)


def start_busy_program() -> None:
    process = CLEANUP.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
    CLEANUP.callback(process.kill)


def run(arguments: argparse.Namespace) -> int:
    print(f"seed {arguments.seed}")
    release = arguments.release and CLEANUP.enter_context(closing(Release(arguments.release)))
    hosts = Hosts(CLEANUP, release)
    for _ in range(arguments.busy):
        start_busy_program()
    load = Run(hosts, arguments.seed, print, subjects=arguments.subjects, doctors=arguments.doctor)
    begun = time.monotonic()
    end = begun + 60 * (arguments.minutes or math.inf)

    def is_enough() -> bool:
        return load.calls.total() >= arguments.calls or time.monotonic() >= end

    try:
        if arguments.faults:
            load.run_with_faults(is_enough, itertools.cycle(arguments.faults))
        else:
            load.run(is_enough)
    except AssertionError as error:
        load.find(f"the run cannot go on: {error}")
    finally:
        counts = summarise(load)
        print_values(
            f"{time.monotonic() - begun:,.0f} s", {name: f"{count:,}" for name, count in counts.items()}
        )
    save(arguments, counts)
    return int(bool(load.findings))


def summarise(load: Run) -> dict[str, int]:
    counts = {"calls answered and judged": load.calls.total()}
    for (subject, entrance), count in sorted(load.calls.items()):
        counts[f"  {subject} by {entrance}"] = count
    counts["calls that failed"] = load.errors.total()
    for error, count in sorted(load.errors.items()):
        counts[f"  {error}"] = count
    counts["histories"] = load.outcomes.total()
    for outcome in Outcome:
        counts[f"  {outcome}"] = load.outcomes[outcome]
    counts["faults"] = load.faults.total()
    for fault, count in sorted(load.faults.items()):
        counts[f"  {fault}"] = count
    counts["findings"] = len(load.findings)
    return counts
