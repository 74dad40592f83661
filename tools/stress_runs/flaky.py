"""Repeats a tier of the tests in shuffled order, idle and beside busy processes, and lists what has failed.

    tools/stress flaky                          the quick tier, four times
    tools/stress flaky --tier all --rounds 2
    tools/stress flaky --rounds 20 tests/cluster/peers    these tests; it takes pytest's arguments

Each round has another order of the files, and every second one runs beside busy processes. No test is
retried. Each failure gets a file in dist/flaky/. The exit code is 1 if anything has failed.
"""

import argparse
import random
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree

from tools.harness.dispatch import ROOT
from tools.harness.figures import print_table

PASSES_ON = True


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tier", choices=["quick", "rest", "all", "fast", "long"], help="as in tools/test")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--busy", type=int, default=2, metavar="N", help="processes in every second round")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of the first order")


def run(arguments: argparse.Namespace) -> int:
    if arguments.rounds < 1 or arguments.busy < 0:
        arguments.parser.error("--rounds must be positive, and --busy must not be negative")
    tier = arguments.tier or ("all" if arguments.rest else "quick")
    directory = ROOT / "dist/flaky" / time.strftime("%F-%H%M%S")
    directory.mkdir(parents=True)
    rows, failures = {}, []
    for number in range(1, arguments.rounds + 1):
        words = [f"--{tier}", f"--shuffle={arguments.seed + number - 1}", *arguments.rest]
        busy, log = 0 if number % 2 else arguments.busy, directory / f"round-{number}.log"
        print(f"round {number}, beside {busy} busy processes: tools/test {shlex.join(words)}")
        begun = time.monotonic()
        failed = run_round(words, busy, log)
        rows[number] = {"busy": busy, "seconds": round(time.monotonic() - begun), "failed": len(failed)}
        failures += [f"round {number}: {name}\n    {path}" for name, path in failed.items()]
    print_table("round", rows)
    print("", *failures or ["nothing has failed"], sep="\n")
    return 1 if failures else 0


def run_round(words: list[str], busy: int, log: Path) -> dict[str, Path]:
    """Runs tools/test once. Returns the log of each failed test by its name."""
    report = log.with_suffix(".xml")
    command = [ROOT / "tools/test", *words, f"--junitxml={report}", "-o", "junit_logging=all"]
    with ExitStack() as stack:

        def start(command: list, **settings) -> subprocess.Popen:
            process = stack.enter_context(subprocess.Popen(command, **settings))
            stack.callback(process.terminate)  # tools/test then removes its mounts
            return process

        for _ in range(busy):
            start([sys.executable, "-S", "-c", "while True: pass"])
        output = stack.enter_context(log.open("wb"))
        code = start(command, stdout=output, stderr=output).wait()
    failed = {}
    for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
        if case.find("failure") is not None or case.find("error") is not None:
            name = f"{case.get('classname').replace('.', '/')}.py::{case.get('name')}"
            words = re.sub(r"\W+", "-", case.get("name"))[:150]
            failed[name] = path = log.with_name(f"{log.stem}-{len(failed) + 1}-{words}.log")
            path.write_text("\n".join(case.itertext()), encoding="utf-8")
    return failed or ({f"tools/test exited with {code}": log} if code else {})
