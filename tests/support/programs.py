"""A plugin of pytest that leaves out the tests which need a program that this machine lacks.

Tests start programs from shell scripts, from the manual's sessions and through the daemon, so marks would
never be complete. Instead, each missing program of the lists in `tools/setup/lib.sh` gets a stand-in on the
PATH, which records its start and fails. A test that fails after it has started one is left out. With
ASPEN_TEST_EVERYTHING=1 there are no stand-ins, and that test fails.
"""

import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

from tests.support import machine

_LISTS: Final = Path(__file__).parents[2] / "tools/setup/lib.sh"
_PREFIX: Final = "aspen-stand-ins-"
_STAND_IN: Final = """#!/bin/sh
echo {name} >> {starts}
echo '{name}: command not found' >&2
exit 127
"""


def packages() -> dict[str, str]:
    """Returns the Debian package of each program that the tests may use."""
    rows = re.findall(r'(?m)^ +"(\S+) +has ([^"]+)"', _LISTS.read_text())
    return {program: package for package, programs in rows for program in programs.split()}


def pytest_configure(config: pytest.Config) -> None:
    # A worker inherits the stand-ins of its parent, and needs its own to tell its tests from the others'.
    path = [directory for directory in os.get_exec_path() if _PREFIX not in directory]
    path += [directory for directory in ("/usr/sbin", "/sbin") if directory not in path]
    os.environ["PATH"] = os.pathsep.join(path)
    missing = {program: package for program, package in packages().items() if not shutil.which(program)}
    if missing and not machine.must_run_everything():
        directory = tempfile.TemporaryDirectory(prefix=_PREFIX)
        config.add_cleanup(directory.cleanup)
        config.pluginmanager.register(_StandIns(Path(directory.name), missing))
        os.environ["PATH"] += os.pathsep + directory.name


class _StandIns:
    """The stand-ins of this process. `missing` has the package of each program."""

    def __init__(self, directory: Path, missing: dict[str, str]) -> None:
        self._missing = missing
        # The program behind each failure so far. A shared fixture raises its error again for later tests.
        self._programs_by_error: dict[BaseException, str] = {}
        self._starts = directory / "starts"
        self._starts.touch()
        self._starts.chmod(0o666)  # tests also run programs as other users
        directory.chmod(0o755)
        for name in missing:
            (directory / name).write_text(_STAND_IN.format(name=name, starts=shlex.quote(str(self._starts))))
            (directory / name).chmod(0o755)

    def pytest_runtest_logstart(self) -> None:
        os.truncate(self._starts, 0)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if not report.failed or call.excinfo is None or call.when == "teardown":
            return report
        error = call.excinfo.value
        if started := self._starts.read_text().split():
            self._programs_by_error[error] = started[0]
        if program := self._programs_by_error.get(error):
            reason = machine.lack_of(f"{program} (Debian's package {self._missing[program]})")
            report.outcome = "skipped"
            report.longrepr = str(item.path), item.location[1] or 0, reason
        return report
