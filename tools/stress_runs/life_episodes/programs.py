"""Episodes with the patterns by which programs on several hosts share files, all with warm caches.

Lock files, rotation, a switched symbolic link, SQLite's journal, git, and locks held through a partition.
"""

import contextlib
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.support.mount.clusters import Node
from tests.support.mount.mounting import ROOT
from tools.stress_runs.life_episodes.world import (
    ABSENT,
    PATIENCE_S,
    REPOSITORY,
    GitFailed,
    World,
    git,
    read,
    together,
)

LOCKED_FILES: Final = 4


def lockfile(world: World, rng: random.Random) -> None:
    """All hosts raise a counter as git changes a ref: O_EXCL on a lock file, read, write, rename."""
    increments = rng.randint(20, 40)
    with world.scratch(rng) as directory:
        (world.nodes[0].mountpoint / directory / "counter").write_text("0")
        world.settle()

        def count(node: Node) -> None:
            counter, lock = (node.mountpoint / directory / name for name in ("counter", "counter.lock"))
            done, end = 0, time.monotonic() + PATIENCE_S
            while done < increments:
                assert time.monotonic() < end, f"{node} does not get the lock file"
                counter.read_text()  # programs look at a file before they lock it
                with contextlib.suppress(FileExistsError):
                    with lock.open("x") as file:
                        file.write(str(int(counter.read_text()) + 1))
                    lock.rename(counter)
                    done += 1
                    time.sleep(0.02)

        programs = (world.hosts * 2)[: max(2, len(world.hosts))]
        together(count, programs)
        world.settle()
        counted = (world.nodes[0].mountpoint / directory / "counter").read_text()
        world.expect("a counter that is raised under a lock file", int(counted), increments * len(programs))


def rotation(world: World, rng: random.Random) -> None:
    """One host renames, replaces or makes a name. Another one, which has just used that name, goes on."""
    for tree in ("files", "kv"):
        wrong: Counter[str] = Counter()
        with world.scratch(rng, tree) as directory:
            for number in range(8):
                pair, pause_s = world.pair(rng, world.hosts), rng.choice([0, 0, 0.03])
                one, other = (node.mountpoint / directory / str(number) for node in pair)
                modes = ", then ".join(
                    "client" if node in world.clients else "nowsync" if node.is_nowsync else "wsync"
                    for node in pair
                )
                faults = _rotate(one, other, pause_s, has_links=tree == "files")
                wrong.update(f"{what} ({modes})" for what in faults)
        for what, count in wrong.items():
            world.report(f"in {tree}/, {count} of 8 times: {what}")


def _rotate(one: Path, other: Path, pause_s: float, *, has_links: bool) -> Iterator[str]:
    """Yields what went wrong in one new directory, which two hosts know as `one` and `other`."""
    for name in ("work", "v1", "v2"):
        (one / name).mkdir(parents=True)
    for name in ("conf", "log", "work/result", "v1/app", "v2/app"):
        (one / name).write_text(name)
    time.sleep(0.2)
    os.listdir(other)

    read(other / "conf")
    (one / "conf").rename(one / "conf.bak")
    time.sleep(pause_s)
    (other / "conf").write_text("new")
    if read(one / "conf.bak") != "conf":
        yield "after `mv conf conf.bak` on one host, `echo new > conf` on another overwrote conf.bak"

    read(other / "log")
    (one / "log").rename(one / "log.1")
    time.sleep(pause_s)
    with (other / "log").open("a") as log:
        log.write("line")
    if read(one / "log.1") != "log":
        yield "after `mv log log.1` on one host, `echo line >> log` on another appended to log.1"

    read(other / "work/result")
    (one / "work").rename(one / "done")
    time.sleep(pause_s)
    (other / "work/result").unlink(missing_ok=True)
    if read(one / "done/result") != "work/result":
        yield "after `mv work done` on one host, `rm work/result` on another removed done/result"

    read(other / "ready")
    (one / "ready").write_text("ready")
    time.sleep(pause_s)
    if read(other / "ready") is None:
        yield "a file that one host had made and closed was missing on another"

    if has_links:
        (one / "current").symlink_to("v1")
        read(other / "current/app")
        (one / "next").symlink_to("v2")
        (one / "next").rename(one / "current")
        time.sleep(pause_s)
        if (found := read(other / "current/app")) != "v2/app":
            yield f"after one host had switched a symbolic link from v1 to v2, another opened {found}"


