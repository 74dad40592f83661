"""Runs members and clients under model kernels, in virtual time, and checks what the mount promises.

    tools/stress model                          2,000 fresh seeds
    tools/stress model --seeds 1-300 --jobs 2   those seeds; a single number is a count of fresh ones
    tools/stress model --seed 7                 one run, with its whole transcript
    tools/stress model --scenarios              the scripts of tests/coherence/scenarios/
    tools/stress model --scenarios WORD...      those with these words in their names, with transcripts

The same seed gives the same run. The model is in tests/support/model/. Exit code 1: a run has failed.
"""

import argparse
import os
import random
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from multiprocessing import Pool

from tests.support.model import runs, scenarios
from tests.support.model.known_faults import KNOWN_FAULTS

QUICK = "--seeds 1-3"
_LAST_LINES = 40


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int)
    parser.add_argument("--seeds", type=parse_seeds, default="2000", metavar="N|A-B")
    parser.add_argument("--scenarios", nargs="*", metavar="WORD", help="run scripts in place of seeds")
    parser.add_argument("--workload", choices=runs.WORKLOADS, help="skip the seeds that choose another")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep-going", action="store_true", help="after a failure")
    parser.add_argument("--all-checks", action="store_true", help="also those of known_faults.py")


def parse_seeds(text: str) -> range:
    first, is_range, last = text.partition("-")
    chance = random.SystemRandom()
    kind = chance.choice([range(runs.RELATIVE_SEEDS.start), runs.RELATIVE_SEEDS, runs.WAITING_SEEDS])
    start = int(first) if is_range else chance.choice(kind)
    return range(start, int(last) + 1 if is_range else start + int(first))


def run_scenarios(words: list[str], seed: int) -> int:
    chosen = [one for one in scenarios.read_all() if all(word in one.name for word in words)]
    if not chosen:
        sys.exit(f"no scenario in {scenarios.DIRECTORY} has all of these words in its name")
    failed = 0
    for scenario in chosen:
        result = scenarios.run(scenario, seed)
        if words:
            print(*result.transcript, sep="\n")
        print(
            f"FAILED {scenario.name}\n    {result.message}" if result.promise else f"passed {scenario.name}"
        )
        failed += bool(result.promise)
    print(f"{len(chosen) - failed} passed, {failed} failed")
    return bool(failed)


def run(arguments: argparse.Namespace) -> int:
    if sys.flags.hash_randomization:
        os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | {"PYTHONHASHSEED": "0"})
    if arguments.scenarios is not None:
        return run_scenarios(arguments.scenarios, arguments.seed or 0)
    job = partial(runs.run, excused=() if arguments.all_checks else KNOWN_FAULTS)
    if arguments.seed is not None:
        result = job(arguments.seed, wants_transcript=True)
        print(*result.transcript, result.plan, result.message or "all promises kept", sep="\n")
        return bool(result.promise)
    if arguments.workload == "deploys":  # which has its own seeds
        arguments.seeds = [runs.DEPLOY_SEEDS[one % len(runs.DEPLOY_SEEDS)] for one in arguments.seeds]
    print(f"seeds {arguments.seeds[0]}-{arguments.seeds[-1]}")
    seeds = [
        one
        for one in arguments.seeds
        if arguments.workload in (None, runs.choose_plan(one, random.Random(one)).workload)
    ]
    sums, began_s = Counter(failed=0), time.monotonic()
    with ExitStack() as stack:
        # The pool ends its workers by SIGTERM, whose inherited handler raises an error that a run may catch.
        pool = partial(Pool, arguments.jobs, signal.signal, (signal.SIGTERM, signal.SIG_DFL))
        mapping = map if arguments.jobs == 1 else stack.enter_context(pool()).imap
        for result in mapping(job, seeds):
            sums.update(result.counts, runs=1, failed=bool(result.promise))
            if result.promise and arguments.keep_going:
                print(f"seed {result.seed}: {result.message}")
            elif result.promise:
                print(*result.transcript[-_LAST_LINES:], result.plan, result.message, sep="\n")
                print(
                    f"again: tools/stress model --seed {result.seed}" + " --all-checks" * arguments.all_checks
                )
                break
    sums["seconds"] = round(time.monotonic() - began_s)
    print(*(f"{count:9} {name}" for name, count in sorted(sums.items())), sep="\n")
    return bool(sums["failed"])
