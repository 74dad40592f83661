"""Measures the forge beside a real Gitea: git over HTTP, the pages, and Git LFS.

Both serve the same private repository on loopback without TLS, with the same issues and patch. They take
turns within each round, and a first round is not counted. Each round pushes a commit, so neither has cached
the pages of the branch's tip. A page is its HTML alone, on a kept connection. Gitea uses SQLite. The
column speed is Gitea's time divided by ours.

Memory is the peak of the anonymous memory of a server and its child processes. The last table shows how long
a write to the mount takes while a client requests one slow page after another. It needs git-lfs, four times
the size of the LFS object on the disk, and `gitea` or `micromamba` on the PATH.
"""

import hashlib
import os
import re
import shutil
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.forge.gits import commit, git
from tests.support.forge.gits import run as run_program
from tests.support.mount.smart_http import Server
from tools.harness.dispatch import ROOT
from tools.harness.figures import (
    family_mib,
    in_turn,
    median_ratio,
    new_samples,
    print_table,
    save,
)
from tools.harness.fixtures import new_mount, scratch
from tools.stress_runs.gitea_server import Browser, Gitea

QUICK = "--rounds 1 --lfs-mib 16 --issues 3 --load-s 0.5"
FILE_BYTES = 20_000  # the file of the pages is the one that is nearest to this size
COMMIT_LINES, PATCH_LINES = 100, 500  # likewise, by their changed lines
TEXT = "Some *text* with `code` and a [link](https://example.org).\n\n" * 5
SLOW_PAGES = ("search", "blame", "archive")


class Side(NamedTuple):
    name: str
    url: str  # for git, with a token
    browser: Browser
    pages: dict[str, str]
    pid: int