def sqlite(world: World, rng: random.Random) -> None:
    """All hosts commit to one SQLite database with a rollback journal."""
    rows, journal = rng.randint(5, 15), rng.choice(["delete", "truncate", "persist"])
    with world.scratch(rng) as directory:

        def execute(node: Node, *statements: str) -> list[object]:
            path = node.mountpoint / directory / "db"
            database = sqlite3.connect(path, timeout=PATIENCE_S, isolation_level=None)
            with contextlib.closing(database):
                database.execute(f"pragma journal_mode = {journal}")
                return [row[0] for statement in statements for row in database.execute(statement)]

        execute(world.nodes[0], "create table t (n integer, filler blob)")
        insert = ["begin immediate", "insert into t select count(*), randomblob(3000) from t", "commit"]
        together(lambda node: execute(node, *insert * rows), world.hosts)
        found = execute(rng.choice(world.hosts), "pragma integrity_check", "select n from t order by n")
        world.expect("the rows of an SQLite database", found, ["ok", *range(rows * len(world.hosts))])


def push(world: World, rng: random.Random) -> None:
    """Hosts commit in turn in one working tree of `files/` and push to the forge, then race for a ref."""
    if not world.commits:
        rng.choice(world.nodes).aspen("forge", "create", "app", "--writer", "ada")
        world.settle()
    with world.scratch(rng) as directory:
        node = rng.choice(world.nodes)
        git(node.mountpoint / directory, "clone", "--template=", str(node.mountpoint / REPOSITORY), ".")
        git(node.mountpoint / directory, "symbolic-ref", "HEAD", "refs/heads/main")
        for _ in range(3):
            world.settle()  # git trusts stat(2), which may lag
            node = rng.choice(world.nodes)
            tree = node.mountpoint / directory
            (tree / f"file-{rng.randrange(10)}").write_bytes(rng.randbytes(rng.randint(10, 50_000)))
            git(tree, "add", ".")
            git(tree, "commit", "-m", f"Change {len(world.commits)}")
            git(tree, "push", str(node.mountpoint / REPOSITORY), "main")
            world.commits.insert(0, git(tree, "rev-parse", "HEAD"))
        world.settle()
        old, *new = world.commits[:3]
        trees = [node.mountpoint / directory for node in world.pair(rng)]

        def swap(number: int) -> bool:
            try:
                git(trees[number], "update-ref", "refs/heads/race", new[number], old)
            except GitFailed:
                return False
            return True

        for _ in range(5):
            git(trees[0], "update-ref", "refs/heads/race", old)
            world.expect("winners of `git update-ref` from one old value", sum(together(swap, (0, 1))), 1)


def partition(world: World, rng: random.Random) -> None:
    """A host is cut off while its programs hold locks and go on writing. Another host takes the locks."""
    world.explain(*ABSENT, r"lock", r"lost", r"session", r"writes to \w+/scratch-\S+ were not stored")
    holder, successor = world.pair(rng)
    if world.cluster.leader() is holder and rng.random() < 0.7:
        holder, successor = successor, holder
    with world.scratch(rng) as files, world.scratch(rng, "kv") as keys, tempfile.TemporaryFile() as errors:
        paths = [f"{files}/{number}" for number in range(LOCKED_FILES)] + [f"{keys}/0"]
        successor.sh(f"touch {' '.join(paths)}; sync files")
        command = [
            sys.executable,
            "-m",
            "tools.stress_runs.life_episodes.holder",
            *(f"{holder.mountpoint}/{p}" for p in paths),
        ]
        program = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors
        )
        holder.left.append(program)
        assert program.stdout is not None
        assert program.stdin is not None
        try:
            if program.stdout.readline() != b"held\n":
                raise AssertionError(f"no locks on {holder}: {os.pread(errors.fileno(), 4096, 0).decode()}")
            world.cluster.isolate(holder)
            world.cluster.wait_leader(PATIENCE_S, but=holder)
            for path in paths:
                successor.sh(
                    f"flock {path} sh -c 'printf second, >> {path}; sync {path}'", timeout_s=PATIENCE_S
                )
            time.sleep(rng.uniform(0.5, 2))
            os.write(program.stdin.fileno(), b"write\n")
            time.sleep(rng.uniform(1, 3))
            world.cluster.mend()
            program.wait(PATIENCE_S)
        finally:
            program.kill()
        world.recover()
        found = {(successor.mountpoint / path).read_text() for path in paths}
        world.expect("files whose lock a host lost while it was cut off", found, {"first,second,"})
