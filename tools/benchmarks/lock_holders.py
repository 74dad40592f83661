"""Measures what idle holders of `aspen lock` cost a node.

Each holder is the claim that the command uses, with its own name, connection and lease. All run in one
process, which saves a thousand interpreters. Prints the daemon's share of a core and its memory.
"""

import argparse
import multiprocessing
import threading
import time
from pathlib import Path

from aspenfs.client.locks import LockClaim
from aspenfs.console.options import GlobalOptions
from aspenfs.host import descriptors
from tools.harness.figures import cpu_s, memory_mib, report
from tools.harness.fixtures import new_cluster

QUICK = "--holders 0 10 --seconds 0.5"


def measure(
    state: Path, pid: int, holders: list[int], ttl_s: int, seconds: float
) -> dict[int, dict[str, float]]:
    settings, claims, rows = GlobalOptions(str(state), 30), list[LockClaim](), {}
    for count in holders:
        while len(claims) < count:
            claims.append(LockClaim(settings.client, b"locks/job/%d/" % len(claims), b"", ttl_s * 1000))
            changed = threading.Event()
            claims[-1].start(changed.set)
            changed.wait()
        before = cpu_s(pid)
        time.sleep(seconds)
        percent = round(100 * (cpu_s(pid) - before) / seconds, 1)
        lost = sum(claim.failure is not None or claim.spent > 0.8 for claim in claims)
        rows[count] = {"% of a core": percent, "RssAnon MiB": memory_mib(pid), "lost": lost}
    return rows


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--holders", type=int, nargs="+", default=[0, 100, 1000])
    parser.add_argument("--ttl", type=int, default=15, help="seconds")
    parser.add_argument("--seconds", type=float, default=9)


def run(arguments: argparse.Namespace) -> None:
    (node := new_cluster(1)[1]).init()
    descriptors.raise_limit()
    with multiprocessing.get_context("fork").Pool(1) as pool:  # the holders end with that process
        rows = pool.apply(
            measure, (node.state, node.pid, arguments.holders, arguments.ttl, arguments.seconds)
        )
    report(arguments, "holders", rows)
