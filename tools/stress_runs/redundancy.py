"""Changes and damages members whenever the status allows it, beside writers of files and git.

    tools/stress redundancy --seed 3

A round takes these steps in a random order: join, promote, demote, remove, shrink to one member, reboot, lose
a disk, flip a bit and run `aspen check`, and slow a link during a bulk write. Damage comes only while the
status shows three complete voters.

Whenever the status allows the next step, the disk of each voter must hold all files that were acknowledged
before. At the end each member must read every acknowledged file and commit. A seed fixes the steps and the
data, but not the timing. Needs root and network namespaces.
"""

import argparse
import hashlib
import itertools
import json
import os
import random
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

from aspenfs.limits import KIB, MIB
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster, Ended, Node
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import HostNetwork
from tests.support.waiting import wait_for
from tools.harness.fixtures import CLEANUP, new_cluster, scratch
from tools.harness.sources import add_release_option

QUICK = "--rounds 1"
HOSTS = 4
BLOCK_BYTES = 256 * KIB  # each block of a file begins with a label, by which it is found on a disk
LABEL = re.compile(rb"<block [\w-]+ \d+>")
BULK_BLOCKS = 32 * MIB // BLOCK_BYTES
SLOW_MBIT = 20  # a bulk write outruns it by over ten seconds, and the steady writers do not
WRITE_PAUSE_S = 1.0
READY_S = 120  # for the status to allow the next step


def labels_on_disk(node: Node) -> Iterator[tuple[bytes, Path, int]]:
    """Yields each label in a member's chunks, with its file and offset. The daemon has no part in that."""
    for segment in sorted(node.state.glob("blobs/*.segment")):
        with suppress(FileNotFoundError):  # it was compacted
            for found in LABEL.finditer(segment.read_bytes()):
                yield found[0], segment, found.start()


class Files:
    """Writes files, and records those whose fsync has succeeded."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._numbers = itertools.count()
        self.digests: dict[str, str] = {}  # SHA-256, by name
        self.labels: list[bytes] = []

    def write(self, node: Node, blocks: int = 1) -> None:
        name = f"file-{next(self._numbers)}"
        rng = random.Random(f"{self._seed} {name}")
        labels = [f"<block {name} {index}>".encode() for index in range(blocks)]
        data = b"".join(label + rng.randbytes(BLOCK_BYTES - len(label)) for label in labels)
        options = f"bs={BLOCK_BYTES}", "iflag=fullblock", "conv=fsync", "status=none"
        node.run("dd", f"of={node.mountpoint}/files/{name}", *options, stdin=data, timeout_s=READY_S)
        self.digests[name] = hashlib.sha256(data).hexdigest()
        self.labels += labels

    def verify(self, node: Node) -> None:
        lines = [f"{digest}  {node.mountpoint}/files/{name}\n" for name, digest in self.digests.items()]
        node.run("sha256sum", "--check", "--quiet", stdin="".join(lines).encode(), timeout_s=READY_S)


class Commits:
    """Commits on the local disk, and records the commits whose push has succeeded."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._work = scratch()
        self.pushed: list[str] = []
        subprocess.run(["git", "init", "-q", "-b", "main", self._work], check=True)

    def write(self, node: Node) -> None:
        (self._work / "data").write_bytes(self._rng.randbytes(32 * KIB))
        script = f"""
            cd {self._work}
            git add data
            git -c user.name=writer -c user.email=writer@example.net commit -qm more
            git push -q {node.mountpoint}/forge/app.git main
            git rev-parse HEAD
        """
        self.pushed.append(node.sh(script).strip())

    def verify(self, node: Node) -> None:
        clone = scratch()
        node.sh(f"git clone -q --mirror --no-local forge/app.git {clone}; git -C {clone} fsck --full")
        lost = set(self.pushed) - set(node.sh(f"git -C {clone} rev-list main").split())
        assert not lost, f"{node} lacks the commits {lost}"


