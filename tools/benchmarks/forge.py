"""Measures git on forge/ beside the same git on a plain disk.

Each round does everything on both, one after the other. The table has medians in ms, and their ratio. With
--nodes 3 the mount is the leader's, and a follower's is beside it. --peer adds another file system: gluster,
moosefs or bindfs, which is started, or a directory of yours as NAME=DIR.
"""

import argparse
import os
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.support.forge.gits import PLAIN, git
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import usable_network
from tools.harness.figures import interleaved, median, report
from tools.harness.fixtures import new_cluster, new_mount, scratch, start_peer

QUICK = "--rounds 1 --refs 100"
OBJECTS = 2_000


def timed(work: Callable[[], object]) -> float:
    begun = time.perf_counter()
    work()
    return (time.perf_counter() - begun) * 1000


def source(directory: Path) -> Path:
    """A history of some 2,000 objects, and one commit more on `next`."""
    git(directory, "init", "-q", "-b", "main", "source")
    path, lines = directory / "source", []
    for number in range(OBJECTS // 5):
        text = "".join(f"line {line * number}\n" for line in range(60))
        lines.append(
            f"commit refs/heads/main\ncommitter A <a@b> {1_700_000_000 + number} +0000\ndata 4\ntext\n"
        )
        for file in range(2):
            name = f"d{number % 40}/f{number * 2 + file}"
            lines.append(f"M 644 inline {name}\ndata {len(text) + 1}\n{text}{file}\n")
    subprocess.run(["git", "fast-import", "--quiet"], cwd=path, input="".join(lines).encode(), check=True)
    tree = git(path, "rev-parse", "main^{tree}")
    git(path, "branch", "next", git(path, "commit-tree", tree, "-p", "main", "-m", "one more"))
    return path


def add_refs(path: Path, refs: dict[str, str]) -> None:
    """As `git pack-refs` writes them: all at once."""
    git(path, "pack-refs", "--all")
    lock, new = path / "packed-refs.lock", path / "packed-refs.new"
    os.close(os.open(lock, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    known = dict(reversed(line.split()) for line in (path / "packed-refs").read_text().splitlines()[1:])
    lines = "".join(f"{value} {name}\n" for name, value in sorted({**known, **refs}.items()))
    new.write_text("# pack-refs with: sorted \n" + lines)
    new.rename(path / "packed-refs")
    lock.unlink()


class Place:
    """Where repositories are made: a mount or a disk."""

    def __init__(self, name: str, make: Callable[[str], Path], clones: Path) -> None:
        self.name, self.make, self.clones = name, make, clones
        self.times: dict[str, list[float]] = {}

    def note(self, what: str, work: Callable[[], object]) -> None:
        self.times.setdefault(what, []).append(timed(work))

    def round(self, number: int, origin: Path, refs: int) -> None:
        bare = str(self.make(f"b{number}"))
        clone = self.clones / f"{self.name.replace(' ', '-')}-{number}"
        self.note(f"push {OBJECTS} objects", lambda: git(origin, "push", "-q", bare, "main"))
        self.note("clone --no-local", lambda: git(self.clones, "clone", "-q", "--no-local", bare, str(clone)))
        self.note("push 1 commit", lambda: git(origin, "push", "-q", bare, "next:main"))
        self.note("fetch 1 commit", lambda: git(clone, "fetch", "-q"))
        self.note("ls-remote", lambda: git(origin, "ls-remote", bare))
        path, head = Path(bare), git(origin, "rev-parse", "main")
        some = "".join(f"create refs/heads/u{ref} {head}\n" for ref in range(500)).encode()
        self.note("update-ref, 500 refs", lambda: git(path, "update-ref", "--stdin", stdin=some))
        if number == 0 and refs:
            add_refs(path, {f"refs/heads/m{ref}": head for ref in range(refs)})
            self.note(f"for-each-ref, {refs} refs", lambda: git(path, "for-each-ref"))


def plain(directory: Path, name: str) -> Path:
    git(directory, "init", "-q", "--bare", "-b", "main", f"{name}.git")
    return directory / f"{name}.git"


def places(nodes: int, work: Path) -> list[Place]:
    def on(mount: Mount, prefix: str = "") -> Callable[[str], Path]:
        return lambda name: Path(mount.aspen("forge", "create", prefix + name).decode().strip())

    disk = Place("disk", partial(plain, work), work)
    if nodes == 1:
        return [disk, Place("forge", on(new_mount().start()), work)]
    cluster = new_cluster(nodes, usable_network(nodes)).start()
    leader = cluster.wait_leader()
    follower = next(node for node in cluster if node is not leader)
    return [disk, Place("leader", on(leader), work), Place("follower", on(follower, "f"), work)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--refs", type=int, default=10_000)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--peer", action="append", default=[], metavar="NAME[=DIR]")


def run(arguments: argparse.Namespace) -> None:
    os.environ.update(PLAIN)
    work = scratch()
    origin, compared = source(work), places(arguments.nodes, work)
    for name, _, where in (peer.partition("=") for peer in arguments.peer):
        compared.append(Place(name, partial(plain, scratch(where or start_peer(name).path)), work))
    for number, place in interleaved(compared, arguments.rounds):
        place.round(number, origin, arguments.refs)
    rows = {what: {place.name: place.times[what] for place in compared} for what in compared[0].times}
    for row in rows.values():
        row |= {f"{place.name}/disk": median(row[place.name]) / median(row["disk"]) for place in compared[1:]}
    report(arguments, "ms", rows)
