"""Measures the main job: keys, secrets, files and git through the mount.

    tools/bench main --against 0.6.0
    tools/bench main --nodes 3 --only read_file,grep_files --peer gluster
    tools/bench main --against 0.8.0 --busy 2
    tools/bench main --against . --against-options noacl

It starts a node alone and a cluster of three, and works on the first and on a follower. The local disk and
each peer get the same calls on ordinary files and a bare repository. All take turns at each job of each
round, after one round that warms the caches. A row that is named after a program runs that program.

The nodes have ACLs and inotify, as after `aspen setup`. Root writes, and the user nobody reads, since the
kernel sends fewer requests for a file's owner.

The figures are for one operation, or for one file of a command that handles many. CPU time is that of the
caller and of all daemons with their children, less what these take at rest. It leaves a peer's servers out.
Elapsed time means something only on an idle machine. Commits are counted too, and so are the waits of a
follower's reads while the leader's host writes another key.
"""

import argparse
import json
import os
import pwd
import resource
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.support.mount.clusters import Node
from tests.support.mount.mounting import SETUP_OPTIONS, joined_options
from tools.harness.dispatch import ROOT
from tools.harness.figures import cpu_s, in_turn, median_ratio, new_samples, print_table, save
from tools.harness.fixtures import new_cluster, scratch, start_peer
from tools.harness.sources import release_or_checkout

