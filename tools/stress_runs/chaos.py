"""Injects random faults into a cluster of real mounts under load, and checks every promise.

Faults: SIGKILL of one node and of all, SIGSTOP longer than a lease, partitions in one direction and both, of
one node, of a pair, of all; a loss of power, at one node and at all, that tears the log's unsynced tail; a
full disk; a node that is slow; leadership that goes around. The load, at every mount: keys by the control
socket and as files, directory entries, whole files saved and synced, one log that all append to, one that
they write to under a lock, watches. After each fault every mount must be usable within 10 s; in between and
at the end the states of all nodes must be equal; nothing acknowledged may be lost, nothing may happen twice,
every history must be linearizable, no watch may miss a change.

With nowsync a change counts as acknowledged after fsync. Each node also fills directories of its own, whose
delegations the others recall or revoke: what it loses there must be its last changes, and it must get an
error.

Each node has a network namespace of its own, or, where that is not allowed, a port behind a proxy on
loopback. Stops at the first thing that is not as promised, says what, and exits 1. Needs root. The run has a
seed for its choices, not for its timing: the same seed is the same kinds of trouble, not the same run.
"""

import argparse
import random
from pathlib import Path

from tests.support.faults.chaos import USABLE_S, Broken, Chaos, Report
from tests.support.mount.clusters import MODES
from tools.harness.figures import print_values, save

QUICK = "--minutes 0.3 --usable-s 60"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--mode", choices=MODES, default="mixed", help="mixed: nowsync on every second node")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--usable-s", type=float, default=USABLE_S, help="after a fault; raise it if busy")
    parser.add_argument("--json", type=Path)


def run(arguments: argparse.Namespace) -> int:
    print(f"seed {arguments.seed}")
    try:
        with Chaos(
            arguments.seed, nodes=arguments.nodes, mode=arguments.mode, usable_s=arguments.usable_s, say=print
        ) as chaos:
            found = chaos.run(seconds=60 * arguments.minutes)
    except Broken as broken:
        print(f"broken: {broken}")
        return 1
    print_values(f"{found.nodes} nodes, {found.seconds:,.0f} s: all as promised", summarise(found))
    save(arguments, found._asdict())
    return 0


def summarise(report: Report) -> dict[str, str]:
    usable = sorted(report.usable_s) or ["-"]  # a short run may end before its first fault
    rows: list[tuple[str, str]] = [
        ("faults", f"{sum(report.faults.values()):,}"),
        *((f"  {kind}", f"{count:,}") for kind, count in sorted(report.faults.items())),
        ("bytes of logs spoiled", f"{report.torn_bytes:,}"),
        ("usable after the heal: median, worst", f"{usable[len(usable) // 2]} s, {usable[-1]} s"),
        ("states of all nodes compared, equal", f"{report.states_compared:,}"),
        *(
            (f"calls of {name}: acknowledged, unknown", f"{found['acknowledged']:,}, {found['unknown']:,}")
            for name, found in report.calls.items()
        ),
        *((f"in a node's own directories: {name}", f"{count:,}") for name, count in report.series.items()),
        ("revisions watched at every mount", f"{report.revisions_watched:,}"),
        ("judging took", f"{report.judged_s} s"),
    ]
    return dict(rows)
