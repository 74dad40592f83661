"""Measures `aspen files history` and `aspen files rollback` for a large folder with few changes.

An ordinary user runs them on a member and on a client. The changes are overwrites, removals and new files.
The time is that of the whole command, without the wait for a moment of the present state, which is up to ten
seconds if somebody has just had one. CPU time is that of the command and all daemons.
"""

import argparse
import os
import resource
import time
from contextlib import closing
from pathlib import Path

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.file_history import take_moment
from tests.support.mount.file_undo import ANN, aspen_files, time_of
from tests.support.mount.users import acting_as
from tools.harness.figures import cpu_s, interleaved, new_samples, report
from tools.harness.fixtures import CLEANUP, new_cluster

QUICK = "--files 30 --rounds 1 --nodes 1"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--per-directory", type=int, default=100)
    parser.add_argument("--changes", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=3)


def fill(top: Path, arguments: argparse.Namespace) -> list[Path]:
    paths = [top / f"{number // arguments.per_directory}/{number}" for number in range(arguments.files)]
    with acting_as(ANN):
        for directory in {path.parent for path in paths}:
            directory.mkdir()
        for path in paths:
            path.write_bytes(os.urandom(100))
    return paths


def make_mistakes(paths: list[Path], count: int) -> None:
    with acting_as(ANN):
        for number, path in enumerate(paths[:: len(paths) // count][:count]):
            if number % 3 == 0:
                path.write_text("oops")
            elif number % 3 == 1:
                path.unlink()
            else:
                path.with_suffix(".new").write_text("oops")


def run(arguments: argparse.Namespace) -> None:
    cluster = new_cluster(arguments.nodes, mode="nowsync")
    for node in cluster:
        node.options = ",".join(filter(None, [node.options, "allow_other,acl"]))
    open_secrets(cluster.start())
    member = cluster[arguments.nodes]
    member.sh(f"install -d -o {ANN} -g {ANN} files/home")
    paths = fill(member.mountpoint / "files/home", arguments)
    make_export(member, "home", "files/home", "--trust", "users")
    client = CLEANUP.enter_context(closing(ClientHost(1, member.network, "allow_other")))
    hosts = {"member": member, "client": client.attach(add_client(member, "home", "desk"))}

    def cpu_so_far_s() -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return commands.ru_utime + commands.ru_stime + cpu_s(client.pid, *(node.pid for node in cluster))

    rows = new_samples()
    for _, name in interleaved(hosts, arguments.rounds):
        host = hosts[name]
        good = time_of(take_moment(member))
        make_mistakes(paths, arguments.changes)
        take_moment(member)
        for verb, *options in ("history", "--limit", "1"), ("rollback", "--before", good, "--delete"):
            begun_cpu_s = cpu_so_far_s()
            begun_s = time.perf_counter()
            result = aspen_files(host, ANN, verb, host.mountpoint / "files/home", *options, "--json").json
            rows[f"{verb} on a {name}"]["elapsed s"].append(time.perf_counter() - begun_s)
            rows[f"{verb} on a {name}"]["CPU s"].append(cpu_so_far_s() - begun_cpu_s)
        assert len(result["entries"]) == arguments.changes, result
    report(arguments, f"{arguments.files:,} files, {arguments.changes} changed", rows)