def add_arguments(parser):
    parser.add_argument(
        "--source", type=Path, default=ROOT, help="its HEAD and tags (default: this checkout)"
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rounds-s", type=float, default=90, help="no further round begins after this time")
    parser.add_argument("--issues", type=int, default=30, help="and as many comments on the first one")
    parser.add_argument("--search", default="return", help="the text to search for (default: %(default)s)")
    parser.add_argument("--lfs-mib", type=int, default=1024, help="0 leaves Git LFS out")
    parser.add_argument("--lfs-rounds", type=int, default=1)
    parser.add_argument("--load-s", type=float, default=3, help="for each row of the mount's latency")


def commits_of_size(source, *sizes):
    """Returns for each size the recent commit whose number of changed lines is nearest to it."""
    log = git(
        source, "log", "-50", "--min-parents=1", "--no-merges", "--no-renames", "--shortstat", "--format=@%H"
    )
    lines = {one[:40]: sum(map(int, re.findall(r"(\d+) (?:ins|del)", one))) for one in log.split("@")[1:]}
    return [min(lines, key=lambda one, size=size: abs(lines[one] - size)) for size in sizes]


def choose_samples(source):
    """Makes HEAD the branch main. Returns the file, the commit and the patch's commit for the pages."""
    git(source, "checkout", "-q", "-B", "main")
    listed = [line.split(maxsplit=4) for line in git(source, "ls-tree", "-rl", "main").splitlines()]
    files = [(abs(int(size) - FILE_BYTES), name) for _, kind, _, size, name in listed if kind == "blob"]
    file = min(one for one in files if "/" in one[1] and one[1].endswith((".py", ".c", ".go", ".js", ".rs")))[
        1
    ]
    changed, proposed = commits_of_size(source, COMMIT_LINES, PATCH_LINES)
    return file, changed, proposed


def page_paths(file, changed, patch, words):
    """Returns each page's path below the repository, here and in Gitea."""
    directory = file.rpartition("/")[0]
    return {
        "home": ("", ""),
        "directory": (f"/-/tree/main/{directory}", f"/src/branch/main/{directory}"),
        "file": (f"/-/tree/main/{file}", f"/src/branch/main/{file}"),
        "blame": (f"/-/blame/main/{file}", f"/blame/branch/main/{file}"),
        "log": ("/-/log/main", "/commits/branch/main"),
        "commit": (f"/-/commit/{changed}", f"/commit/{changed}"),
        "tags": ("/-/tags", "/tags"),
        "issue list": ("/-/issues", "/issues"),
        "issue": ("/-/issues/1", "/issues/1"),
        "patch": (f"/-/patches/{patch}", f"/pulls/{patch}"),
        "patch's diff": (f"/-/patches/{patch}/changes", f"/pulls/{patch}/files"),
        "search": (f"/-/search/main?q={words}", f"/search?q={words}"),
        "archive": ("/-/archive/main.tar.gz", "/archive/main.tar.gz"),
    }


def start(arguments, work):
    """Fills Gitea, and imports its repository. Returns both sides, and the mount."""
    source, gitea, repository = work / "source", Gitea(), "/repos/ann/real"
    git(work, "clone", "-q", str(arguments.source.resolve()), "source")
    file, changed, proposed = choose_samples(source)
    gitea.api("POST", "/user/repos", name="real", private=True, default_branch="main")
    gitea.push(
        source, "ann/real", "main", f"{proposed}~:refs/heads/base", f"{proposed}:refs/heads/topic", "--tags"
    )
    for number in range(arguments.issues):
        gitea.api("POST", f"{repository}/issues", title=f"Issue {number}", body=TEXT)
        gitea.api("POST", f"{repository}/issues/1/comments", body=TEXT)
    patch = gitea.api("POST", f"{repository}/pulls", title="A patch", head="topic", base="base")["number"]
    gitea.settle()

    server = Server(mount := new_mount())
    mount.start(f"http=127.0.0.1:{server.port}")
    server.init_secrets()
    options = ("--gitea", "--token-file", "-", "--writer", "ann")
    mount.aspen("forge", "import", f"{gitea.url}/ann/real", *options, stdin=gitea.tokens["ann"].encode())
    token = server.token("ann")
    pages = page_paths(file, changed, patch, arguments.search)
    ours = Side(
        "aspenfs",
        f"http://ann:{token}@127.0.0.1:{server.port}/forge/real.git",
        Browser(server.port, "/sign-in", token=token),
        {name: f"/forge/real{paths[0]}" for name, paths in pages.items()},
        mount.pid,
    )
    their_pages = {name: f"/ann/real{paths[1]}" for name, paths in pages.items()}
    return (
        ours,
        Side("Gitea", gitea.remote("ann/real"), gitea.browser(), their_pages, gitea.process.pid),
    ), mount


@contextmanager
def timed(cell):
    begun = time.perf_counter()
    yield
    cell.append((time.perf_counter() - begun) * 1000)


def load(side, page):
    status, body = side.browser.ask(side.pages[page])
    assert status == 200, f"{side.name}: {side.pages[page]}: {status}"
    assert len(body) > 1_000


def one_round(sides, work, rows, number):
    for row, options in (("clone", ()), ("clone, depth 1", ("--depth=1",))):
        for side in sides:
            with timed(rows[row][side.name]):
                git(work, "clone", "-q", "--bare", *options, side.url, "clone")
            shutil.rmtree(work / "clone")
    tip = commit(work / "source", "bench.txt", f"{number}\n")
    for side in sides:
        with timed(rows["push of a commit"][side.name]):
            git(work / "source", "push", "-q", side.url, "main")
        time.sleep(0.5)  # Gitea works off a push in the background
        with timed(rows["fetch of a commit"][side.name]):
            git(work / side.name, "-c", "maintenance.auto=false", "fetch", "-q", side.url, "main:main")
        assert git(work / side.name, "rev-parse", "main") == tip
    for page in sides[0].pages:
        for side in sides:
            with timed(rows[f"page: {page}"][side.name]):
                load(side, page)


@contextmanager
def peak_memory(pid, cell):
    found, ended = [family_mib(pid)], threading.Event()

    def sample():
        while not ended.wait(0.1):
            found.append(family_mib(pid))

    with ThreadPoolExecutor(1) as pool:
        pool.submit(sample)
        try:
            yield
        finally:
            ended.set()
    cell.append(max(found))


def lfs_round(sides, work, size_mib, rows, memory):
    """Uploads and downloads a new object with git-lfs."""
    clone, digest = work / "lfs", hashlib.sha256()
    git(work, "init", "-q", "-b", "main", "lfs")
    with (work / "object").open("wb") as file:
        for _ in range(size_mib):
            digest.update(data := os.urandom(1 << 20))
            file.write(data)
    oid = digest.hexdigest()
    stored = clone / ".git/lfs/objects" / oid[:2] / oid[2:4] / oid
    stored.parent.mkdir(parents=True)
    (work / "object").rename(stored)
    commit(
        clone,
        "large",
        f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size_mib << 20}\n",
    )
    for side in sides:
        git(clone, "remote", "add", side.name, side.url)
        memory["before"][side.name].append(family_mib(side.pid))
    for what, words in (("upload", ("push", "--object-id")), ("download", ("fetch",))):
        for side in sides:
            if what == "download":
                stored.unlink()
            os.sync()
            row = f"LFS {what} of {size_mib:,} MiB"
            with peak_memory(side.pid, memory[row][side.name]), timed(rows[row][side.name]):
                target = oid if what == "upload" else "main"
                done = run_program(clone, "git", "lfs", *words, side.name, target, timeout_s=3_600)
            assert done.returncode == 0, done.stdout.decode()
            assert stored.stat().st_size == size_mib << 20
    shutil.rmtree(clone)


