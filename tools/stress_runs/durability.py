"""Runs PostgreSQL, SQLite and shell scripts on a follower whose daemon is killed and frozen.

Their calls may fail, and they go on after each error. Whatever they were told is stored must be there after
every tenth fault, and at the end on another node. It needs root, FUSE, `postgresql` and `sqlite3`.
"""

import argparse
import itertools
import random
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.releases import Release
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import print_values
from tools.harness.sources import add_release_option

QUICK = "--faults 2"
USER = "nobody"  # PostgreSQL refuses to run as root
WAIT_S = 280
ATTEMPTS = 4  # after a fault; the first ones may report a loss
LINES = 20_000  # of a script's file
# Each writes its input to `tmp` in small pieces, and syncs it.
SCRIPTS = {
    "dd": "dd of=tmp bs=1000 conv=fsync status=none",
    "children": "(for _ in {1..10}; do head -c 10000 || exit; done) >tmp && sync tmp",
    "builtin": '(while read -rN 1000 part; do printf %s "$part" || exit; done) >tmp && sync tmp',
}
PROGRAMS = ("postgres-table", "postgres-whole", "sqlite-delete", "sqlite-wal", *SCRIPTS)
ENDING = threading.Event()


def command(*words: object, text: str = "", user: str | None = None) -> subprocess.CompletedProcess[str]:
    if ENDING.is_set():
        raise SystemExit
    return subprocess.run(
        list(map(str, words)), input=text, capture_output=True, text=True, timeout=WAIT_S, user=user, cwd="/"
    )


class Program:
    """Stores numbered items in the directory `name` of files/. `told` has those that were acknowledged."""

    growing = "tmp"  # the file that it writes most

    def __init__(self, name: str, node: Node) -> None:
        self.name, self.home = name, node.mountpoint / "files" / name
        self.told, self.failures, self._numbers = set[int](), 0, itertools.count(1)
        self._error = self._outage = ""
        self.home.mkdir(0o700)

    def step(self, count: int) -> None:
        """Runs the program once, for at most `count` items."""
        raise NotImplementedError

    def stored(self) -> set[int] | str:
        """Returns the items that are whole, or why they cannot be read."""
        raise NotImplementedError

    def move(self, node: Node) -> None:
        self.home = node.mountpoint / "files" / self.name

    def work(self, is_over: threading.Event) -> None:
        """Works until a step that began after the fault has succeeded."""
        while not is_over.wait(0.02):
            self.step(20)
        for _ in range(ATTEMPTS):
            before = self.failures
            self.step(3)
            if self.failures == before:
                return
        self._outage = f"it has failed {ATTEMPTS} times in a row: {self._error.strip():.300}"

    def wait_writing(self) -> None:
        def size() -> int:
            with suppress(OSError):
                return (self.home / self.growing).stat().st_size
            return 0

        before = size()
        wait_for(lambda: size() not in (0, before), WAIT_S / 10)

    def note(self, done: subprocess.CompletedProcess[str]) -> None:
        self.told.update(map(int, re.findall(r"^stored (\d+)$", done.stdout, re.MULTILINE)))
        self.failures += bool(done.returncode)
        self._error = done.stderr

    def finding(self) -> str:
        for _ in range(ATTEMPTS):
            if isinstance(found := self.stored(), set):
                if lost := self.told - found:
                    return f"{len(lost)} of {len(self.told)} items are lost, from {min(lost)} on"
                return self._outage
        return found


def numbers(done: subprocess.CompletedProcess[str]) -> set[int] | str:
    if done.returncode or not all(map(str.isdigit, done.stdout.split())):
        return f"it cannot read its data: {(done.stderr or done.stdout).strip():.300}"
    return set(map(int, done.stdout.split()))


class Postgres(Program):
    """A server with 512 kB of buffers, so that its sessions write the table out. The mount has the table
    alone, or the whole data directory with its log.
    """

    def __init__(self, name: str, node: Node, programs: Path) -> None:
        super().__init__(name, node)
        is_whole = name.endswith("whole")
        self._programs, self._local = programs, Path(CLEANUP.enter_context(tempfile.TemporaryDirectory()))
        self._link, self._data = self._local / "home", self._local / "data"
        self._link.symlink_to(self.home)
        for directory in (self._local, self.home):
            shutil.chown(directory, USER)
        command(programs / "initdb", "-Nk", "--wal-segsize=1", self._data, user=USER).check_returncode()
        if is_whole:
            command("cp", "-aT", self._data, self.home).check_returncode()
            self._data = self._link
        self._server: subprocess.Popen[bytes] | None = None
        CLEANUP.callback(self._stop)
        place = (
            "" if is_whole else f"create tablespace s location '{self._link}'; set default_tablespace = s;"
        )
        self._sql(f"{place} create table t (item int, v char(1000)); checkpoint").check_returncode()
        table = self._data / self._sql("select pg_relation_filepath('t')").stdout.strip()
        self.growing = str(table.resolve().relative_to(self.home))

    def _is_ready(self) -> bool:
        if self._server is None or self._server.poll() is not None:  # as its service manager would
            options = "-h", "", "-k", self._local, "-B", "512kB", "-c", "bgwriter_lru_maxpages=0"
            with (self._local / "log").open("a") as log:
                words = self._programs / "postgres", "-D", self._data, *options
                self._server = subprocess.Popen(words, stderr=log, user=USER, cwd="/")
        if command(self._programs / "pg_isready", "-h", self._local, "-d", "postgres", user=USER).returncode:
            time.sleep(0.3)
            return False
        return True

    def _stop(self) -> None:
        if self._server is not None:
            self._server.send_signal(signal.SIGQUIT)
            self._server.wait(WAIT_S)

    def _sql(self, text: str) -> subprocess.CompletedProcess[str]:
        if not wait_for(self._is_ready, WAIT_S):  # each poll has logged two lines with "yet"
            lines = [line for line in (self._local / "log").read_text().splitlines() if " yet " not in line]
            raise TimeoutError("\n".join([f"{self.name} has not started:", *lines[-30:]]))
        options = "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", self._local, "postgres"
        return command(self._programs / "psql", *options, text=text, user=USER)

    def step(self, count: int) -> None:
        insert = "insert into t select {0}, 'x' from generate_series(1, 50);\n\\echo stored {0}\n"
        self.note(self._sql("".join(map(insert.format, itertools.islice(self._numbers, count)))))

    def stored(self) -> set[int] | str:
        return numbers(self._sql("checkpoint; select item from t group by item having count(*) = 50"))

    def move(self, node: Node) -> None:
        self._stop()
        super().move(node)
        self._link.unlink()
        self._link.symlink_to(self.home)


