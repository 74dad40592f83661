"""Checks a release: the long tests, upgrades, mutants and stress runs, Debian 12's kernel and the package.

    tools/stress release                    runs the steps that this code has not passed yet; prints one table
    tools/stress release life 'mutants/*'   only these
    tools/stress release --table            runs nothing, and shows where the check stands

It takes hours. Run it again to continue after an interruption or a failure. Results and logs are kept in
dist/check/, for the last commit that changes more than Markdown files, tests and stress runs. The exit code
is 0 only if all chosen steps have passed. Needs root, FUSE and micromamba on Debian 12; it names the packages
that it lacks.
"""

import argparse
import fcntl
import json
import os
import signal
import subprocess
import time
from collections import defaultdict
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.mount.fleets import LAYOUTS
from tests.support.mount.networks import without_mounts
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import print_table
from tools.stress_runs import kernel, pijul, programs, savers

STEP_S: Final = 3 * 3600  # then a step hangs
GRACE_S: Final = 90  # for an interrupted step to remove its mounts
# Each with a command that finds it. The check does not install them, since Debian would start their servers.
PACKAGES: Final = [
    "systemd-container command -v systemd-nspawn",
    "debootstrap test -x /usr/sbin/debootstrap",
    "podman command -v podman",
    "runc command -v runc",
    "postgresql ls /usr/lib/postgresql/*/bin/initdb",
    "etcd-server command -v etcd",
    "prometheus command -v promtool",
    "openssh-server test -x /usr/sbin/sshd",
    "libnss-wrapper ls /usr/lib/*/libnss_wrapper.so",
    "npm command -v npm",
    *(f"{name} dpkg -s {name}" for name in f"{programs.PACKAGES} {pijul.PACKAGES}".split()),
]
BY_FILE: Final = ("tests/mount/clients", "tests/mount/coherence")  # each is too long to repeat as one step
BY_LAYOUT: Final = "tests/mount/clients/test_coherence.py"  # likewise
# The model is the likeliest to find a fault, whose fix starts the check anew. The longest come next, so that
# none of them is left to run alone at the end.
STRESS_RUNS: Final = [
    "model --jobs 2",
    "life",
    "kernel --deadline 7200",
    "boot",
    "package",
    "services --minutes 5",
    "kubernetes --minutes 5",
    "containers",
    "clients",
    "hard-clients --minutes 10",
    "durability --faults 20",
    "whole-values --minutes 3",
    "programs",
    "etcd",
    "vault",
    "posix --nodes 3 --users --mode mixed --seconds 120",
    "forge --seeds 5",
    "git-commands",
    "git-ssh",
    "pijul",
    "ssh",
    "gitea-import",
    "vault-import",
    "etcd-import",
    "monitoring",
]


class Attempt(NamedTuple):
    code: int
    seconds: float


def all_steps() -> dict[str, str]:
    """Returns each step's shell command by its name. The parts of `tools/test --long` add up to all of it."""
    test = "tools/test --long -n0"
    tests = {path.relative_to(ROOT).parts for path in ROOT.glob("tests/**/test_*.py")}
    parts = defaultdict(set)
    for path in tests:
        depth = 3 if path[1] == "mount" else 2
        if (part := "/".join(path[:depth])) in BY_FILE:
            part = "/".join(path)
        parts[part if len(path) > depth else "tests/other"].add(part)
    parts["upgrades"] = parts.pop("tests/mount/upgrades")
    in_order = sorted(parts, key=lambda name: ("/mount/" not in name, name))
    long_tests = {name: f"{test} {' '.join(sorted(parts[name]))}" for name in in_order}
    in_layout = f'env ASPEN_TEST_LAYOUTS="{{}}" {long_tests.pop(BY_LAYOUT)}'
    mutants = sorted(path.stem for path in ROOT.glob("tests/mutants/*.toml"))
    save = f"tools/stress savers --seeds {savers.SEQUENCES // len(savers.PLACES)} --places"
    return {
        "check": "tools/check",
        **{words.split()[0]: f"tools/stress {words}" for words in STRESS_RUNS},
        **{f"savers/{place.replace(' ', '-')}": f'{save} "{place}"' for place in savers.PLACES},
        **{f"tests/layouts/{layout.replace(' ', '-')}": in_layout.format(layout) for layout in LAYOUTS},
        **long_tests,
        **{f"mutants/{name}": f"tools/mutants {name}" for name in mutants},
    }