def mount_latency(side, mount, page, seconds):
    """Returns the times of writes to a key while `page` is requested again and again."""
    taken, loads, ended = [], [], threading.Event()

    def request():
        while page and not ended.is_set():
            with timed(loads):
                load(side, page)

    with ThreadPoolExecutor(1) as pool:
        requests, end = pool.submit(request), time.monotonic() + seconds
        try:
            while time.monotonic() < end:
                with timed(taken):
                    (mount.mountpoint / "kv/bench").write_bytes(b"x")
                time.sleep(0.002)
        finally:
            ended.set()
        requests.result()
    slow = sorted(taken)[len(taken) * 99 // 100]
    return {
        "median": statistics.median(taken),
        "99th percentile": slow,
        "longest": max(taken),
        "the page": loads,
    }


def run(arguments):
    work, rows, memory = scratch(), new_samples(), new_samples()
    sides, mount = start(arguments, work)
    for side in sides:
        git(work, "clone", "-q", "--bare", "source", side.name)
    end = time.monotonic() + arguments.rounds_s
    for number in range(1 + arguments.rounds):
        if number > 1 and time.monotonic() > end:
            break
        one_round(in_turn(sides, number), work, rows if number else new_samples(), number)
    latency = {
        page or "no page": mount_latency(sides[0], mount, page, arguments.load_s)
        for page in ("", *SLOW_PAGES)
    }
    for number in range(arguments.lfs_rounds if arguments.lfs_mib else 0):
        lfs_round(in_turn(sides, number), work, arguments.lfs_mib, rows, memory)
    times = {
        name: {side.name: row[side.name] for side in sides}
        | {"speed": median_ratio(row["Gitea"], row["aspenfs"])}
        for name, row in rows.items()
    }
    tables = {
        f"ms (rounds: {len(rows['clone']['Gitea'])})": times,
        "memory, MiB": memory,
        "a write to the mount beside, ms": latency,
    }
    for title, table in tables.items():
        print_table(title, table)
    save(arguments, dict(zip(("times", "memory", "latency"), tables.values(), strict=True)))
