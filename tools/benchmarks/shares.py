"""Measures the pages of a share beside a client mount of its folder, both over TLS to one member.

curl downloads and uploads a large file, while `cat` and `cp` do the same on the mount, with an empty cache
and a final sync. The aims are at most 1.5 times as long. A folder of 1,000 names is to show as fast as a
repository's directory with the same names. Needs root.
"""

import argparse
import os
import re
from contextlib import closing
from functools import partial
from typing import Final

from tests.support.forge.gits import git, make
from tests.support.mount.clients import ClientHost, make_export
from tests.support.portable.member import PASSWORD, Member
from tools.benchmarks.clients import MIB, seconds_of, write
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import interleaved, median_ratio, memory_mib, new_samples, report
from tools.harness.fixtures import DEADLINE_S, new_cluster

QUICK = "--mib 2 --rounds 1 --names 10"
PAGE: Final = "the page, ms"
OTHER: Final = "the mount or the repository, ms"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mib", type=int, default=256, help="the size of the large file")
    parser.add_argument("--names", type=int, default=1000, help="how many the folder has")
    parser.add_argument("--rounds", type=int, default=3, help="how often each is measured")


def run(options: argparse.Namespace) -> None:
    cluster = new_cluster(1)
    node = cluster[1]
    member = Member(node)
    node.aspen("account", "add", "ann", "--password-file", "-", stdin=PASSWORD.encode())
    node.aspen("share", "files/team", "--with", "ann", "--write")
    host = CLEANUP.enter_context(closing(ClientHost(1, cluster.network, deadline_s=DEADLINE_S)))
    mounted = host.attach(make_export(node)).mountpoint / "files/team"
    login = {"path": "auth/userpass/login/ann", "data": {"password": PASSWORD}}
    token = node.call("secrets.request", operation="update", **login)["auth"]["client_token"]
    member.browse("/sign-in", token=token)

    work = make(node.base / "work")
    for top in work, node.mountpoint / "files/team":
        (top / "names").mkdir()
        for number in range(options.names):
            (top / f"names/file-{number}.txt").write_text(str(number))
    node.aspen("forge", "create", "app", "--reader", "ann")
    git(work, "add", ".")
    git(work, "commit", "-m", "Add the names")
    git(work, "push", f"{node.mountpoint}/forge/app.git", "main")

    source = node.base / "source"
    stamp = re.findall(r'data-folder="(\w+)"', member.browse("/~files/team"))[0]
    uploads = {
        PAGE: lambda name: member.browse(f"/~files/team?path={name}&folder={stamp}", "-T", str(source)),
        OTHER: lambda name: node.run("sh", "-ec", f"cp {source} {mounted}/{name}; sync {mounted}/{name}"),
    }
    downloads = {
        PAGE: lambda name: member.browse(f"/~files/team/{name}?download", "-o", os.devnull),
        OTHER: lambda name: node.run("sh", "-ec", f"cat {mounted}/{name} > {os.devnull}"),
    }
    listings = {PAGE: "/~files/team/names", OTHER: "/forge/app/-/tree/main/names"}
    rows = new_samples()
    for number, way in interleaved(uploads, options.rounds):
        name = f"large-{number}-{list(uploads).index(way)}"
        write(source, os.urandom(len(MIB)), options.mib)
        rows[f"upload {options.mib} MiB"][way].append(1e3 * seconds_of(partial(uploads[way], name)))
        with (mounted / name).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        rows[f"download {options.mib} MiB"][way].append(1e3 * seconds_of(partial(downloads[way], name)))
    for _, way in interleaved(listings, 5 * options.rounds):
        listing_s = seconds_of(partial(member.browse, listings[way]))
        rows[f"list {options.names:,} names"][way].append(1e3 * listing_s)
    table = {title: {**row, "ratio": median_ratio(row[PAGE], row[OTHER])} for title, row in rows.items()}
    report(options, "a share", table)
    print(f"\nThe member's anonymous memory is {memory_mib(node.pid):.0f} MiB.")
