"""Runs generated sequences of the calls that savers use, on ext4 and in kv/ and secrets/, and compares.

    tools/stress savers                                   20,000 fresh sequences
    tools/stress savers --seeds 7-7 --places "client kv"  one of them again

Real processes open, write, truncate, link, rename, lock and fork. Their results must be those of a disk, but
for the table in docs/reference/kv.md, and each revision must be the file's state at a call that may store it.
A fault is printed with its shortest sequence. Needs root and /dev/fuse; $TMPDIR should be on ext4.
"""

import argparse
from collections import Counter

from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.savers import sequences
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import print_table
from tools.stress_runs.model import parse_seeds

QUICK = "--seeds 1-20"
SEQUENCES = 20_000
NOBODY = 65534
PLACES = "member kv", "member secrets", "client kv", "client secrets"
_BATCH = 250  # sequences, after which the next place has its turn


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=parse_seeds, default=str(SEQUENCES), metavar="N|A-B")
    parser.add_argument("--places", nargs="+", choices=PLACES, default=PLACES, help="they share the seeds")
    parser.add_argument("--faults", type=int, default=1, help="after which it stops")


def run(arguments: argparse.Namespace) -> int:
    fleet = CLEANUP.enter_context(Fleet(CLEANUP.enter_context(exporting_cluster(1)), "m1 c1"))
    member, client = fleet
    member.aspen("secrets", "allow", "nobody", "secret/", "--write")
    seeds, places, faults = arguments.seeds, arguments.places, []
    counts = {name: Counter() for name in places}
    print(f"seeds {seeds[0]}-{seeds[-1]}")
    for start in range(0, len(seeds), _BATCH * len(places)):
        for at, name in enumerate(places):
            host, top = client if "client" in name else member, "kv" if "kv" in name else "secrets/secret"
            place = sequences.Place(host, member, top, NOBODY if host is member else 0)
            some = seeds[start : start + _BATCH * len(places)][at :: len(places)]
            for each in fleet:
                each.extend(3600)
            counted, found = sequences.run(place, some, faults_max=arguments.faults)
            counts[name] += counted
            found += [
                log[log.index("Traceback") :][:3000] for one in fleet if "Traceback" in (log := one.new_log())
            ]
            for fault in found:
                print(f"FAULT in {name}: {fault}")
            faults += found
        print(f"{sum(one['sequences'] for one in counts.values()):,} sequences, {len(faults)} faults")
        if len(faults) >= arguments.faults:
            break
    kinds = sorted({kind for counted in counts.values() for kind in counted})
    print_table("count", {kind: {name: counts[name][kind] for name in places} for kind in kinds})
    return int(bool(faults))
