"""Runs the workloads of `files` on a follower of three nodes, beside other replicated file systems.

    tools/bench cluster --only create,rename:500 gluster juicefs

It starts a node alone, a cluster with wsync, a cluster with nowsync, and each PEER, all on this machine. The
workloads *_2hosts run on both followers, and *_leader on a follower and the leader.

With wsync, close and rename wait for the disks of a quorum, whereas GlusterFS syncs nothing then. The
workloads *_fsync compare like with like: their program calls fsync on every file system.
"""

import argparse
from pathlib import Path

from tools.benchmarks import files
from tools.harness.fixtures import new_cluster, new_mount, scratch, start_peer

QUICK = "--rounds 1 --scale 0.05 --cap 0.1 --only create,create_2hosts,append_leader"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("peers", nargs="*", metavar="PEER", help="gluster, juicefs or seaweedfs")
    parser.add_argument(
        "--before", type=Path, metavar="SOURCE_DIR", help="also a follower that runs this code"
    )
    parser.add_argument("--leader", action="store_true", help="also the leader's mount, with wsync")
    parser.add_argument("--disk", action="store_true", help="also the file system of --scratch")
    files.add_workload_arguments(parser)


def run(arguments: argparse.Namespace) -> None:
    directories = {"alone": str(new_mount().start().mountpoint / "files")}
    clusters = {mode: new_cluster(mode=mode).start() for mode in ("wsync", "nowsync")}
    if arguments.before:
        clusters["before"] = new_cluster(source=arguments.before).start()
    for label, cluster in clusters.items():
        directories[label] = ",".join(str(cluster[number].mountpoint / "files") for number in (2, 3, 1))
    if arguments.leader:
        directories["leader"] = str(clusters["wsync"][1].mountpoint / "files")
    if arguments.disk:
        directories["disk"] = str(scratch())
    directories |= {peer: str(start_peer(peer).path) for peer in arguments.peers}
    others = [label for label in ("alone", "before", *arguments.peers) if label in directories]
    files.compare(
        arguments, directories, [f"{mode}/{one}" for one in others for mode in ("wsync", "nowsync")]
    )
    for label, cluster in clusters.items():
        if cluster.leader() is not cluster[1]:
            print(f"the leader of {label} has changed, so its figures do not count")
