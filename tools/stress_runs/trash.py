"""Lets Redis save 2 MiB every second on a follower with a small disk, while the trash is on.

    tools/stress trash
    tools/stress trash --no-expire-early     fills the disk, as release 0.6.0 did

Each save replaces dump.rdb by a rename, so ten minutes leave more in the trash than the disk of 1 GiB holds.
Neither Redis nor a second writer may get an error. At the end a deleted file and all versions of a small
document must still be in the trash, and the newest replaced dump must load. Redis comes from conda-forge
unless it is on the PATH.
"""

import argparse
import json
import os
import shutil
import subprocess
import time
from collections import Counter
from pathlib import Path

from aspenfs.limits import KIB, MIB
from tests.support.mount.clusters import Cluster, Node
from tests.support.waiting import wait_for
from tools.harness import conda
from tools.harness.fixtures import CLEANUP, new_cluster, scratch

QUICK = "--minutes 0.1"
DUMP_BYTES = 2 * MIB
EDITS = 3  # of the small document


class Redis:
    """A server that listens only on a Unix socket, and saves on request."""

    def __init__(self, directory: Path) -> None:
        server = Path(shutil.which("redis-server") or conda.installed("redis-server", "7.2"))
        socket = scratch() / "redis.sock"
        self._client = [server.with_name("redis-cli"), "-s", socket]
        command = [server, "--port", "0", "--unixsocket", socket, "--dir", directory, "--save", ""]
        process = CLEANUP.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        CLEANUP.callback(process.kill)
        assert wait_for(lambda: self.ask("ping") == "PONG"), "Redis has not started"

    def ask(self, *words: str, stdin: bytes = b"") -> str:
        done = subprocess.run([*self._client, *words], input=stdin, capture_output=True, timeout=120)
        return (done.stdout + done.stderr).decode().strip()


def give_small_disk(node: Node) -> None:
    image = scratch() / "disk"
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", image, "1G"], check=True, stdout=subprocess.DEVNULL)
    node.state.mkdir()
    subprocess.run(["mount", "-o", "loop", image, node.state], check=True)
    node.releases.append(lambda: subprocess.run(["umount", "-l", node.state], check=True))
    (node.state / "lost+found").rmdir()
    node.state.chmod(0o700)


def write_once(redis: Redis, other: Path) -> list[str]:
    """Lets both writers work, and returns their errors. Random bytes keep the dumps from sharing chunks."""
    answers = redis.ask("-x", "set", "data", stdin=os.urandom(DUMP_BYTES)), redis.ask("save")
    failures = [f"Redis: {answer}" for answer in answers if answer != "OK"]
    try:
        with other.open("wb", buffering=0) as file:
            file.write(os.urandom(64 * KIB))
            os.fsync(file.fileno())
    except OSError as error:
        failures.append(f"the other writer: {error.strerror}")
    return failures


def keep_saving(cluster: Cluster, node: Node, saves: int) -> bool:
    """Returns whether all saves have succeeded."""
    redis = Redis(node.mountpoint / "files/redis")
    least_free = shutil.disk_usage(node.state).free
    began_s = time.monotonic()
    for count in range(1, saves + 1):
        if failures := write_once(redis, node.mountpoint / "files/other"):
            print(f"save {count} has failed: {'; '.join(failures)}")
            return False
        free = shutil.disk_usage(node.state).free
        least_free = min(least_free, free)
        if count % 30 == 0 or count == saves:
            cluster.extend()
            progress = f"{count} saves in {time.monotonic() - began_s:.0f} s"
            print(f"{progress}: {free // MIB} MiB free, and never less than {least_free // MIB}", flush=True)
        time.sleep(max(0.0, began_s + count - time.monotonic()))
    return True


def check_trash(node: Node) -> None:
    kept = Counter(item["path"] for item in json.loads(node.aspen("trash", "list", "--json"))["items"])
    print(f"the trash has {kept['files/redis/dump.rdb']} dumps")
    assert (kept["files/deleted"], kept["files/notes"]) == (1, EDITS), kept
    node.sh("mkdir files/restored; aspen trash restore files/redis/dump.rdb --to files/restored/dump.rdb")
    assert Redis(node.mountpoint / "files/restored").ask("strlen", "data") == str(DUMP_BYTES)
    node.aspen("check")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--no-expire-early", action="store_true", help="turn that setting off")


def run(arguments: argparse.Namespace) -> int:
    cluster = new_cluster(3)
    node = cluster[3]
    give_small_disk(node)
    assert cluster.start().wait_leader() is not node
    node.aspen("trash", "keep", "7d")
    if arguments.no_expire_early:
        node.aspen("trash", "expire-early", "off")
    node.sh("mkdir files/redis; echo text | tee files/deleted > files/notes; rm files/deleted")
    for _ in range(EDITS):
        node.sh("sed -i s/$/./ files/notes")
    if not keep_saving(cluster, node, round(60 * arguments.minutes)):
        print(node.sh("aspen status", check=False))
        return 1
    check_trash(node)
    print("no writer got an error")
    return 0