class Writer(threading.Thread):
    """Writes on each of `members` in turn, also on one that is about to fail."""

    def __init__(self, write: Callable[[Node], None], members: list[Node]) -> None:
        super().__init__(daemon=True)
        self._write = write
        self._members = members
        self._is_over = threading.Event()
        self.acknowledged = 0

    def run(self) -> None:
        for turn in itertools.count():
            if self._is_over.wait(WRITE_PAUSE_S):
                return
            members = list(self._members)
            try:
                self._write(members[turn % len(members)])
                self.acknowledged += 1
            except Ended as error:
                print(f"       not acknowledged: {str(error).strip().splitlines()[-1]}")

    def stop(self) -> None:
        self._is_over.set()
        self.join()


class Operator:
    """Takes the steps. Each one first takes any others that it needs, and ends when the status allows."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        self._began_s = time.monotonic()
        self.members = [cluster[1]]  # those that run
        self._voters = [cluster[1]]
        self.files = Files(seed)
        self.commits = Commits(seed)
        self.writers = [Writer(one.write, self.members) for one in (self.files, self.commits)]
        self.findings = 0

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began_s:4.0f} s {text}")

    def report(self, finding: object) -> None:
        self.findings += 1
        self.say(f"FINDING: {finding}")

    def play_round(self) -> None:
        planned = [self.join, self.promote, self.demote, self.remove, self.shrink, self.reboot]
        steps = [*planned, self.lose_disk, self.flip_bit, self.slow_link]
        self._rng.shuffle(steps)
        before = [writer.acknowledged for writer in self.writers]
        for step in steps:
            step()
        for writer, count in zip(self.writers, before, strict=True):
            assert writer.is_alive(), "a writer has crashed"
            assert writer.acknowledged > count, "a writer has had no success in a whole round"

    # --- the steps ---

    def join(self, as_learner: bool = False) -> None:
        if len(self.members) == HOSTS:
            self.remove()
        node = next(node for node in self._cluster if node not in self.members)
        self.say(f"{node} joins as a {'learner' if as_learner else 'voter'}")
        self._slow_only(None)  # a copy of all data would take minutes
        node.join(self._cluster.ticket(), *(["--learner"] if as_learner else []))
        self.members.append(node)
        if not as_learner:
            self._voters.append(node)
        self._wait_for_status()

    def promote(self) -> None:
        if not self._learners():
            self.join(as_learner=True)
        node = self._rng.choice(self._learners())
        self._change("promote", node)
        self._voters.append(node)
        self._wait_for_status()

    def demote(self, node: Node | None = None) -> None:
        self._have_voters(2)
        node = node or self._rng.choice(self._voters)
        self._change("demote", node)
        self._voters.remove(node)
        self._wait_for_status()

    def remove(self, node: Node | None = None) -> None:
        if node is None:
            self._have_voters(2)
            node = self._rng.choice(self.members)
        self._change("remove", node)
        self._erase(node)
        self._wait_for_status()

    def shrink(self) -> None:
        """Retires all members but one, so that whatever this one lacks is lost."""
        last = self._rng.choice(self._voters)
        for node in [node for node in self.members if node is not last]:
            if node in self._voters:
                self.demote(node)
            self.remove(node)

    def reboot(self) -> None:
        node = self._victim("is off during a bulk write")
        self._power_off(node)
        self.files.write(self._other_than(node), BULK_BLOCKS)
        node.start()
        self.members.append(node)
        self._wait_for_status()

    def lose_disk(self) -> None:
        node = self._victim("loses its disk")
        self._erase(node)
        self._cluster.wait_leader()
        self._change("remove", node)
        self._wait_for_status()

    def flip_bit(self) -> None:
        node = self._victim("has a bit flipped")
        acknowledged = set(self.files.labels)
        places = [place for label, *place in labels_on_disk(node) if label in acknowledged]
        # `choice` would draw more or fewer bits by the number of places, which depends on the timing.
        segment, offset = places[int(self._rng.random() * len(places))]
        with segment.open("r+b") as file:
            # This spoils the label, so the disk holds the block again only after a repair.
            os.pwrite(file.fileno(), bytes([ord("<") ^ 1]), offset)
        node.aspen("check")
        self._wait_for_status()

    def slow_link(self) -> None:
        """The link stays slow until another one is slowed, or a host joins."""
        node = self._victim(f"is slowed to {SLOW_MBIT} Mbit/s during a bulk write")
        self._slow_only(node)
        self.files.write(self._other_than(node), BULK_BLOCKS)
        self._wait_for_status()

    # --- their parts ---

    def _slow_only(self, slow: Node | None) -> None:
        for node in self._cluster:
            self._cluster.network.limit(node.number, SLOW_MBIT if node is slow else 0)

    def _learners(self) -> list[Node]:
        return [node for node in self.members if node not in self._voters]

    def _other_than(self, node: Node) -> Node:
        return self._rng.choice([other for other in self.members if other is not node])

    def _have_voters(self, count: int) -> None:
        while len(self._voters) < count:
            if self._learners():
                self.promote()
            else:
                self.join()

    def _victim(self, fate: str) -> Node:
        self._have_voters(3)
        node = self._rng.choice(self._voters)
        self.say(f"{node} {fate}")
        return node

    def _change(self, act: str, node: Node) -> None:
        self.say(f"{node} is {act}d")
        self._other_than(node).insist("member", act, f"n{node.number}")

    def _power_off(self, node: Node) -> None:
        self.members.remove(node)
        node.kill()
        node.pid = 0
        while node.is_mounted():
            node.run("umount", "--lazy", "--no-canonicalize", str(node.mountpoint))

    def _erase(self, node: Node) -> None:
        self._power_off(node)
        shutil.rmtree(node.state)
        if node in self._voters:
            self._voters.remove(node)

    def _wait_for_status(self) -> None:
        """Waits on a random member as the manual says, and then checks the voters' disks."""
        acknowledged = set(self.files.labels)
        node = self._rng.choice(self.members)
        is_allowed = wait_for(lambda: self._is_allowed(node), READY_S)
        assert is_allowed, f"the status allows no next step:\n{node.aspen('status', check=False).decode()}"
        for voter in self._voters:
            missing = set(acknowledged)
            for _ in range(2):  # compaction can move a chunk past one search
                if missing:
                    missing -= {label for label, _, _ in labels_on_disk(voter)}
            if missing:
                lack = f"{voter} lacks {len(missing)} of {len(acknowledged)} acknowledged blocks"
                self.report(f"the status of {node} allows the next step, but the disk of {lack}")

    def _is_allowed(self, node: Node) -> bool:
        done = node.run(str(BIN / "aspen"), "status", "--json", "--wait", "20s", check=False)
        if done.returncode:
            return False
        rows = json.loads(done.stdout)["daemon"]["members"]
        shown = {row["name"] for row in rows if row["role"] in ("leader", "voter")}
        return shown == {f"n{voter.number}" for voter in self._voters}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--rounds", type=int, default=2)
    add_release_option(parser)


def run(arguments: argparse.Namespace) -> int:
    print(f"seed {arguments.seed}")
    release = arguments.release and CLEANUP.enter_context(closing(releases.Release(arguments.release)))
    cluster = new_cluster(HOSTS, HostNetwork(HOSTS))
    if release:
        for node in cluster:
            release.used_by(node)
    first = cluster[1]
    first.init()
    first.aspen("forge", "create", "app")
    operator = Operator(cluster, arguments.seed)
    operator.files.write(first)  # so that even the first step has a bit to flip
    for writer in operator.writers:
        writer.start()
    try:
        for _ in range(arguments.rounds):
            operator.play_round()
    except AssertionError as error:
        operator.report(f"{error}\n{cluster.describe()}")
    finally:
        for writer in operator.writers:
            writer.stop()
    for node, written in itertools.product(operator.members, (operator.files, operator.commits)):
        try:
            written.verify(node)
        except AssertionError as error:
            operator.report(error)
    size = f"{len(operator.files.labels) * BLOCK_BYTES // MIB} MiB"
    counts = f"{len(operator.files.digests)} files with {size} and {len(operator.commits.pushed)} commits"
    operator.say(f"read {counts} on {len(operator.members)} members: {operator.findings} findings")
    return int(operator.findings > 0)
