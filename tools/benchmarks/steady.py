"""Measures whether the memory of a busy member levels off, under a load whose stored data hardly grows.

    tools/bench steady --minutes 60

Each round uses new names. In `files/` and in `kv/` it creates a file, locks it, and renames it over an old
one. It looks for three absent names, writes and reads a secret, makes and uses a token that soon expires, and
publishes a message to a topic that keeps a hundred. With `--nodes 3` the rounds run on a follower.
With `--dense`, each tenth round also overwrites a large file and a large key, runs a job, and pushes by path.

The daemon's tables fill by rounds, not by minutes (docs/dev/design/memory.md), so a slow machine needs
longer. After Ctrl-C, the samples so far are reported.
"""

import argparse
import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path

from aspenfs.client import Client
from tests.support.mount.clusters import Node
from tests.support.mount.mounting import SETUP_OPTIONS, find_keeper, joined_options
from tests.support.mount.networks import free_port
from tools.harness.dispatch import CLEANUP, STOPPED
from tools.harness.figures import cell, family_mib, memory_mib, report
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.vault_comparison.servers import Server

QUICK = "--minutes 0.05 --sample-rounds 10"
KEPT_NAMES = 8  # in each directory
KEPT_MESSAGES = 100
TOKEN_TTL = "20s"
DENSE_ROUNDS = 10  # of which one has the large writes
LARGE_BYTES = 1_000_000


class Load:
    """The last node of a new cluster, and the rounds that it serves."""

    def __init__(self, nodes: int, options: str = "") -> None:
        cluster = new_cluster(nodes)
        self.node = cluster[nodes]
        self.server = Server(free_port())
        self.node.options = joined_options(options, f"http=127.0.0.1:{self.server.port}")
        cluster.start()
        made = self.server.ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)
        self.root_token = made["root_token"]
        for node in cluster:
            node.catch_up()
            node.aspen("secrets", "unseal", stdin=made["keys"][0].encode())
        self.node.aspen("topic", "create", "jobs", "--max-messages", str(KEPT_MESSAGES))
        for tree in ("files", "kv", "secrets/secret"):
            (self.node.mountpoint / tree / "work").mkdir()

    def run_round(self, number: int) -> None:
        top = self.node.mountpoint
        kept_name = str(number % KEPT_NAMES)
        for tree in ("files", "kv"):
            replace(top / tree / "work" / kept_name, number)
        for tree in ("files", "kv", "secrets/secret"):
            assert not (top / tree / f"absent{number}").exists()
        secret = top / "secrets/secret/work" / kept_name
        secret.write_text(str(number))
        assert secret.read_text() == str(number)
        made = self.server.ask(
            "POST", "auth/token/create", self.root_token, policies=["default"], ttl=TOKEN_TTL
        )
        self.server.ask("GET", "auth/token/lookup-self", made["auth"]["client_token"])
        with (top / "topics/jobs/publish").open("a") as topic:
            topic.write(f"job {number}\n")


class DenseLoad(Load):
    """Adds large values, jobs and pushes. Their histories grow on the disk, up to their limits."""

    def __init__(self, nodes: int) -> None:
        super().__init__(nodes, SETUP_OPTIONS)
        self.node.aspen("topic", "create", "queue", "--queue")
        self.node.aspen("forge", "create", "app")
        self.queue = CLEANUP.enter_context(Client(self.node.state)).topic("queue")
        self.git = f"git -C {scratch()} -c user.name=me -c user.email=me@example.net"
        self.node.sh(f"{self.git} init -b main")

    def run_round(self, number: int) -> None:
        super().run_round(number)
        if number % DENSE_ROUNDS:
            return
        top = self.node.mountpoint
        for tree in ("files", "kv"):
            (top / tree / "work/large").write_bytes(os.urandom(LARGE_BYTES))
        self.queue.publish(f"job {number}")
        for job in self.queue.consume("workers"):
            self.queue.ack(job)
            break
        self.node.sh(f"{self.git} commit --allow-empty -m {number}; {self.git} push {top}/forge/app.git main")


def replace(path: Path, number: int) -> None:
    new = path.with_name(f"new{number}")
    with new.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(str(number))
    new.rename(path)


def memory(node: Node) -> dict[str, float]:
    """Returns MiB by kind. Mapped files are the state and the libraries, which Linux can drop from memory."""
    return {
        "daemon": memory_mib(node.pid),
        "all processes": family_mib(find_keeper(node.state)),
        "shared": memory_mib(node.pid, field="RssShmem"),
        "mapped files": memory_mib(node.pid, field="RssFile"),
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--dense", action="store_true", help="add large values, jobs and pushes")
    parser.add_argument("--sample-rounds", type=int, default=5000, help="between two samples")


def run(arguments: argparse.Namespace) -> None:
    load = DenseLoad(arguments.nodes) if arguments.dense else Load(arguments.nodes)
    rows = {0: {"minutes": 0.0, **memory(load.node)}}
    began_s = time.monotonic()
    rounds = 0
    is_over = False
    with suppress(*STOPPED):
        while not is_over:
            rounds += 1
            load.run_round(rounds)
            minutes = (time.monotonic() - began_s) / 60
            is_over = minutes >= arguments.minutes
            if is_over or rounds % arguments.sample_rounds == 0:
                rows[rounds] = {"minutes": minutes, **memory(load.node)}
                print(f"{rounds:,} rounds: {cell(rows[rounds]['daemon'])} MiB")
    report(arguments, "MiB after rounds", rows)
