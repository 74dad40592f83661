"""Checks a release in one run of at most 75 minutes, with fixed seeds.

    tools/stress release                the whole check; it ends with one table
    tools/stress release life 'model/*' only these steps, to look into a failure

The exit code is 0 only if each step has passed in time. The logs are in dist/check/. Needs root, FUSE and
micromamba on Debian 12; it names the packages that it lacks. Fresh seeds belong to `tools/stress search`.
"""

import argparse
import subprocess
from typing import Final

from tests.support import history
from tests.support.mount.mounting import SETUP_OPTIONS
from tools.harness import steps
from tools.harness.dispatch import ROOT

MINUTES: Final = 75
ALONE: Final = "ci"  # it comes first, since it keeps two cores busy
JOBS: Final = 2  # for the other steps
# The longest come first, so that none of them is left to run alone at the end. A seed of the model takes
# 0.6 s of CPU time, one of the simulator up to 3 s, and a sequence of savers up to 0.2 s.
STEPS: Final = {
    ALONE: ".ci/run",
    "kernel": "tools/stress kernel tests/mount/kv/test_whole_values.py",
    "life": "tools/stress life --seed 1 --clients 2 --minutes 8",
    "upgrades": "tools/test --long -n0 tests/mount/upgrades",
    "setup-options": f"env ASPEN_TEST_OPTIONS={SETUP_OPTIONS} tools/test tests/mount/kv tests/mount/secrets",
    "package": "tools/stress package",
    "containers": "tools/stress containers",
    "hard-clients": "tools/stress hard-clients --seed 1 --minutes 3",
    "lost-locks": "tools/stress lost-locks --seed 1 --rounds 4",
    "entrances/calm": "tools/stress entrances --seed 1 --minutes 2",
    "entrances/faults": "tools/stress entrances --seed 2 --minutes 2 --faults all",
    "durability": "tools/stress durability --seed 1 --faults 6",
    "redundancy": "tools/stress redundancy --seed 3 --rounds 1",
    "backups": "tools/stress backups --seed 1 --rounds 1",
    "savers": "tools/stress savers --seeds 1-800",
    "model/absolute": "tools/stress model --seeds 1001-1150",
    "model/relative": "tools/stress model --seeds 1000001001-1000001150",
    "model/deploys": "tools/stress model --seeds 2000001001-2000001050",
    "simulate/keys": "tools/stress simulate --seeds 1001-1040",
    "simulate/features": "tools/stress simulate --seeds 1001-1020 --topics --locks --snapshots",
    "simulate/writers": "tools/stress simulate --seeds 1001-1020 --writers",
}
PACKAGES: Final = {
    "package": "systemd-container debootstrap",
    "containers": "podman runc debootstrap",
    "durability": "postgresql sqlite3",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    steps.add_arguments(parser)


def run(arguments: argparse.Namespace) -> int:
    if not history.is_complete():
        arguments.parser.error(f"the earlier releases are built from git's history: {history.REMEDY}")
    commands = steps.chosen(arguments, STEPS)
    check = steps.prepare(arguments.parser, commands, PACKAGES, "check", MINUTES)
    commit = subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True
    )
    try:
        check.run(commands.keys() & {ALONE}, jobs=1)
        check.run([name for name in commands if name != ALONE], JOBS)
    finally:
        check.report(f"commit {commit.stdout.strip() or 'unknown'}")
    passed = sum(result is steps.Result.PASSED for result in check.results.values())
    print(f"{passed} of the check's {len(STEPS)} steps have passed")
    return int(passed < len(commands))
