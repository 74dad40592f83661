"""Takes continuous backups of three busy members through kills, outages of the store and jumps of the clock.

    tools/stress backups --seed 1                   chunks on the disks, then in a bucket
    tools/stress backups --seed 1 --omit-change     must fail: the daemons overlook one key

Each member writes to files, keys, secrets, a repository, a topic and the hooks. Points go into SeaweedFS
every two seconds, with a period of 20 seconds, so they expire after about half a minute. Each point must have
the state hash of its read view, all its chunks, and every write that was acknowledged before it began. That
is checked when it appears, and for all kept points at the end; after each fault they must have their parts.
Then all three hosts are destroyed, and a new one must get everything back from the bucket.
"""

import argparse
import os
import random
import re
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import trio

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.crypto.age.keys import secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from tests.support.backup.points import read_point
from tests.support.mount.clusters import Ended, Node
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.object_store.locked import locked_bucket
from tests.support.object_store.servers import BUCKET, SeaweedFS
from tests.support.waiting import wait_for
from tools.harness.dispatch import ROOT
from tools.harness.fixtures import new_cluster, scratch

QUICK = "--rounds 1 --chunks disks"
EVERY_S = 2
PERIOD_S = 20
PATIENCE_S = 180  # for the next point after a fault
# A run that outlasts the period uploads everything again. If the data grew with the time and not with the
# points, each slow run would make the next one slower still.
WRITES_A_POINT = 15
STATIC_KEYS = 200  # of 4 KiB each, so that most blocks stay unchanged from run to run
OMITTED_KEY = f"static/{STATIC_KEYS // 2}"
_SECRET = bytes(range(1, 33))
IDENTITY = X25519Identity(_SECRET)

PUT = "dd status=none bs=1M iflag=fullblock conv=fsync of="  # unlike the shell, it reports a failed close(2)
HOOK = 'events = ["forge.issue.*"]\ntopic.name = "log"'
# For each tree, a script that stores the word $T, and one that prints all stored words.
SCRIPTS = {
    "files": (f"(echo $T; head -c $SIZE /dev/urandom) | {PUT}files/$T", "head -qn1 files/w*"),
    "kv": (f"echo $T | {PUT}kv/$T", "cat kv/w*"),
    "secrets": (f"echo $T | {PUT}secrets/secret/$T", "cat secrets/secret/w*"),
    "topics": (f"echo $T | {PUT}topics/log/publish oflag=append conv=notrunc", "aspen topic consume log"),
    "forge": ("git -C forge/app.git branch $T main", "git -C forge/app.git branch"),
    "hooks": (f"echo '{HOOK}' | {PUT}cluster/hooks/$T.toml", "ls cluster/hooks"),
}
WEIGHTS = {"files": 8, "kv": 5, "secrets": 3, "topics": 3, "forge": 2, "hooks": 1}


class Write(NamedTuple):
    """An acknowledged write. A secret is encrypted, so a point proves it by reaching its `revision`."""

    tree: str
    word: str
    acknowledged_s: float
    revision: int


class Finding(Exception):
    pass