class Check:
    """The attempts at the steps of one commit, which it keeps in `directory`."""

    def __init__(self, directory: Path, steps: dict[str, str]) -> None:
        self._directory, self._steps = directory, steps
        self._file = directory / "attempts.json"
        self._running: dict[str, tuple[subprocess.Popen[bytes], float]] = {}
        stored = json.loads(self._file.read_text()) if self._file.exists() else {}
        self._attempts = defaultdict(list, {name: [*map(Attempt._make, its)] for name, its in stored.items()})

    def left(self) -> list[str]:
        return [name for name in self._steps if all(one.code for one in self._attempts[name])]

    def run(self, jobs: int) -> None:
        """An interrupted step leaves no result, and starts from its beginning the next time."""
        waiting = self.left()
        try:
            while waiting or self._running:
                while waiting and len(self._running) < jobs:
                    self._start(waiting.pop(0))
                time.sleep(0.1)
                for name, (process, begun) in list(self._running.items()):
                    if time.monotonic() - begun > STEP_S:
                        _interrupt([process])
                        self._record(name, Attempt(kernel.TIMED_OUT, STEP_S))
                    elif process.poll() is not None:
                        self._record(name, Attempt(process.returncode, time.monotonic() - begun))
        finally:
            _interrupt([process for process, _ in self._running.values()])
            self._running.clear()

    def _log(self, name: str) -> Path:
        return self._directory / f"{name.replace('/', '-')}.{len(self._attempts[name]) + 1}.log"

    def _start(self, name: str) -> None:
        print(f"{time.strftime('%T')} started {name}")
        with self._log(name).open("wb") as log:
            process = subprocess.Popen(
                ["env", "--default-signal", "sh", "-c", f"exec {self._steps[name]}"],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._running[name] = process, time.monotonic()

    def _record(self, name: str, attempt: Attempt) -> None:
        print(
            time.strftime("%T"),
            f"FAILED  {name}: see {self._log(name)}" if attempt.code else f"passed  {name}",
        )
        del self._running[name]
        self._attempts[name].append(attempt)
        draft = self._file.with_suffix(".new")
        draft.write_text(json.dumps(self._attempts))
        draft.replace(self._file)

    def rows(self) -> dict[str, dict[str, object]]:
        """The parts of the tests share a row, as do the mutants. A part that has ever failed has its own."""
        groups = defaultdict(list)
        for name in self._steps:
            attempts = self._attempts[name]
            groups[name if any(one.code for one in attempts) else name.partition("/")[0]].append(attempts)
        rows = {}
        for name, parts in sorted(groups.items()):
            last = [attempts[-1] for attempts in parts if attempts]
            result = (
                "passed" if len(last) == len(parts) else f"{len(parts) - len(last)} of {len(parts)} to run"
            )
            rows[name] = {
                "result": "FAILED" if any(one.code for one in last) else result,
                "minutes": f"{sum(one.seconds for one in last) / 60:.1f}",
                "failed attempts": sum(bool(one.code) for attempts in parts for one in attempts),
            }
        return rows


def _interrupt(processes: list[subprocess.Popen[bytes]]) -> None:
    """Does to each what Ctrl-C would, and kills those that do not exit."""
    for number in (signal.SIGINT, signal.SIGKILL):
        living, end = [one for one in processes if one.poll() is None], time.monotonic() + GRACE_S
        for process in living:
            os.killpg(process.pid, number)
        for process in living:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0, end - time.monotonic()))


def _git_on_code(*arguments: str, without: tuple[str, ...] = ()) -> str:
    excluded = [f":!{pattern}" for pattern in ("*.md", *without)]
    return subprocess.check_output(["git", *arguments, "--", ".", *excluded], cwd=ROOT, text=True).strip()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="*", metavar="STEP", help="names of steps, or shell patterns")
    parser.add_argument("--jobs", type=int, default=3, metavar="N", help="steps at a time")
    parser.add_argument("--table", action="store_true", help="run nothing")


def run(arguments: argparse.Namespace) -> int:
    parser, known = arguments.parser, all_steps()
    steps = {}
    for pattern in arguments.names or ["*"]:
        names = [name for name in known if fnmatch(name, pattern) or name.startswith(f"{pattern}/")]
        if not names:
            parser.error(f"there is no step {pattern}; choose from {', '.join(known)}")
        # Without a namespace for each, one step's container would keep the others' mounts alive.
        steps |= {name: f"unshare --mount sh -c '{without_mounts()}; exec {known[name]}'" for name in names}
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if changed := _git_on_code("status", "--short"):
        parser.error(f"a result belongs to a commit; commit or remove these changes first:\n{changed}")
    commit = _git_on_code("log", "-1", "--format=%H", without=("tests", "tools/stress_runs"))[:12]
    directory = ROOT / "dist/check" / commit
    if not arguments.table:
        _prepare(parser, directory)
    check = Check(directory, steps)
    try:
        if not arguments.table:
            check.run(arguments.jobs)
    finally:
        print_table(f"commit {commit}", check.rows())
    return 1 if check.left() else 0


def _prepare(parser: argparse.ArgumentParser, directory: Path) -> None:
    if os.geteuid():
        parser.error("it mounts disks and makes namespaces; run it as root")
    directory.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(CLEANUP.enter_context((directory / "lock").open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        parser.error("this check is running already; --table shows where it stands")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    probes = dict(line.split(maxsplit=1) for line in PACKAGES)
    if missing := [package for package, probe in probes.items() if subprocess.getstatusoutput(probe)[0]]:
        parser.error(f"first run: apt-get install --no-install-recommends {' '.join(missing)}")
