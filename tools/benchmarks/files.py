"""Runs the same file-system workloads in several directories, interleaved.

    tools/bench files --dir ext4=/some/dir --dir aspen=/mnt/aspen/files

The figures are medians of operations a second, and medians of the rounds' ratios. A loop stops after --cap
seconds, however slow the file system is. The cold workloads write to /proc/sys/vm/drop_caches, so they need
root, and they cool the whole machine. After Ctrl-C, the rounds so far are reported.

LABEL=FOLLOWER,FOLLOWER,LEADER names one directory on up to three mounts: the workloads *_2hosts use the first
two, and *_leader the first and the third.
"""

import argparse
import multiprocessing
import os
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from tools.harness.dispatch import STOPPED
from tools.harness.figures import cell, in_turn, median_ratio, report
from tools.harness.fixtures import scratch

QUICK = "--rounds 1 --scale 0.05 --cap 0.1"
KIB = b"x" * 1024
MIB = b"y" * (1 << 20)
CREATE = os.O_CREAT | os.O_WRONLY | os.O_EXCL
WORKLOADS = {}
MOUNTS = {}  # that each workload needs


def workload(base, calls, mounts=1):
    """base: operations at scale 1. calls: the system calls of one operation.

    A workload is a generator: up to its first yield it prepares, from there to its second
    it is timed, and what the second yields is the number of operations done.
    """

    def register(f):
        WORKLOADS[f.__name__] = (f, base, calls)
        MOUNTS[f.__name__] = mounts
        return f

    return register


class Target:
    """One directory under test; `flat` there is a directory of 1000 small files."""

    def __init__(self, label, path, cap, needs_flat):
        self.label, self.cap, self.seq, self.clone = label, cap, 0, None
        paths = path.split(",")
        self.root = str(scratch(paths[0]))
        self.roots = [os.path.join(one, os.path.basename(self.root)) for one in paths]
        self.flat = os.path.dirname(self.files(1000)[0]) if needs_flat else None

    def fresh(self):
        """A new empty directory."""
        self.seq += 1
        path = os.path.join(self.root, f"d{self.seq}")
        os.mkdir(path)
        return path

    def files(self, n):
        """n new files of 1 KiB in a new directory."""
        d = self.fresh()
        paths = [os.path.join(d, f"f{i}") for i in range(n)]
        for p in paths:
            create_file(p)
        return paths

    def loop(self, items, op):
        """Runs op on each item, until the cap; the number done."""
        end, done = time.perf_counter() + self.cap, 0
        for item in items:
            op(item)
            done += 1
            if time.perf_counter() > end:
                break
        return done


def create_file(path, sync=False, flags=CREATE):
    fd = os.open(path, flags, 0o644)
    try:
        os.write(fd, KIB)
        if sync:
            os.fsync(fd)
    finally:
        os.close(fd)  # one that Ctrl-C left open would keep the mount busy


def sync_path(path: str) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def read_file(path):
    fd = os.open(path, os.O_RDONLY)
    os.read(fd, 1024)
    os.close(fd)


