"""Searches for new faults for a limited time: fresh seeds, mutants, the long tests and the other stress runs.

    tools/stress search                          for an hour
    tools/stress search --minutes 480 mutants    only these steps, for a night at most

The model and the savers come first, since they have found the most. The other steps are shuffled, so each
search reaches different ones. The exit code is 1 if a step has failed, and not because the time ran out. The
logs in dist/search/ begin with each step's command. Needs root, FUSE and micromamba on Debian 12; it names
the packages that it lacks.
"""

import argparse
import random
from collections import defaultdict
from typing import Final

from tests.support.mount.fleets import LAYOUTS
from tools.harness import steps
from tools.harness.dispatch import ROOT
from tools.stress_runs import pijul, programs, release

FIRST: Final = ("model", "savers")
BY_FILE: Final = ("tests/mount/clients", "tests/mount/coherence")  # each is too long for one step
BY_LAYOUT: Final = "tests/mount/clients/test_coherence.py"  # likewise
PACKAGES: Final = release.PACKAGES | {
    **dict.fromkeys(("boot", "services", "package/trixie"), release.PACKAGES["package"]),
    **dict.fromkeys(("ssh", "git-ssh"), "openssh-server libnss-wrapper"),
    "etcd": "etcd-server etcd-client npm postgresql",
    "etcd-import": "etcd-server etcd-client",
    "monitoring": "prometheus",
    "old-libfuse": "debootstrap",
    "pijul": f"openssh-server libnss-wrapper {pijul.PACKAGES}",
    "programs": programs.PACKAGES,
    "proxy": "nginx-light git-lfs",
    "weekend": "postgresql",
}


def stress_runs(seed: int) -> dict[str, str]:
    """A run that gets no seed here either draws its own, or has none."""
    options = {
        "model": "--seeds 2000",
        "model/deploys": "--seeds 300 --workload deploys",
        "savers": "--seeds 5000",
        "simulate/keys": f"--seeds {seed}-{seed + 299}",
        "simulate/features": f"--seeds {seed}-{seed + 199} --topics --locks --snapshots",
        "simulate/writers": f"--seeds {seed}-{seed + 199} --writers",
        "life": "--minutes 30",
        "entrances/calm": "--minutes 10",
        "entrances/faults": "--minutes 10 --faults all",
        "durability": "--faults 20",
        "redundancy": "--rounds 4",
        "lost-locks": "--rounds 12",
        "forge": f"--first {seed} --seeds 5",
        "posix": f"--seed {seed} --nodes 3 --users --mode mixed --seconds 120",
        "pijul": f"--seed {seed}",
        "kernel": "--deadline 7200",
        "package/trixie": "--release trixie",
        **dict.fromkeys(("hard-clients", "chaos", "chaos-topics"), "--minutes 10"),
        **dict.fromkeys(("services", "kubernetes", "whole-values", "soak"), "--minutes 5"),
        **dict.fromkeys(("boot", "clients", "torture", "idle", "programs", "monitoring", "weekend"), ""),
        **dict.fromkeys(("etcd", "etcd-memory", "vault", "ssh", "git-commands", "git-ssh", "proxy"), ""),
        **dict.fromkeys(("gitea-import", "vault-import", "etcd-import"), ""),
        **dict.fromkeys(("dependencies", "old-libfuse"), ""),
    }
    return {name: f"tools/stress {name.partition('/')[0]} {words}".strip() for name, words in options.items()}


def long_tests() -> dict[str, str]:
    """Returns steps that add up to `tools/test --long`."""
    parts = defaultdict(set)
    for path in sorted(path.relative_to(ROOT).parts for path in ROOT.glob("tests/**/test_*.py")):
        depth = 3 if path[1] == "mount" else 2
        if (part := "/".join(path[:depth])) in BY_FILE:
            part = "/".join(path)
        parts[part if len(path) > depth else "tests/other"].add(part)
    found = {name: f"tools/test --long -n0 {' '.join(sorted(paths))}" for name, paths in parts.items()}
    in_layout = f'env ASPEN_TEST_LAYOUTS="{{}}" {found.pop(BY_LAYOUT)}'
    return found | {f"tests/layouts/{one.replace(' ', '-')}": in_layout.format(one) for one in LAYOUTS}


def all_steps(seed: int) -> dict[str, str]:
    mutants = sorted(path.stem for path in ROOT.glob("tests/mutants/*.toml"))
    return {
        **stress_runs(seed),
        **long_tests(),
        "properties": "tools/test --fast -n0 -m hypothesis --hypothesis-profile explore",
        **{f"mutants/{name}": f"tools/mutants {name}" for name in mutants},
        "mutants/generated": f"tools/mutants --generate --sample 100 --seed {seed} --minutes 20",
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    steps.add_arguments(parser)
    parser.add_argument("--minutes", type=int, default=60, help="the limit of the whole search")
    parser.add_argument("--jobs", type=int, default=3, metavar="N", help="steps at a time")


def run(arguments: argparse.Namespace) -> int:
    if arguments.jobs < 1:
        arguments.parser.error("--jobs must be at least 1")
    if 60 * arguments.minutes <= steps.GRACE_S:
        arguments.parser.error(f"--minutes is too short: the last {steps.GRACE_S} s are for cleaning up")
    commands = steps.chosen(arguments, all_steps(random.randrange(10**9)))
    search = steps.prepare(arguments.parser, commands, PACKAGES, "search", arguments.minutes)
    try:
        search.run(sorted(commands, key=lambda name: (name not in FIRST, random.random())), arguments.jobs)
    finally:
        search.report("step")
    return int(steps.Result.FAILED in search.results.values())