class Trial:
    def __init__(self, stack: ExitStack, seed: int, chunks: str, *, omits_change: bool) -> None:
        self.seed = seed
        self.randomness = random.Random(seed)
        self.store = stack.enter_context(SeaweedFS())
        is_locked = chunks == "bucket"  # so that both kinds of bucket take backups
        opened = locked_bucket(self.store, "backups") if is_locked else self.store.bucket("backups")
        self.bucket = stack.enter_context(opened)
        self.directory = scratch(stack=stack)
        self.set_clock(0)
        self.cluster = new_cluster(4, stack=stack)
        self.spare = self.cluster.nodes.pop(4)
        stack.callback(self.spare.close)
        self.spare.extra.update(self.store.environment)
        for node in self.cluster:
            node.environment["PYTHONPATH"] += f":{ROOT}/tests/support/backup/observed"
            node.extra.update(self.store.environment, ASPEN_OBSERVED=str(self.directory))
            node.extra["ASPEN_OMITTED_KEY"] = f"k/{OMITTED_KEY}" if omits_change else ""
            node.options = "cache_bytes=16M" if chunks == "bucket" else ""
        self.cluster[1].init(*(["--chunks", f"s3://{BUCKET}/chunks"] if chunks == "bucket" else []))
        self.writes: list[Write] = []
        self.checked: dict[fmt.PointName, set[str]] = {}  # the names of each checked point's parts
        self.parts: dict[str, bytes] = {}  # all that were read, by name

    def prepare(self) -> None:
        first = self.cluster.start()[1]
        shares = self.directory / "shares"
        first.aspen("secrets", "init", "--output", str(shares))
        for node in self.cluster:
            self.unseal(node)
        first.sh(
            f"""mkdir topics/log forge/app.git kv/static
            for number in $(seq {STATIC_KEYS}); do head -c 4096 /dev/urandom > kv/static/$number; done
            git init -q -b main files/app && cd files/app
            git -c user.name=me -c user.email=me@example.net commit -q --allow-empty -m first
            git push -q ../../forge/app.git main"""
        )
        options = (
            "--encrypt-to",
            str(IDENTITY.recipient),
            "--every",
            f"{EVERY_S}s",
            "--period",
            f"{PERIOD_S}s",
        )
        first.aspen("backup", "continuous", self.bucket.url, *options)

    def unseal(self, node: Node) -> None:
        node.catch_up()
        node.aspen("secrets", "unseal", stdin=(self.directory / "shares").read_bytes())

    # --- writers ---

    @contextmanager
    def writing(self) -> Iterator[None]:
        stop = threading.Event()
        threads = [threading.Thread(target=self._write, args=(node, stop)) for node in self.cluster]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def _write(self, node: Node, stop: threading.Event) -> None:
        randomness = random.Random(f"{self.seed} {node.number}")
        while not stop.wait(randomness.uniform(0, 0.8)):
            (tree,) = randomness.choices(list(WEIGHTS), list(WEIGHTS.values()))
            word = f"w{randomness.getrandbits(64):016x}"
            size = randomness.choice([0, 3000, 3000, 50_000, 200_000])
            with suppress(Ended, errors.AspenError):  # its member is dead or sealed, so nothing is promised
                # The data of `churn` is garbage at once, also while a run still needs it.
                node.sh(f"head -c 100000 /dev/urandom | {PUT}files/churn{node.number}")
                if len(self.writes) > WRITES_A_POINT * (len(self.checked) + 1):
                    continue
                node.sh(f"set -o pipefail; T={word} SIZE={size}\n{SCRIPTS[tree][0]}")
                revision = node.call("sync") if tree == "secrets" else 0
                self.writes.append(Write(tree, word, time.monotonic(), revision))

    # --- faults ---

    def state(self) -> dict:
        return self.cluster.living[0].call("backup.continuous")

    def working_member(self) -> Node:
        """Returns it at a random moment of its cycle."""
        time.sleep(self.randomness.uniform(0, EVERY_S))
        return self.cluster[int(self.state()["member"].removeprefix("n"))]

    def kill_member(self) -> None:
        node = self.working_member()
        node.kill()
        self.await_points(2)
        node.start()
        if self.randomness.random() < 0.5:  # or else it works while it is sealed
            self.unseal(node)

    def freeze_member(self) -> None:
        """Its uploading process goes on with what it has, and the member returns as the former one."""
        node = self.working_member()
        node.pause()
        self.await_points(2)
        node.resume()

    def kill_uploader(self) -> None:
        daemon = self.working_member().pid
        for listing in Path(f"/proc/{daemon}/task").glob("*/children"):
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread or the child has just ended
                for pid in listing.read_text().split():
                    if b"backup.continuous.process" in Path(f"/proc/{pid}/cmdline").read_bytes():
                        os.kill(int(pid), signal.SIGKILL)

    def kill_store(self) -> None:
        self.working_member()
        self.store.stop()
        time.sleep(self.randomness.uniform(1, 8))
        self.store.start()

    def jump_clock(self) -> None:
        for direction in self.randomness.sample([-1, 1], 2):
            self.set_clock(direction * self.randomness.randrange(PERIOD_S // 2, 5 * PERIOD_S))
            self.await_points(2)
        self.set_clock(0)

    def set_clock(self, shift_s: int) -> None:
        (draft := self.directory / "clock.new").write_text(str(shift_s))
        draft.replace(self.directory / "clock")

    # --- checks ---

    def names(self, prefix: str) -> list[str]:
        names: list[str] = []
        while page := trio.run(self.bucket.list, prefix, names[-1] if names else ""):
            names += [listed.name for listed in page]
        return names

    def points(self) -> list[fmt.PointName]:
        return sorted(map(fmt.parse_point_name, self.names(fmt.POINTS)))

    def await_points(self, count: int) -> None:
        """Checks each new point, until `count` have begun after this call."""
        called_s = time.monotonic()
        later_points = 0
        while later_points < count:
            if time.monotonic() > called_s + PATIENCE_S:
                raise Finding(f"no point has come for {PATIENCE_S} s: {self.state()}")
            time.sleep(0.5)
            for name in self.points():
                if name not in self.checked:
                    later_points += self.check_point(name, self.parts) > called_s

    def check_kept_parts(self) -> None:
        stored_parts = set(self.names(fmt.PARTS))
        for name in self.points():  # after the parts, since points are deleted first
            if missing := self.checked.get(name, set()) - stored_parts:
                raise Finding(f"{name} is kept, but lacks {len(missing)} parts, such as {min(missing)}")

    def check_point(self, name: fmt.PointName, parts: dict[str, bytes]) -> float:
        """Returns when the point's run began, or 0 if the point has expired meanwhile."""
        try:
            content = trio.run(read_point, self.bucket, name, IDENTITY, parts)
        except errors.NotFound as error:
            if name in self.points():
                raise Finding(f"{name} is kept, but {error}") from None
            return 0
        self.checked[name] = content.part_names
        revision = content.point.header.index
        views = [line.split() for line in (self.directory / "views").read_text().splitlines()]
        ((state_hash, began_s),) = {
            (view[2], float(view[3])) for view in views if view[:2] == [str(name.generation), str(revision)]
        }
        if content.state_hash.hex() != state_hash:
            raise Finding(f"{name} does not have the state hash of its read view")
        if not name.is_complete:
            raise Finding(f"{name} lacks {len(content.point.lost)} chunks")
        stored_text = content.packed_rows + b"".join(chunk[:100] for chunk in content.chunks.values())
        stored_words = set(re.findall(rb"w[0-9a-f]{16}", stored_text))
        for write in list(self.writes):
            is_stored = revision >= write.revision if write.revision else write.word.encode() in stored_words
            if write.acknowledged_s < began_s and not is_stored:
                raise Finding(f"{name} lacks {write}")
        return began_s

    def check_quiet_key(self) -> None:
        """Changes a key whose block nothing else touches. The renewal of that block could hide one miss."""
        for _ in range(3):
            self.cluster[1].sh(f"head -c 4096 /dev/urandom | {PUT}kv/{OMITTED_KEY}")
            self.await_points(1)

    def check_status_and_expiry(self) -> None:
        node = self.cluster[1]

        def warnings() -> list[dict]:
            return [found for found in node.call("status")["conditions"] if "backup" in found["name"]]

        if not wait_for(lambda: not warnings(), 60):
            raise Finding(f"the status still warns: {warnings()}")
        node.aspen("backup", "continuous", "--run")
        node.aspen("backup", "continuous", "--off")
        points = self.points()
        if min(self.checked) in points or not self.parts.keys() - set(self.names(fmt.PARTS)):
            raise Finding("the first point, or every part, has not expired")
        parts: dict[str, bytes] = {}  # each is read from the bucket again
        for name in points:
            self.check_point(name, parts)
        print(f"  {len(self.checked)} points were right, of which {len(points)} are kept", flush=True)

    def check_restore(self) -> None:
        """Destroys the hosts and their chunks in the bucket, and reads each write on a new host."""
        for node in self.cluster:
            node.kill()
            shutil.rmtree(node.state)
        with self.store.bucket("chunks") as chunks:
            while page := trio.run(chunks.list):
                for listed in page:
                    trio.run(chunks.delete, listed.name)
        (key := self.directory / "key").write_text(secret_text(X25519Identity, _SECRET))
        self.spare.aspen("restore", self.bucket.url, "--identity", str(key))
        self.spare.start()
        self.unseal(self.spare)
        for tree, (_, reading) in SCRIPTS.items():
            words = [write.word for write in self.writes if write.tree == tree]
            stored_text = self.spare.sh(reading)
            if missing := [word for word in words if word not in stored_text]:
                raise Finding(f"the restored cluster lacks {len(missing)} writes to {tree}: {missing[:3]}")
            if not words:
                raise Finding(f"no write to {tree} was acknowledged")
        self.spare.aspen("check")
        print(f"  a new host has all {len(self.writes)} acknowledged writes", flush=True)

    def run(self, rounds: int) -> None:
        self.prepare()
        began_s = time.monotonic()
        faults = [self.kill_member, self.freeze_member, self.kill_uploader, self.kill_store, self.jump_clock]
        with self.writing():
            self.check_quiet_key()
            for _ in range(rounds):
                for fault in self.randomness.sample(faults, len(faults)):
                    print(f"  {time.monotonic() - began_s:4.0f} s: {fault.__name__}", flush=True)
                    fault()
                    self.await_points(2)
                    self.check_kept_parts()
            while time.monotonic() - began_s < 3 * PERIOD_S:
                self.await_points(1)
        self.check_status_and_expiry()
        self.check_restore()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a fresh one")
    parser.add_argument("--rounds", type=int, default=4, help="each has every fault once")
    parser.add_argument("--chunks", choices=["disks", "bucket"], help="only this place of the chunks")
    parser.add_argument("--omit-change", action="store_true", help="to see that the run finds it")


def run(arguments: argparse.Namespace) -> int:
    isolate_from_aws()
    for chunks in [arguments.chunks] if arguments.chunks else ["disks", "bucket"]:
        print(f"seed {arguments.seed}, chunks: {chunks}", flush=True)
        with ExitStack() as stack:
            trial = Trial(stack, arguments.seed, chunks, omits_change=arguments.omit_change)
            try:
                trial.run(arguments.rounds)
            except Finding as finding:
                print(f"FINDING {finding}\n{trial.cluster.describe()}")
                return 1
    return 0