def drop_caches(what):
    """1: page cache, 2: dentries and inodes, 3: both."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text(str(what))


@cache
def sources():
    """Returns the local directory of the archives and repositories that workloads copy from."""
    return scratch()


def execute(*argv, cwd=None):
    subprocess.run(argv, cwd=cwd, check=True, stdout=subprocess.DEVNULL, env=GIT_ENV)


# Only these settings, whoever runs it.
GIT_ENV = dict(
    os.environ,
    GIT_CONFIG_NOSYSTEM="1",
    GIT_CONFIG_GLOBAL=os.devnull,
    GIT_AUTHOR_NAME="b",
    GIT_AUTHOR_EMAIL="b@b",
    GIT_COMMITTER_NAME="b",
    GIT_COMMITTER_EMAIL="b@b",
    GIT_TERMINAL_PROMPT="0",
)


@workload(20000, "stat")
def stat_hot(t, n):
    path = os.path.join(t.flat, "f0")
    os.stat(path)
    yield
    yield t.loop([path] * n, os.stat)


@workload(1000, "stat")
def stat_cold(t, n):
    drop_caches(2)
    yield
    yield t.loop([os.path.join(t.flat, f"f{i % 1000}") for i in range(n)], os.stat)


def run_ls(t, n):
    entries = 0
    end = time.perf_counter() + t.cap
    while entries < n and time.perf_counter() < end:
        entries += subprocess.check_output(["ls", "-l", t.flat]).count(b"\n") - 1
    return entries


@workload(1000, "an entry of `ls -l`")
def ls_cold(t, n):
    drop_caches(2)
    yield
    yield run_ls(t, n)


@workload(5000, "an entry of `ls -l`")
def ls_hot(t, n):
    run_ls(t, 1000)
    yield
    yield run_ls(t, n)


@workload(100, "open write close")
def create(t, n):
    d = t.fresh()
    yield
    yield t.loop([os.path.join(d, f"f{i}") for i in range(n)], create_file)


@workload(100, "open without O_EXCL, write close")
def create_plain(t, n):
    d = t.fresh()
    yield
    yield create_files(t, d, n, CREATE & ~os.O_EXCL)


@workload(60, "open write fsync close")
def create_fsync(t, n):
    d = t.fresh()
    yield
    yield t.loop([os.path.join(d, f"f{i}") for i in range(n)], lambda p: create_file(p, True))


@workload(2000, "open read close")
def read_hot(t, n):
    paths = [os.path.join(t.flat, f"f{i}") for i in range(50)]
    for p in paths:
        read_file(p)
    yield
    yield t.loop([paths[i % 50] for i in range(n)], read_file)


@workload(64, "write (of 1 MiB) + 1/64 (open fsync close)")
def seq_write(t, n):
    path = os.path.join(t.fresh(), "big")
    yield
    fd = os.open(path, CREATE, 0o644)
    for _ in range(n):
        os.write(fd, MIB)
    os.fsync(fd)
    os.close(fd)
    yield n


def big_file(t, n):
    path = os.path.join(t.fresh(), "big")
    with open(path, "wb") as f:
        for _ in range(n):
            f.write(MIB)
        os.fsync(f.fileno())
    return path


def read_all(path):
    fd = os.open(path, os.O_RDONLY)
    got = 0
    while block := os.read(fd, 1 << 20):
        got += len(block)
    os.close(fd)
    return got >> 20


@workload(64, "read (of 1 MiB) + 1/64 (open close)")
def seq_read_cold(t, n):
    path = big_file(t, n)
    drop_caches(3)
    yield
    yield read_all(path)


@workload(64, "read (of 1 MiB) + 1/64 (open close)")
def seq_read_hot(t, n):
    path = big_file(t, n)
    read_all(path)
    yield
    yield read_all(path)


@workload(256, "copy_file_range of 1 MiB + 1/256 (start of cp, open close)")
def copy(t, n):
    path = big_file(t, n)
    yield
    subprocess.run(["cp", path, path + "-copy"], check=True)
    yield n


@workload(100, "rename")
def rename(t, n):
    paths = t.files(n)
    yield
    yield t.loop(paths, lambda p: os.rename(p, p + "~"))


@workload(60, "rename, and open fsync close of the directory")
def rename_fsync(t: Target, n: int) -> Iterator[int | None]:
    paths = t.files(n)

    def rename_and_sync(path: str) -> None:
        os.rename(path, path + "~")
        sync_path(os.path.dirname(path))

    yield
    yield t.loop(paths, rename_and_sync)


@workload(100, "unlink")
def unlink(t, n):
    paths = t.files(n)
    yield
    yield t.loop(paths, os.unlink)


@workload(60, "mkdir rmdir")
def mkdir_rmdir(t, n):
    d = t.fresh()

    def pair(i):
        path = os.path.join(d, f"d{i}")
        os.mkdir(path)
        os.rmdir(path)

    yield
    yield t.loop(range(n), pair)


@workload(60, "symlink readlink")
def symlink_readlink(t, n):
    d = t.fresh()

    def pair(i):
        path = os.path.join(d, f"l{i}")
        os.symlink("to/somewhere", path)
        os.readlink(path)

    yield
    yield t.loop(range(n), pair)


def create_files(t, d, n, flags=CREATE):
    paths = [os.path.join(d, f"p{os.getpid()}-{i}") for i in range(n)]
    return t.loop(paths, partial(create_file, flags=flags))


def append_lines(t, d, n):
    with open(os.path.join(d, "log"), "ab", buffering=0) as log:
        return t.loop([KIB[:49] + b"\n"] * n, log.write)


def together(t, n, roots, act=create_files):
    """One process for each of `roots` does its share of the operations, all in one directory."""
    name, count = os.path.basename(t.fresh()), len(roots)
    ctx = multiprocessing.get_context("fork")
    gate, done = ctx.Barrier(count + 1), ctx.Value("i", 0)

    def work(k):
        gate.wait()
        mine = act(t, os.path.join(roots[k], name), n // count)
        with done.get_lock():
            done.value += mine

    procs = [ctx.Process(target=work, args=(k,)) for k in range(count)]
    for p in procs:
        p.start()
    gate.wait()
    yield
    for p in procs:
        p.join()
    if any(p.exitcode for p in procs):
        raise ChildProcessError("one of its processes failed")
    yield done.value


@workload(240, "open write close, by 8 processes")
def create_8procs(t, n):
    yield from together(t, n, [t.root] * 8)


@workload(240, "open write close, on two mounts in one directory", mounts=2)
def create_2hosts(t, n):
    yield from together(t, n, t.roots[:2])


@workload(240, "open write close, on a follower and the leader in one directory", mounts=3)
def create_leader(t, n):
    yield from together(t, n, t.roots[::2])


@workload(240, "open without O_EXCL, write close, on a follower and the leader in one directory", mounts=3)
def create_plain_leader(t, n):
    yield from together(t, n, t.roots[::2], partial(create_files, flags=CREATE & ~os.O_EXCL))


@workload(4000, "write of 50 bytes, on two mounts to the end of one file", mounts=2)
def append_2hosts(t, n):
    yield from together(t, n, t.roots[:2], append_lines)


@workload(4000, "write of 50 bytes, on a follower and the leader to the end of one file", mounts=3)
def append_leader(t, n):
    yield from together(t, n, t.roots[::2], append_lines)


def make_tree(at, files):
    """files small files, ten to a directory."""
    for i in range(files):
        path = os.path.join(at, f"dir{i // 10}", f"file{i}.txt")
        if i % 10 == 0:
            os.makedirs(os.path.dirname(path))
        with open(path, "wb") as f:
            f.write(b"line %d\n" % i * (20 + i % 300))


def source_tar(n: int) -> str:
    tar = os.path.join(sources(), f"tree{n}.tar")
    if not os.path.exists(tar):
        make_tree(os.path.join(sources(), f"tree{n}"), n)
        with tarfile.open(tar, "w") as f:
            f.add(os.path.join(sources(), f"tree{n}"), "tree")
    return tar


@workload(1000, "per file of `tar x`: open write utimensat fchmod fchown close, 0.1 mkdir")
def tar_x(t, n):
    tar, d = source_tar(n), t.fresh()
    yield
    execute("tar", "xf", tar, "-C", d)
    yield n


@workload(1000, "as tar_x, and then 1.1 (open fsync close), for each file and directory")
def tar_x_fsync(t: Target, n: int) -> Iterator[int | None]:
    tar, d = source_tar(n), t.fresh()
    yield
    execute("tar", "xf", tar, "-C", d)
    for directory, _, names in os.walk(d):
        for name in names:
            sync_path(os.path.join(directory, name))
        sync_path(directory)
    yield n


@workload(300, "per file of `git init, add, commit`: 5 open, 5 stat, 3 read, link, unlink, 0.6 mkdir...")
def git_commit(t, n):
    d = t.fresh()
    make_tree(d, n)
    yield
    execute("git", "init", "-q", cwd=d)
    execute("git", "add", "-A", cwd=d)
    execute("git", "commit", "-q", "-m", "first", cwd=d)
    yield n


def source_repo(n):
    src = os.path.join(sources(), f"repo{n}")
    if not os.path.exists(src):
        make_tree(src, n)
        execute("git", "init", "-q", cwd=src)
        execute("git", "add", "-A", cwd=src)
        execute("git", "commit", "-q", "-m", "first", cwd=src)
    return "file://" + src


@workload(300, "per file of `git clone` from a local disk: 5 stat, 1-2 open, write, close...")
def git_clone(t, n):
    src, d = source_repo(n), t.fresh()
    yield
    execute("git", "clone", "-q", src, os.path.join(d, "clone"))
    yield n
    t.clone = d  # for git_status


def statuses(t, n, wait_s):
    if not t.clone:  # as it is with --only
        for _ in git_clone(t, n):
            pass
    d, t.clone = os.path.join(t.clone, "clone"), None
    time.sleep(wait_s)
    execute("git", "status", "--porcelain", cwd=d)
    yield
    for _ in range(3):
        execute("git", "status", "--porcelain", cwd=d)
    yield 3 * n


@workload(300, "per file of `git status`, run 3 times: 1.5 stat, 0.5 open, 0.2 getdents...")
def git_status(t, n):
    """In the second of the checkout git trusts no time stamp, and reads the files too."""
    yield from statuses(t, n, 0)


@workload(2000, "per file of `git status` some time after the checkout, run 3 times: 1 stat, 0.2 getdents")
def git_status_later(t, n):
    yield from statuses(t, n, 1.5)


def measure(t, name, scale):
    """ops/s of one run of a workload; None where it failed, or lacks a mount."""
    f, base, _ = WORKLOADS[name]
    if len(t.roots) < MOUNTS[name]:
        return None
    n = max(8, round(base * scale)) if name not in ("stat_cold", "ls_cold") else base
    gen = f(t, n)
    try:
        next(gen)
        start = time.perf_counter()
        ops = next(gen)
        took = time.perf_counter() - start
        next(gen, None)
        return ops / took
    except (OSError, subprocess.CalledProcessError) as e:
        print(f"{name} on {t.label} failed: {e}", file=sys.stderr)
        return None
    finally:
        for d in os.scandir(t.root):
            if d.path not in (t.flat, t.clone):
                shutil.rmtree(d.path, ignore_errors=True)


def chosen(text):
    """Returns the names in NAME[:COUNT],..., and sets the counts of those workloads."""
    counts = dict(one.partition(":")[::2] for one in text.split(","))
    for name, count in counts.items():
        if name not in WORKLOADS:
            raise argparse.ArgumentTypeError(f"no workload {name}; --help lists them")
        function, base, calls = WORKLOADS[name]
        WORKLOADS[name] = (function, int(count or base), calls)
    return list(counts)


def compare(arguments, directories, ratios):
    """Measures the directories, given by label, and reports them with these ratios, each LABEL/LABEL."""
    needs_flat = any(name.startswith(("stat_", "ls_", "read_")) for name in arguments.only)
    targets = [Target(label, path, arguments.cap, needs_flat) for label, path in directories.items()]
    rates = {name: {label: [] for label in directories} for name in arguments.only}
    with suppress(*STOPPED):
        for number in range(arguments.rounds):
            for name, row in rates.items():
                for target in in_turn(targets, number):
                    row[target.label].append(measure(target, name, arguments.scale))
                print(f"round {number + 1} {name:17}", *(f"{x}={cell(row[x][-1])}" for x in row))
    for row in rates.values():
        row |= {pair: median_ratio(*(row[label] for label in pair.split("/"))) for pair in ratios}
    report(arguments, "operations/s", rates)


def add_workload_arguments(parser):
    lines = (f"  {name:20}{calls}" for name, (_, _, calls) in WORKLOADS.items())
    parser.epilog = "workloads, and the calls of one operation:\n" + "\n".join(lines)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="times the counts of operations")
    parser.add_argument("--cap", type=float, default=3.0, help="seconds after which a loop stops")
    parser.add_argument(
        "--only", type=chosen, default=list(WORKLOADS), metavar="NAME[:COUNT],...", help="COUNT is at scale 1"
    )


def add_arguments(parser):
    parser.add_argument("--dir", action="append", required=True, metavar="LABEL=PATH")
    parser.add_argument("--ratio", action="append", metavar="LABEL/LABEL", help="default: each to the first")
    add_workload_arguments(parser)


def run(arguments):
    directories = dict(one.split("=", 1) for one in arguments.dir)
    first, *others = directories
    compare(arguments, directories, arguments.ratio or [f"{label}/{first}" for label in others])
