"""Makes the same random calls in files/ and on ext4, seed after seed, and compares the results.

With several nodes each call is made on one of their mounts (consistency=strict), and all states must be equal
at the end. Ends with status 1 at the first difference, which it prints with its seed; `--seed` and `--seconds
1` run that one again.
"""

import argparse
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.mount.clusters import MODES, Cluster
from tests.mount.differential import Difference, Differential
from tests.mount.mounting import Mount
from tests.mount.places import ext4_directory
from tools.harness.fixtures import new_mount

QUICK = "--seconds 0 --steps 100"


@contextmanager
def mounted(nodes: int, mode: str) -> Iterator[Sequence[Mount]]:
    if nodes == 1:
        yield [new_mount().start()]
    else:
        with Cluster(nodes, options="consistency=strict", mode=mode) as cluster:
            yield list(cluster.start())
            assert len(set(cluster.digests().values())) == 1, "the states of the nodes differ"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=float, default=600.0, help="how long")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--steps", type=int, default=3000, help="calls for each seed")
    parser.add_argument("--nodes", type=int, default=1, help="mounts of one tree")
    parser.add_argument("--mode", choices=MODES, default="wsync", help="of several mounts (wsync)")
    parser.add_argument("--users", action="store_true", help="calls of several users, not of root alone")


def run(options: argparse.Namespace) -> int:
    os.umask(0o022)
    end = time.monotonic() + options.seconds
    seed, calls = options.seed, 0
    try:
        with ext4_directory() as right, mounted(options.nodes, options.mode) as mounts:
            while True:
                for mount in mounts:
                    mount.extend(300)
                places = [mount.mountpoint / "files" / str(seed) for mount in mounts]
                places.insert(0, places.pop(seed % len(places)))  # the first one gets the delegations
                (right / str(seed)).mkdir()
                places[0].mkdir()
                differential = Differential(
                    right / str(seed), places[0], seed, places[1:], users=options.users
                )
                differential.run(options.steps)
                for mount in mounts:
                    mount.assert_healthy()
                seed, calls = seed + 1, calls + options.steps
                if time.monotonic() > end:
                    break
    except Difference as difference:
        print(difference)
        return 1
    print(f"{calls} calls, seeds {options.seed} to {seed - 1}: no difference")
    return 0
