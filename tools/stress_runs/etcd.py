"""The same random requests and the same stock clients against a real etcd and against `-o etcd=`.

Answers must be equal, apart from revision numbers and the differences that docs/reference/etcd.md lists. It
needs FUSE, and `etcd` and `etcdctl` on the PATH; the parts `node`, `go` and `patroni` need npm, micromamba
and PostgreSQL, and `hosts` needs network namespaces. The parts `java` and `restarts` use jetcd, and are left
out without Java 25 and Maven.
"""

import argparse
import random
from collections.abc import Iterator

from tools.stress_runs.etcd_comparison import clients, hosts, intended, patroni, restarts, servers
from tools.stress_runs.etcd_comparison.comparison import ROUND_REQUESTS, Comparison

ALONE = {"hosts": hosts, "patroni": patroni, "restarts": restarts}  # the parts without a real etcd
PARTS = ("requests", *clients.NAMES, *ALONE)
JAVA_PARTS = ("java", "restarts")
QUICK = "--rounds 3 --parts requests etcdctl"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="only these")
    parser.add_argument("--rounds", type=int, default=100, help=f"of {ROUND_REQUESTS} random requests each")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a fresh one")
    parser.add_argument(
        "--two-etcds", action="store_true", help="check the run itself: a second etcd takes our place"
    )


def run(arguments: argparse.Namespace) -> int:
    if not clients.has_java() and any(part in JAVA_PARTS for part in arguments.parts):
        print("jetcd is left out, because java or mvn is not on the PATH")
        arguments.parts = [part for part in arguments.parts if part not in JAVA_PARTS]
    count = 0
    for finding in _findings(arguments):
        print(f"FINDING {finding}")
        count += 1
    print(f"findings: {count}")
    return 1 if count else 0


def _findings(arguments: argparse.Namespace) -> Iterator[str]:
    if parts := [part for part in arguments.parts if part not in ALONE]:
        etcd = servers.etcd()
        other, mount = (servers.etcd(), None) if arguments.two_etcds else servers.aspenfs()
        if mount is None:
            other.ask("kv/put", {"key": b"so that its revisions have other numbers"})
        for part in parts:
            if part != "requests":
                yield from clients.findings(part, etcd, other)
                continue
            comparison = _compare(etcd, other, arguments.seed, arguments.rounds)
            for kind in intended.unlisted(comparison.counts) if mount else comparison.counts:
                yield f"{kind} ({comparison.counts[kind]} times){comparison.examples[kind]}"
            if mount:
                yield from intended.outdated(comparison.counts)
        if mount and "Traceback" in (log := mount.new_log()):
            yield f"the daemon logged a traceback:\n{log[-5000:]}"
    for name, part in ALONE.items():
        if name in arguments.parts and not arguments.two_etcds:
            yield from part.findings()


def _compare(etcd: servers.Server, other: servers.Server, seed: int, rounds: int) -> Comparison:
    print(f"seed {seed}")
    comparison = Comparison(etcd, other)
    comparison.edges()
    for number in range(rounds):
        comparison.round(random.Random(f"{seed}/{number}"))
    print("compared:", ", ".join(f"{count} {path}" for path, count in comparison.sent.most_common()))
    return comparison