QUICK = "--nodes 1 --rounds 1 --scale 0.05"
VALUE = b"setting = 0123456789 abcdefghijklmnopqrstuvwxyz 0123456789 abcd\n"
ENVIRONMENT = os.environ | {"LC_ALL": "C", "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
USER = "nobody"
REST_S = 5.0
ELAPSED, CPU, COMMITS, WAITS = "elapsed µs", "CPU µs", "commits", "waits for a commit"
DAEMONS = "CPU µs of the daemons"
Work = tuple[int, Callable[[], object]]  # a number of operations, and the function that makes them


def command(*words: object) -> bytes:
    return subprocess.check_output(list(map(str, words)), env=ENVIRONMENT, timeout=600)


git = partial(command, "git", "-c", "user.name=bench", "-c", "user.email=b@example.org", "-c", "gc.auto=0")


def read(path: str) -> bytes:
    """Makes the system calls of cat(1)."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fstat(descriptor)
        return b"".join(iter(lambda: os.read(descriptor, 131072), b""))
    finally:
        os.close(descriptor)


def write(path: Path | str, value: bytes = VALUE) -> None:
    """Makes the system calls of `echo VALUE > PATH`. A shell moves the descriptor before it writes."""
    first = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    descriptor = os.dup(first)
    os.close(first)
    try:
        os.write(descriptor, value)
    finally:
        os.close(descriptor)


def expect(seen: object, wanted: object) -> None:
    if seen != wanted:
        raise SystemExit(f"a wrong result: {seen!r} instead of {wanted!r}")


def as_user(work: Callable[[], object]) -> None:
    """Calls a function with the ids of USER, which the programs that it starts get too."""
    user = pwd.getpwnam(USER)
    groups = os.getgroups()
    try:
        os.setgroups([])
        os.setresgid(user.pw_gid, user.pw_gid, 0)
        os.setresuid(user.pw_uid, user.pw_uid, 0)
        work()
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)
        os.setgroups(groups)


def filled(directory: Path, count: int) -> Path:
    """Returns a directory with this many files. It lists nothing, since that would warm the caches."""
    if not (directory / f"k{count - 1}").exists():
        directory.mkdir(parents=True, exist_ok=True)
        for number in range(count):
            write(directory / f"k{number}")
    return directory


def family_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its descendants, including those that have exited."""
    with suppress(OSError):
        waited = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[13:15]
        spent_s = cpu_s(pid) + sum(map(int, waited)) / os.sysconf("SC_CLK_TCK")
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                spent_s += sum(map(family_cpu_s, map(int, (thread / "children").read_bytes().split())))
        return spent_s
    return 0.0


def own_cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Target:
    """A mount with the daemons of its cluster, or without `pids` an ordinary directory."""

    def __init__(self, top: Path, scale: float, pids: Sequence[int] = (), nodes: Sequence[Node] = ()) -> None:
        """`nodes` are the one that has `top`, and the leader."""
        self.nodes = nodes
        self.top, self.scale, self.pids, self.local = top, scale, pids, scratch()
        self.bare, self.tree = top / "forge/bench.git", top / "forge/bench/branches/main"
        self.resting_cores = 0.0

    def times(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def repeated(self, count: int, call: Callable[[], object]) -> Work:
        return self.times(count), lambda: [call() for _ in range(self.times(count))]

    def file(self, directory: str) -> str:
        return str(filled(self.top / directory, 1) / "k0")

    def daemons_s(self) -> float:
        return sum(map(family_cpu_s, self.pids))

    def measure(self, count: int, work: Callable[[], object]) -> dict[str, float]:
        revision = self.nodes[0].figure("revision") if self.nodes else 0
        before = self.daemons_s(), own_cpu_s(), time.monotonic()
        work()
        elapsed_s, own_s = time.monotonic() - before[2], own_cpu_s() - before[1]
        daemons_s = max(0.0, self.daemons_s() - before[0] - self.resting_cores * elapsed_s)
        commits = {COMMITS: (self.nodes[0].figure("revision") - revision) / count} if self.nodes else {}
        daemons = {DAEMONS: 1e6 * daemons_s / count} if self.pids else {}
        return {ELAPSED: 1e6 * elapsed_s / count, CPU: 1e6 * (own_s + daemons_s) / count} | daemons | commits

    def count_waits(self, tree: str) -> float | None:
        """Returns the waits of each read beside a writer; None on a single node, and in older releases."""
        if len(set(self.nodes)) < 2 or "read_waits_total" not in self.nodes[0].call("status")["figures"]:
            return None
        path, (node, leader) = self.file(f"{tree}/read"), self.nodes

        def waits_after(count: int) -> int:
            for _ in range(count):
                expect(read(path), VALUE)
                time.sleep(0.004)
            return node.figure("read_waits_total")

        script = f"while :; do echo v > {leader.mountpoint}/kv/unrelated; done"
        with subprocess.Popen(["sh", "-c", script]) as writer:
            try:
                before = waits_after(self.times(30))  # by then the follower has a read lease
                return (waits_after(self.times(200)) - before) / self.times(200)
            finally:
                writer.kill()

    def checkout(self) -> Path:
        """Returns a local repository, whose first commit of 100 files has been pushed."""
        if not (work := self.local / "work").exists():
            for number in range(100):
                (work / f"d{number % 10}").mkdir(parents=True, exist_ok=True)
                write(work / f"d{number % 10}/f{number}", b"%d\n" % number + VALUE * 16)
            if not self.pids:
                git("init", "-q", "--bare", "-b", "main", self.bare)
                shutil.copytree(work, self.tree)
            for words in ("init -q -b main", "add .", "commit -qm first"):
                git("-C", work, *words.split())
            git("-C", work, "push", "-q", self.bare, "main")
        return work


# --- jobs: each prepares, which is not measured, and returns its work ---


def reading(tree: str, count: int, target: Target, pause_s: float = 0) -> Work:
    path = target.file(f"{tree}/read")
    return target.repeated(count, lambda: (expect(read(path), VALUE), pause_s and time.sleep(pause_s)))


def statting(target: Target) -> Work:
    return target.repeated(500, partial(os.stat, target.file("files/read")))


def missing(target: Target) -> Work:
    path = target.file("kv/read") + ".absent"
    return target.repeated(300, lambda: expect(os.path.exists(path), False))


def writing(tree: str, target: Target) -> Work:
    return target.repeated(25, partial(write, target.file(f"{tree}/written")))


def changing(tree: str, target: Target) -> Work:
    """Unlike `writing`, it gives a secret a new version each time."""
    path = target.file(f"{tree}/changed")
    return target.repeated(25, lambda: write(path, b"%d " % time.time_ns() + VALUE))


def replacing(target: Target) -> Work:
    path = target.file("kv/replaced")
    return target.repeated(15, lambda: (write(f"{path}.new"), os.rename(f"{path}.new", path)))


def visiting(program: str, tree: str, count: int, target: Target) -> Work:
    count = target.times(count)
    words = *program.split(), filled(target.top / tree / "many", count)
    return count, lambda: expect(command(*words).count(b"\n"), count + (program == "ls -l"))


def copying(target: Target) -> Work:
    source, copy = filled(target.local / "source", target.times(30)), target.top / "kv/copy"
    copy.parent.mkdir(exist_ok=True)
    command("rm", "-rf", copy)
    return target.times(30), partial(command, "cp", "-r", source, copy)


def extracting(target: Target) -> Work:
    source, copy = filled(target.local / "source", target.times(30)), target.top / "kv/extracted"
    command(
        "tar", "-C", source, "--owner=1", "--mode=640", "-cf", archive := target.local / "source.tar", "."
    )
    command("rm", "-rf", copy)
    copy.mkdir(parents=True)
    return target.times(30), partial(command, "tar", "-C", copy, "-xf", archive)


def echoing(target: Target) -> Work:
    (place := target.top / f"files/new/{time.time_ns()}").mkdir(parents=True)
    script = f"for n in $(seq {target.times(30)}); do echo v > {place}/$n; done"
    return target.times(30), partial(command, "bash", "-c", script)


def removing(target: Target) -> Work:
    return target.times(30), partial(command, "rm", "-r", filled(target.top / "kv/copy", target.times(30)))


def encrypting(target: Target) -> Work | None:
    path = str(target.top / "secrets/transit/bench/encrypt")

    def encrypt() -> None:
        with open(path, "r+b", buffering=0) as file:
            file.write(VALUE)
            expect(file.read(4096)[:6], b"vault:")

    return target.repeated(100, encrypt) if target.pids else None


def pushing(target: Target) -> Work:
    write(target.checkout() / "d0/f0", b"%d\n" % time.time_ns() + VALUE)
    git("-C", target.checkout(), "commit", "-qam", "next")
    return 1, partial(git, "-C", target.checkout(), "push", "-q", target.bare, "main")


def cloning(target: Target) -> Work:
    shutil.rmtree(home := target.checkout().with_name("home"), ignore_errors=True)
    home.mkdir()
    home.parent.chmod(0o755)
    shutil.chown(home, USER)
    (home / "config").write_text("[safe]\ndirectory = *\n")  # the repository on the local disk is root's
    at_home = "env", "-C", home, f"HOME={home}", f"GIT_CONFIG_GLOBAL={home}/config"
    return 1, partial(command, *at_home, "git", "clone", "-q", "--no-hardlinks", target.bare, "clone")


def checking_status(target: Target) -> Work:
    if not (work := target.top / "files/work").exists():
        git("clone", "-q", "--no-hardlinks", target.checkout(), work)
    return 1, lambda: expect(git("-C", work, "status", "--short"), b"")


def searching_branch(target: Target) -> Work:
    target.checkout()
    return 100, lambda: expect(command("grep", "-rl", "setting", f"{target.tree}/").count(b"\n"), 100)


SECRETS = "secrets/secret/bench"
JOBS: dict[str, tuple[str, Callable[[Target], Work | None]]] = {
    "read_key": ("read a key", partial(reading, "kv", 300)),
    "absent_key": ("look for an absent key", missing),
    "write_key": ("write a key", partial(writing, "kv")),
    "replace_key": ("replace a key by a rename", replacing),
    "ls_keys": ("`ls -l`, per key", partial(visiting, "ls -l", "kv", 500)),
    "grep_keys": ("`grep -r`, per key", partial(visiting, "grep -rl setting", "kv", 500)),
    "cp_keys": ("`cp -r`, per key", copying),
    "rm_keys": ("`rm -r`, per key", removing),
    "tar_keys": ("`tar x`, per key", extracting),
    "read_secret": ("read a secret", partial(reading, SECRETS, 150)),
    "rare_secret": ("read a secret once in 20 ms", partial(reading, SECRETS, 25, pause_s=0.02)),
    "write_secret": ("write a secret", partial(writing, SECRETS)),
    "change_secret": ("write a secret's next version", partial(changing, SECRETS)),
    "ls_secrets": ("`ls -l`, per secret", partial(visiting, "ls -l", SECRETS, 100)),
    "encrypt": ("encrypt by a file", encrypting),
    "read_file": ("read a file", partial(reading, "files", 500)),
    "stat_file": ("stat a file", statting),
    "new_file": ("`echo >` a new file", echoing),
    "grep_files": ("`grep -r`, per file", partial(visiting, "grep -rl setting", "files", 300)),
    "git_status": ("`git status` of 100 files", checking_status),
    "push": ("`git push` of one commit", pushing),
    "clone": ("`git clone` of 100 files", cloning),
    "grep_branch": ("`grep -r` in a branch, per file", searching_branch),
}
READERS = "read_", "absent_", "rare_", "stat_", "ls_", "grep_", "clone"  # USER runs the jobs that begin so


def start(nodes: int, source: Path, scale: float, options: str = "") -> Target:
    cluster = new_cluster(nodes, source=source)
    for node in cluster:
        node.options = options
    cluster.start()
    shares = json.loads(cluster[1].aspen("secrets", "init", "--json"))["keys_base64"]
    for words in (
        f"secrets allow {USER} secret/bench/",
        "secrets write transit/keys/bench type=aes256-gcm96",
        "forge create bench",
    ):
        cluster[1].aspen(*words.split())
    leader = cluster.wait_leader()
    node = next((one for one in cluster if one is not leader), leader)
    if node is not cluster[1]:
        node.catch_up()
        node.aspen("secrets", "unseal", stdin="\n".join(shares[:3]).encode())
    return Target(node.mountpoint, scale, [one.pid for one in cluster], (node, leader))


def compare(targets: dict[str, Target], jobs: Sequence[str], rounds: int) -> dict[str, dict]:
    """Returns the samples of each figure, by row and target."""
    before = [(target, target.daemons_s(), time.monotonic()) for target in targets.values()]
    time.sleep(REST_S)
    for target, spent_s, began_s in before:
        target.resting_cores = (target.daemons_s() - spent_s) / (time.monotonic() - began_s)
    results = {figure: new_samples() for figure in (ELAPSED, CPU, DAEMONS, COMMITS, WAITS)}
    for label, target in targets.items():
        results[CPU]["a second at rest"][label].append(1e6 * target.resting_cores if target.pids else None)
    for number in range(-1, rounds):
        print(f"round {number + 1} of {rounds}" if number >= 0 else "warming up")
        for name in jobs:
            row, job = JOBS[name]
            for label, target in in_turn(targets.items(), number):
                if (work := job(target)) is None:
                    continue
                count, call = work
                spent = target.measure(count, partial(as_user, call) if name.startswith(READERS) else call)
                if number >= 0:
                    for figure, value in spent.items():
                        results[figure][row][label].append(value)
    for name, tree in (("read_key", "kv"), ("read_secret", SECRETS)):
        for label, target in targets.items() if name in jobs else ():
            if (waits := target.count_waits(tree)) is not None:
                results[WAITS][f"{JOBS[name][0]} beside a writer"][label].append(waits)
    return results


@contextmanager
def busy_programs(count: int) -> Iterator[None]:
    programs = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(count)]
    try:
        yield
    finally:
        for program in programs:
            program.kill()
            program.wait()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--against", type=release_or_checkout, help="also this release, or built checkout")
    parser.add_argument("--options", default="", help="further mount options, not for the other release")
    parser.add_argument("--against-options", default=SETUP_OPTIONS, help="all options of the other release")
    parser.add_argument("--peer", action="append", default=[], help="also gluster, juicefs or seaweedfs")
    parser.add_argument("--nodes", type=int, choices=(1, 3), help="only the node alone, or the follower")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(JOBS), help=", ".join(JOBS))
    parser.add_argument("--busy", type=int, default=0, help="run this many busy programs for each CPU")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the repetitions and the files")