class Sqlite(Program):
    """A database with a cache of ten pages. It starts a child in the middle of each transaction."""

    def __init__(self, name: str, node: Node) -> None:
        super().__init__(name, node)
        journal = name.removeprefix("sqlite-")
        self.growing = "db-wal" if journal == "wal" else "db"
        self._sql(f"pragma journal_mode = {journal}; create table t (item, v);").check_returncode()

    def _sql(self, text: str) -> subprocess.CompletedProcess[str]:
        settings = ".timeout 20000\npragma synchronous = extra; pragma cache_size = 10;\n"
        return command("sqlite3", "-bail", self.home / "db", text=settings + text)

    def step(self, count: int) -> None:
        insert = (
            "begin; insert into t select {0}, randomblob(1000) from generate_series(1, 50);\n"
            ".system true\ncommit;\n.print stored {0}\n"
        )
        self.note(self._sql("".join(map(insert.format, itertools.islice(self._numbers, count)))))

    def stored(self) -> set[int] | str:
        damage = "select * from pragma_integrity_check where integrity_check != 'ok';"
        return numbers(self._sql(f"{damage} select item from t group by item having count(*) = 50;"))


class Script(Program):
    """Writes a temporary file, syncs it, renames it, and syncs the directory."""

    def step(self, count: int) -> None:
        item = next(self._numbers)
        script = f"cd {self.home} && {SCRIPTS[self.name]} && mv tmp {item} && sync . && echo stored {item}"
        self.note(command("bash", "-c", script, text=self._text(item)))

    def _text(self, item: int) -> str:
        return f"{item:04x}\n" * LINES

    def stored(self) -> set[int]:
        named = (path for path in self.home.iterdir() if path.name.isdigit())
        return {int(path.name) for path in named if path.read_text() == self._text(int(path.name))}


def freeze(node: Node, other: Node, rng: random.Random) -> None:
    """Stops the daemon until another node has taken its delegations away, and a little longer."""
    node.pause()
    try:
        other.sh("chmod u+r files/* files/*/{db,tmp} files/postgres-table/*/*/*", check=False)
        time.sleep(rng.uniform(0, 2))
    finally:
        node.resume()


def kill(node: Node, other: Node, rng: random.Random) -> None:
    node.crash()


def without_findings(programs: list[Program]) -> list[Program]:
    sound = []
    for program in programs:
        if finding := program.finding():
            print(f"FINDING {program.name}: {finding}")
        else:
            sound.append(program)
    return sound


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--faults", type=int, default=50, help="kills and freezes, in turn")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS, help="only these")
    add_release_option(parser)


def run(arguments: argparse.Namespace) -> int:
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if postgres is None or not shutil.which("sqlite3"):
        arguments.parser.error("a program is missing: apt-get install postgresql sqlite3")
    print(f"seed {arguments.seed}")
    rng, faults = random.Random(arguments.seed), Counter[str]()
    release = arguments.release and CLEANUP.enter_context(closing(Release(arguments.release)))
    cluster = CLEANUP.enter_context(Cluster(3, deadline_s=4 * WAIT_S))
    for each in cluster if release else ():
        release.used_by(each)
    other, node, _ = cluster.start()
    kinds = {"postgres": partial(Postgres, programs=postgres), "sqlite": Sqlite}
    programs = everyone = [kinds.get(name.split("-")[0], Script)(name, node) for name in arguments.programs]
    pool = CLEANUP.enter_context(ThreadPoolExecutor(len(everyone)))
    CLEANUP.callback(ENDING.set)
    for fault in itertools.islice(itertools.cycle((kill, freeze)), arguments.faults):
        if not programs:
            break
        cluster.extend()
        if cluster.wait_leader() is node:
            node.insist("leader", "transfer", f"n{other.number}")
        is_over = threading.Event()
        workers = [pool.submit(program.work, is_over) for program in programs]
        programs[0].wait_writing()  # the one that starts slowest
        rng.choice(programs).wait_writing()
        fault(node, other, rng)
        is_over.set()
        for worker in workers:
            worker.result()
        faults[f"{fault.__name__}s"] += 1
        print(f"{faults.total()} {fault.__name__}: failed steps so far: {[one.failures for one in everyone]}")
        if faults.total() % 10 == 0:
            programs = without_findings(programs)
    for program in programs:
        program.move(other)
    findings = len(everyone) - len(without_findings(programs))
    other.aspen("check", "--cluster")
    figures = {f"{one.name}: items stored": len(one.told) for one in everyone}
    figures |= {f"{one.name}: failed steps": one.failures for one in everyone}
    print_values(f"{findings} findings", {**faults, **figures})
    return int(bool(findings))
