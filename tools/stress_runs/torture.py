"""Kills a node's daemon under load, again and again, and compares what is there afterwards.

The load: creating, writing, overwriting, appending, truncating, renaming over, exchanging, linking, unlinking
(also while open), directories, attributes, fsync in files/; writes, renames, transactions and `aspen kv put`
in kv/. Each round ends with kill -9 at a random point, some with the next daemon killed while it recovers.
Stops at the first thing that is not as promised, and exits 1. What is promised: docs/concepts.md.
"""

import argparse
import random
import time
from contextlib import closing
from pathlib import Path

from tests.support.faults.torture import Damaged, Round, Torture
from tests.support.mount.mounting import Mount
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import print_values, save

QUICK = "--rounds 1"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--json", type=Path)


def run(arguments: argparse.Namespace) -> int:
    print(f"seed {arguments.seed}")
    rounds: list[Round] = []
    begun = time.monotonic()
    try:
        torture = Torture(
            CLEANUP.enter_context(closing(Mount())).start(), arguments.seed, workers=arguments.workers
        )
        for number in range(1, arguments.rounds + 1):
            rounds.append(torture.round())
            print(f"round {number}: {rounds[-1]._asdict()}")
        torture.finish()
    except Damaged as damage:
        print(f"round {len(rounds) + 1}: {damage}")
        return 1
    summary = summarise(rounds, time.monotonic() - begun)
    kinds = {f"of it {kind}": count for kind, count in sorted(torture.kinds.items())}
    print_values(f"{len(rounds)} rounds of kill -9, all as promised", summary | kinds)
    save(arguments, {"seed": arguments.seed, **summary, "kinds": torture.kinds})
    return 0


def summarise(rounds: list[Round], seconds: float) -> dict[str, float]:
    recoveries = sorted(one.recovery_s for one in rounds)
    return {
        "operations acknowledged": sum(one.operations for one in rounds),
        "operations cut off": sum(one.cut_off for one in rounds),
        "of them there afterwards": sum(one.found_done for one in rounds),
        "daemons killed": len(rounds) + sum(one.starts_killed for one in rounds),
        "of them while starting": sum(one.starts_killed for one in rounds),
        "offline checks": sum(one.offline for one in rounds),
        "names compared": sum(one.names for one in rounds),
        "MiB compared": sum(one.bytes for one in rounds) >> 20,
        "mount after a kill, median s": round(recoveries[len(recoveries) // 2], 2),
        "mount after a kill, worst s": round(recoveries[-1], 2),
        "seconds": round(seconds),
    }
