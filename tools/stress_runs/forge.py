"""Runs the same random git commands in forge/ and on a disk; refs, objects and exit codes must agree.

Prints each sequence that ends in a difference, and exits with 1 if there is one.
"""

import argparse
from contextlib import ExitStack, closing
from pathlib import Path

from tests.support.forge.sequences import first_difference
from tests.support.mount.mounting import Mount
from tools.harness.fixtures import scratch

QUICK = "--seeds 1 --steps 5"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--first", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=50)
    parser.add_argument("--steps", type=int, default=200)


def run(options: argparse.Namespace) -> int:
    failed = False
    with closing(Mount(deadline_s=60 + 5 * options.steps)) as mount:
        mount.start()
        for seed in range(options.first, options.first + options.seeds):
            mount.extend()
            forge = Path(mount.aspen("forge", "create", f"seed{seed}", "--branch", "main").decode().strip())
            with ExitStack() as stack:
                difference = first_difference(seed, options.steps, forge, scratch(stack=stack))
            print(f"seed {seed}: {difference or 'equal'}")
            failed |= bool(difference)
        mount.assert_healthy()
    return int(failed)
