"""Runs shell commands as the steps of `tools/stress release` and `search`, within one time limit.

Each step gets a log and a result. Nothing is retried, and no run reads the results of another.
"""

import argparse
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import StrEnum
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from tests.support.mount.networks import without_mounts
from tools.harness.dispatch import ROOT
from tools.harness.figures import print_table

GRACE_S: Final = 90  # for an interrupted step to remove its mounts
# How stress runs, pytest and tools/mutants report a fault after which they go on.
_FINDING: Final = re.compile(rb"\b(FINDING|FAULT)\b|^(FAILED tests/|ERROR tests/|missed )", re.MULTILINE)


class Result(StrEnum):
    NOT_STARTED = "not started"
    STOPPED = "stopped"  # by the time limit or Ctrl-C, before it had reported a fault
    FAILED = "FAILED"
    PASSED = "passed"


class Steps:
    """One run of `commands`, by their names. Its `seconds` count from now, and include the last clean-up."""

    def __init__(
        self, commands: Mapping[str, str], logs: Path, seconds: float, grace_s: float = GRACE_S
    ) -> None:
        self.results = dict.fromkeys(commands, Result.NOT_STARTED)
        self._commands = commands
        self._logs = logs
        self._grace_s = grace_s
        self._begun_s = time.monotonic()
        self._stop_s = self._begun_s + seconds - grace_s
        self._running: dict[str, tuple[subprocess.Popen[bytes], float]] = {}
        self._minutes: dict[str, str] = {}

    def run(self, names: Iterable[str], jobs: int) -> None:
        """Runs these steps in their order, `jobs` at a time, and goes on after a failure."""
        waiting = list(names)
        try:
            while (waiting or self._running) and time.monotonic() < self._stop_s:
                while waiting and len(self._running) < jobs:
                    self._start(waiting.pop(0))
                time.sleep(0.1)
                for name, (process, _) in list(self._running.items()):
                    if process.poll() is not None:
                        self._record(name, Result.FAILED if process.returncode else Result.PASSED)
        finally:
            self._stop_all()

    def report(self, title: str) -> None:
        rows = {name: {"result": self.results[name], "minutes": one} for name, one in self._minutes.items()}
        if rows:
            print_table(title, rows)
        if left := [name for name in self.results if name not in rows]:
            print(f"not started: {' '.join(left)}")
        print(f"{(time.monotonic() - self._begun_s) / 60:.1f} minutes; the logs are in {self._logs}")

    def _log(self, name: str) -> Path:
        return self._logs / f"{name.replace('/', '-')}.log"

    def _start(self, name: str) -> None:
        print(f"{time.strftime('%T')} started {name}")
        # The caller's settings could narrow the tests, or change their seeds.
        unwanted = "ASPEN_TEST_", "PYTEST_", "PYTHONDONTWRITEBYTECODE"
        environment = {key: value for key, value in os.environ.items() if not key.startswith(unwanted)}
        with self._log(name).open("w") as log:
            print(f"$ {self._commands[name]}", file=log, flush=True)
            process = subprocess.Popen(
                ["env", "--default-signal", "sh", "-c", f"exec {self._commands[name]}"],
                cwd=ROOT,
                env=environment | {"ASPEN_TEST_EVERYTHING": "1"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._running[name] = process, time.monotonic()

    def _record(self, name: str, result: Result) -> None:
        _, begun_s = self._running.pop(name)
        self.results[name] = result
        self._minutes[name] = f"{(time.monotonic() - begun_s) / 60:.1f}"
        where = "" if result is Result.PASSED else f": see {self._log(name)}"
        print(f"{time.strftime('%T')} {result:7} {name}{where}")

    def _stop_all(self) -> None:
        """Does to each running step what Ctrl-C would, and kills those that do not exit."""
        processes = [process for process, _ in self._running.values()]
        for number, seconds in ((signal.SIGINT, self._grace_s - 1), (signal.SIGKILL, 1)):
            end_s = time.monotonic() + seconds
            living = [one for one in processes if one.poll() is None]
            for process in living:
                os.killpg(process.pid, number)
            for process in living:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(max(0, end_s - time.monotonic()))
        for name in list(self._running):
            has_found = _FINDING.search(self._log(name).read_bytes())
            self._record(name, Result.FAILED if has_found else Result.STOPPED)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="*", metavar="STEP", help="only these steps; takes shell patterns")
    parser.add_argument("--list", action="store_true", help="print the steps' commands, and run nothing")


def chosen(arguments: argparse.Namespace, commands: Mapping[str, str]) -> dict[str, str]:
    """Returns the commands that the command line names. With `--list` it prints them and exits."""
    names = set()
    for pattern in arguments.names or ["*"]:
        matches = {name for name in commands if fnmatch(name, pattern) or name.startswith(f"{pattern}/")}
        if not matches:
            arguments.parser.error(f"there is no step {pattern}; --list shows them")
        names |= matches
    found = {name: command for name, command in commands.items() if name in names}
    if arguments.list:
        print(*(f"{name:20} {command}" for name, command in found.items()), sep="\n")
        arguments.parser.exit()
    return found


def prepare(
    parser: argparse.ArgumentParser,
    commands: Mapping[str, str],
    packages: Mapping[str, str],
    folder: str,
    minutes: float,
) -> Steps:
    """Returns a run that logs to a new directory in dist/`folder`. Exits if this machine cannot make it.

    `packages` has the Debian packages that a step needs. They are not installed, since Debian would start
    their servers.
    """
    if os.geteuid():
        parser.error("it mounts disks and makes namespaces; run it as root")
    needed = {package for name in commands for package in packages.get(name, "").split()}
    if shutil.which("npm"):
        needed.discard("npm")  # Node's own packages include it, and conflict with Debian's
    query = "dpkg-query --show --showformat '${db:Status-Status}'"
    if missing := [one for one in sorted(needed) if subprocess.getoutput(f"{query} {one}") != "installed"]:
        parser.error(f"first run: apt-get install --no-install-recommends {' '.join(missing)}")
    parent = ROOT / "dist" / folder
    parent.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M-"), dir=parent))
    # Without a namespace for each, one step's container would keep the others' mounts alive.
    isolated = {
        name: shlex.join(["unshare", "--mount", "sh", "-c", f"{without_mounts()}; exec {command}"])
        for name, command in commands.items()
    }
    return Steps(isolated, logs, 60 * minutes)
