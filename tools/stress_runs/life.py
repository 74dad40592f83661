"""Months of use in an hour: a seeded run on real mounts of its own, on small disks, against a model.

    tools/stress life [--minutes 60 | --rounds N | --crashes N] [--seed N] [--nodes 3] [--clients 1]
                      [--mode wsync|nowsync|mixed] [--episodes NAME,...] [--without NAME,...]
                      [--iroh] [--release NAME] [--json FILE]

It prints each finding, goes on, and exits 1 if there was one. Needs root. The seed decides the choices of a
run, not its timing. docs/dev/testing.md is the manual.
"""

import argparse
import math
import os
import random
import sys
from collections import Counter
from functools import partial
from pathlib import Path

from aspenfs.cluster.tunnel import sockets
from tests.support.mount.clusters import MODES
from tests.support.mount.networks import namespaces_work, without_mounts
from tests.support.mount.releases import Release
from tests.support.object_store.isolation import isolate_from_aws
from tools.harness.figures import print_table, print_values, save
from tools.harness.sources import add_release_option
from tools.stress_runs.life_episodes.run import (
    EPISODES,
    NEED_KEEPER,
    NEED_OUTSIDE,
    Life,
    Report,
    possible,
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    listing = "\n".join(f"  {name:14} {episode.__doc__}" for name, episode in EPISODES.items())
    parser.epilog = f"episodes:\n{listing}"
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=float, default=60, help="no episode begins later")
    length.add_argument(
        "--rounds", type=int, help="in place of a time: so many rounds of all chosen episodes"
    )
    length.add_argument(
        "--crashes",
        type=int,
        help="in place of a time: `crash` and `handover` until so many daemons were killed",
    )
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--nodes", type=int, choices=[1, 3, 5], default=3)
    parser.add_argument(
        "--clients",
        type=int,
        choices=range(9),
        metavar="N",
        help="client mounts (default: 1; none with --release)",
    )
    parser.add_argument(
        "--mode", choices=MODES, help="mixed: nowsync on every second node (default: by seed)"
    )
    parser.add_argument(
        "--iroh", action="store_true", help="all hosts use Iroh, and TCP between them is dropped"
    )
    parser.add_argument("--episodes", type=names, metavar="NAME,...", help="only these")
    parser.add_argument("--without", type=names, default=set(), metavar="NAME,...", help="not these")
    add_release_option(parser)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the report there too")


def run(arguments: argparse.Namespace) -> int:
    parser = arguments.parser
    episodes = arguments.episodes or (set(EPISODES) if arguments.crashes is None else NEED_KEEPER)
    if arguments.clients is None:
        arguments.clients = 0 if arguments.release else 1
    if arguments.release:
        episodes -= NEED_OUTSIDE
    chosen = possible(episodes - arguments.without, arguments.nodes, arguments.clients, iroh=arguments.iroh)
    if not chosen:
        parser.error("no episode is left for these hosts; choose others, or --nodes 3, --clients 1 or --iroh")
    if arguments.release and (arguments.clients or arguments.iroh):
        parser.error("--clients and --iroh run only the checkout, and not --release")
    if arguments.crashes is not None and "crash" not in chosen:
        parser.error("--crashes needs the episode `crash`")
    if os.geteuid():
        parser.error("it mounts disks and makes network namespaces; run it as root")
    if arguments.iroh and not (sockets.is_installed() and namespaces_work()):
        parser.error("--iroh needs network namespaces, and the extra aspenfs[iroh] in .venv")
    outside = NEED_OUTSIDE.intersection(chosen)
    if outside and (os.environ.get("ASPEN_TEST_NETWORK") == "proxy" or not namespaces_work()):
        parser.error(f"some episodes need network namespaces; add --without {','.join(sorted(outside))}")
    enter_own_namespace(offline=arguments.iroh or bool(outside))
    isolate_from_aws()
    say = partial(print, flush=True)
    say(f"seed {arguments.seed}")
    release = Release(arguments.release) if arguments.release else None
    try:
        life = Life(
            arguments.seed,
            nodes=arguments.nodes,
            clients=arguments.clients,
            iroh=arguments.iroh,
            mode=arguments.mode,
            release=release,
            say=say,
        )
        if arguments.crashes is not None:  # the rounds end a run whose episodes all fail before their crashes
            report = life.run(chosen, rounds=arguments.crashes, crashes=arguments.crashes)
        else:
            seconds = 60 * arguments.minutes if arguments.rounds is None else math.inf
            report = life.run(chosen, seconds=seconds, rounds=arguments.rounds)
    finally:
        if release is not None:
            release.close()
    print_table(
        f"seed {report.seed}, {report.seconds:,.0f} s, findings: {len(report.findings)}", rows_of(report)
    )
    if report.counts:
        in_order = sorted(report.counts.items(), key=lambda item: (":" in item[0], item[0]))
        print_values("snapshots, takeovers, and the errors that programs saw", dict(in_order))
    save(arguments, report._asdict() | {"findings": [finding._asdict() for finding in report.findings]})
    return 1 if report.findings else 0


def enter_own_namespace(*, offline: bool) -> None:
    """Starts the program anew in a mount namespace of its own, where that is allowed.

    Another program's new namespace would copy the mounts, and keep their daemons alive after umount.
    `offline` adds an empty network namespace, for the outside servers and a restored backup that runs Iroh.
    """
    if "ASPEN_STRESS_INSIDE" not in os.environ and namespaces_work():
        script = f'{without_mounts()}; ASPEN_STRESS_INSIDE=1 exec "$@"'
        kinds = ["--mount", "--net"] if offline else ["--mount"]
        os.execvp("unshare", ["unshare", *kinds, "sh", "-c", script, "sh", sys.executable, *sys.argv])


def names(text: str) -> set[str]:
    chosen = set(text.split(","))
    if unknown := chosen - EPISODES.keys():
        raise argparse.ArgumentTypeError(f"no episode {', '.join(sorted(unknown))}; --help lists them")
    return chosen


def rows_of(report: Report) -> dict[str, dict[str, int]]:
    findings = Counter(finding.episode for finding in report.findings)
    return {
        name: {"runs": len(durations), "seconds": round(sum(durations)), "findings": findings[name]}
        for name, durations in report.episodes.items()
    }
