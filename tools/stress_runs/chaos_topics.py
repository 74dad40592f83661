"""Injects the faults of `chaos` while a topic and a queue have producers and consumers on three mounts.

It first upgrades the cluster from the last release, while jobs wait. After each fault, publishing and every
group must go on. At the end each acknowledged message must be stored once, at its place; every group must
have got every message, in order for each key, and acknowledged none twice; the nodes must have equal states
and pass `aspen check`. The queue must remove finished jobs, and no others. Exits 1 otherwise. Needs root and
git's history.
"""

import argparse
import random
from pathlib import Path

from tests.support.faults import chaos_topics
from tools.harness.figures import print_values, save

QUICK = "--minutes 0.1"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--json", type=Path)


def run(arguments: argparse.Namespace) -> int:
    print(f"seed {arguments.seed}")
    try:
        figures = chaos_topics.run(arguments.seed, 60 * arguments.minutes, print)
    except AssertionError as broken:
        print(f"broken: {broken}")
        return 1
    print_values("no acknowledged message was lost, and order was kept for each key", figures)
    save(arguments, {"seed": arguments.seed, **figures})
    return 0
