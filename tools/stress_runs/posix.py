"""Makes the same random calls in files/ and on ext4, seed after seed, and compares the results.

With several nodes each call is made on one of their mounts (consistency=strict), and all states must be equal
at the end. With `--hosts` clients are among the mounts. Ends with status 1 at the first difference, which it
prints with its seed; `--seed` and `--seconds 1` run that one again.
"""

import argparse
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from tests.support.mount.clusters import MODES, Cluster
from tests.support.mount.differential import Difference, Differential
from tests.support.mount.fleets import Fleet, catch_up_nth, exporting_cluster
from tests.support.mount.mounting import Mount
from tests.support.mount.places import ext4_directory
from tools.harness.fixtures import new_mount

QUICK = "--seconds 0 --steps 100"


@contextmanager
def mounted(nodes: int, mode: str, hosts: str | None) -> Iterator[Sequence[Mount]]:
    if hosts:
        options = "consistency=strict" if "strict" in hosts else ""
        with exporting_cluster(nodes, mode=mode, options=options) as cluster, Fleet(cluster, hosts) as fleet:
            fleet.rest()  # `run` sets the deadlines of the hosts
            yield list(fleet)
            assert len(set(cluster.digests().values())) == 1, "the states of the nodes differ"
    elif nodes == 1:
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
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--users", action="store_true", help="calls of several users, not of root alone")
    kind.add_argument(
        "--hosts", help='the mounts, such as "m1 c1 c3": member 1, a client of it and one of 3; add "strict"'
    )


def run(options: argparse.Namespace) -> int:
    os.umask(0o022)
    end = time.monotonic() + options.seconds
    seed, calls = options.seed, 0
    try:
        with ext4_directory() as right, mounted(options.nodes, options.mode, options.hosts) as mounts:
            while True:
                for mount in mounts:
                    mount.extend(300)
                order = list(mounts)
                order.insert(0, order.pop(seed % len(order)))  # the first one gets the delegations
                places = [mount.mountpoint / "files" / str(seed) for mount in order]
                (right / str(seed)).mkdir()
                places[0].mkdir()
                differential = Differential(
                    right / str(seed),
                    places[0],
                    seed,
                    places[1:],
                    users=options.users,
                    clients=bool(options.hosts),
                    catch_up=partial(catch_up_nth, order)
                    if options.hosts and "strict" not in options.hosts
                    else None,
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
