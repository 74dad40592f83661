"""Runs tests that pytest has collected in a forked child, and removes all that the child leaves behind.

A fork saves the seconds of importing and collecting, which would be most of the time for one fault.
"""

import ctypes
import os
import shutil
import signal
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple, NoReturn

import pytest

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_CLONE_NEWNS: Final = 0x20000
_libc: Final = ctypes.CDLL(None)


class OutOfTime(Exception):
    """The time limit of the whole run has passed."""


class Outcome(Enum):
    PASSED = auto()  # or skipped
    FAILED = auto()  # or it has ended its process
    HUNG = auto()


class Result(NamedTuple):
    test: pytest.Item
    outcome: Outcome
    seconds: float = 0
    marks: Sequence[tuple[int, int]] = ()  # of `switch.take_marks`


class Forks:
    """Runs one child at a time. `directory` exists while a child runs, and has its temporary files."""

    def __init__(self, switch: ModuleType, directory: Path, deadline_s: float) -> None:
        self._switch = switch
        self._directory = directory
        self._deadline_s = deadline_s  # of the whole run, by the monotonic clock
        self._has_failed = False  # in the child
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # a daemon that detaches stays a descendant

    def run(self, limits_s: dict[pytest.Item, float], fault_number: int) -> list[Result]:
        """Runs the tests in their order, each within its limit, up to the first that does not pass.

        Raises OutOfTime.
        """
        self._directory.mkdir()
        self._switch.take_marks()  # those of imports, or of a killed child
        self._switch.turn_on(fault_number)
        reader, writer = Pipe(duplex=False)
        try:
            if os.fork() == 0:
                self._be_child(list(limits_s), writer)
            writer.close()
            return list(self._results(limits_s, reader))
        finally:
            _kill_descendants()
            reader.close()
            shutil.rmtree(self._directory)

    def _results(self, limits_s: dict[pytest.Item, float], reader: Connection) -> Iterator[Result]:
        for test, limit_s in limits_s.items():
            remaining_s = self._deadline_s - time.monotonic()
            if remaining_s <= 0:
                raise OutOfTime
            if reader.poll(min(limit_s, remaining_s)):
                try:
                    result = Result(test, *reader.recv())
                except EOFError:
                    result = Result(test, Outcome.FAILED)
            elif remaining_s < limit_s:
                raise OutOfTime
            else:
                result = Result(test, Outcome.HUNG)
            yield result
            if result.outcome is not Outcome.PASSED:
                return

    def _be_child(self, tests: Sequence[pytest.Item], writer: Connection) -> NoReturn:
        try:
            os.setsid()  # Ctrl-C is for the parent, and must not look like a failed test
            _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            _libc.unshare(_CLONE_NEWNS)  # its mounts end with it; without the privilege it makes none
            os.environ["TMPDIR"] = tempfile.tempdir = str(self._directory)
            tests[0].config.pluginmanager.register(self)
            for test, next_test in zip(tests, [*tests[1:], None], strict=True):
                begun_s = time.monotonic()
                test.ihook.pytest_runtest_protocol(item=test, nextitem=next_test)
                outcome = Outcome.FAILED if self._has_failed else Outcome.PASSED
                writer.send((outcome, time.monotonic() - begun_s, self._switch.take_marks()))
                if self._has_failed:
                    break
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)  # the parent's clean-up must not run here

    # --- hooks of pytest, in the child ---

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._has_failed |= report.failed

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        return "", "", ""  # prints no dot


def _kill_descendants() -> None:
    """Kills them all before it waits, since one may be stuck in a mount that another serves."""
    while descendants := _descendants():
        for pid in descendants:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        os.wait()


def _descendants() -> list[int]:
    children = defaultdict(list)  # by the parent's pid
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/stat", "rb") as stat:
            _, parent, *_ = stat.read().rpartition(b")")[2].split()
            children[int(parent)].append(int(pid))
    descendants = children.pop(os.getpid(), [])
    for pid in descendants:  # the list grows meanwhile
        descendants += children.pop(pid, [])
    return descendants