def run(arguments: argparse.Namespace) -> None:
    if unknown := set(arguments.only) - set(JOBS):
        arguments.parser.error(f"unknown job: {', '.join(sorted(unknown))}")
    before = arguments.against
    os.umask(0o022)
    plain = {"local disk": scratch() / "disk"} | {peer: start_peer(peer).path for peer in arguments.peer}
    for path in plain.values():
        path.mkdir(exist_ok=True)
        path.parent.chmod(0o755)  # for USER
    targets = {label: Target(path, arguments.scale) for label, path in plain.items()}
    sizes = {label: n for label, n in (("one node", 1), ("follower", 3)) if arguments.nodes in (None, n)}
    for label, nodes in sizes.items():
        targets[label] = start(nodes, ROOT, arguments.scale, joined_options(SETUP_OPTIONS, arguments.options))
        if before:
            targets[f"{label} before"] = start(nodes, before, arguments.scale, arguments.against_options)
    with busy_programs(arguments.busy * len(os.sched_getaffinity(0))):
        results = compare(targets, arguments.only, arguments.rounds)
    ratios = {
        ELAPSED: "elapsed time, now / before",
        CPU: "CPU time, now / before",
        DAEMONS: "CPU time of the daemons, now / before",
    }
    for figure, title in ratios.items() if before else ():
        results[title] = {
            row: {label: median_ratio(cells[label], cells[f"{label} before"]) for label in sizes}
            for row, cells in results[figure].items()
        }
    for title, rows in results.items():
        print_table(title, rows)
    save(arguments, results)
