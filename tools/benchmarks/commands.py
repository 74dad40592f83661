"""Measures the short commands as processes, beside an empty start of the same Python.

Their output goes into a pipe, as in `$(aspen kv get KEY)`. The row `import click` is the floor of every
command that parses options.
"""

import argparse
import os
import resource
import subprocess
import sys
import time

from tests.support.mount.mounting import BIN
from tools.harness.figures import interleaved, median_ratio, new_samples, report
from tools.harness.fixtures import new_mount

QUICK = "--rounds 1"
EMPTY = "python -c pass"
ASPEN = [
    "kv get key",
    "kv get key --json",
    "kv put key value",
    "topic publish jobs one",
    "secrets get secret/db",
]
COMMANDS = {
    EMPTY: [sys.executable, "-c", "pass"],
    "import click": [sys.executable, "-c", "import gc; gc.disable(); import click; gc.freeze()"],
    **{f"aspen {line}": [BIN / "aspen", *line.split()] for line in [*ASPEN, "status"]},
}


def children_cpu_s() -> float:
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=25)


def run(arguments: argparse.Namespace) -> None:
    mount = new_mount().start()
    for line in ("kv put key value", "topic create jobs", "secrets init", "secrets put secret/db user=app"):
        mount.aspen(*line.split())
    environment, rows = os.environ | mount.environment, new_samples()
    for _, name in interleaved(COMMANDS, arguments.rounds):
        began_s, cpu_s = time.perf_counter(), children_cpu_s()
        subprocess.run(COMMANDS[name], env=environment, capture_output=True, check=True)
        rows[name]["ms"].append((time.perf_counter() - began_s) * 1e3)
        rows[name]["ms of CPU"].append((children_cpu_s() - cpu_s) * 1e3)
    for row in rows.values():
        row["times an empty start"] = [median_ratio(row["ms"], rows[EMPTY]["ms"])]
    report(arguments, "command", rows)
