"""Runs the same random git commands in forge/ and on a disk; refs, objects and exit codes must agree.

Each command comes from a random one of three members and three users, and a push by a random transport. The
seeds take turns between the gits and the object formats. Prints each sequence that ends in a difference or a
timeout, and exits with 1 if there is one.
"""

import argparse
import subprocess
from contextlib import ExitStack
from pathlib import Path

from aspenfs.features.forge.core.formats import FORMATS
from tests.support.forge.gits import run as run_program
from tests.support.forge.sequences import USERS, first_difference, serving
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.places import ext4_directory
from tools.harness.conda import installed

QUICK = "--seeds 1 --steps 5 --git /usr/bin/git"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--first", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument(
        "--git",
        type=Path,
        action="append",
        help="a git that every user can run; repeatable. Default: /usr/bin/git, and conda-forge's newest",
    )


def run(options: argparse.Namespace) -> int:
    failed = False
    with ExitStack() as stack:
        gits = options.git or [
            Path("/usr/bin/git"),
            installed("git", cache=stack.enter_context(ext4_directory())),
        ]
        versions = {}
        for git in (str(one.absolute()) for one in gits):
            done = run_program(Path("/"), git, "--version", uid=USERS[-1])
            if done.returncode:
                options.parser.error(f"not every user can run {git}")
            versions[git] = done.stdout.decode().strip()
        servers = serving(stack.enter_context(Cluster(3, network=ProxyNetwork(3))))
        for seed in range(options.first, options.first + options.seeds):
            git = list(versions)[seed % len(versions)]
            object_format = list(FORMATS)[seed // len(versions) % len(FORMATS)]
            with ext4_directory() as directory:
                try:
                    difference = first_difference(seed, options.steps, servers, directory, git, object_format)
                except subprocess.TimeoutExpired as error:
                    difference = ascii(str(error))
            print(f"seed {seed}, {versions[git]}, {object_format}: {difference or 'equal'}", flush=True)
            failed |= bool(difference)
        for server in servers:
            server.mount.assert_healthy()
    return int(failed)
