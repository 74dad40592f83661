"""Waiting for a claim, and running a command for as long as it holds.

Signals are blocked and taken by sigtimedwait(2), so none interrupts a step. The command stays in the caller's
process group and keeps the terminal. This process adopts its orphans, so that all of them can be ended.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import click

from aspenfs import errors
from aspenfs.cli.claims import Claim, now_s
from aspenfs.cli.client import Record
from aspenfs.cli.output import Failure, shown

EXIT_TIMEOUT, EXIT_LOST, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 124, 125, 126, 127  # as timeout(1)
_SIGNALLED: Final = 128
# Parts of a lease without a renewal. The command must be gone before the next holder can start.
_START_BEFORE, _TERMINATE_AT, _KILL_AT = 0.5, 0.8, 0.95
_TICK_S: Final = 0.05
_FIRST_ANSWER_S: Final = 10.0  # even the shortest timeout waits so long to learn whether the lock is free
_PASSED_ON: Final = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_SI_KERNEL: Final = 0x80
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


class Holding:
    """Enters the queue, and leaves it however the block ends. `title` names the lock in messages."""

    def __init__(self, claim: Claim, title: str) -> None:
        self._claim, self._title = claim, title
        heeded = (number for number in _PASSED_ON if signal.getsignal(number) != signal.SIG_IGN)  # nohup(1)
        self._signals = {signal.SIGCHLD, *heeded}

    def __enter__(self) -> "Holding":
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, the exit code would be lost
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*self._signals, signal.SIGPIPE})
        main = threading.get_ident()
        self._claim.start(lambda: signal.pthread_kill(main, signal.SIGCHLD))
        return self

    def __exit__(self, *_: object) -> None:
        if not self._claim.release():
            click.echo(f"aspen: could not release {self._title}; it ends with its lease", err=True)

    def acquire(self, timeout_s: float | None) -> Record:
        """The claim's key, once it is the first."""
        claim, begun_s = self._claim, now_s()
        announces = sys.stderr.isatty()
        while True:
            if isinstance(claim.failure, errors.LockLost | errors.LeaseNotFound):
                raise Failure(
                    f"lost the place in the queue for {self._title}: {claim.failure}",
                    advice="run it again",
                    exit_code=EXIT_LOST,
                    name="LockLost",
                )
            if claim.failure is not None:
                raise claim.failure
            holder, patience_s = claim.holder, _FIRST_ANSWER_S
            cause = "the cluster does not answer"
            if holder is not None and holder.key != claim.key:
                cause, patience_s = f"it is held by {shown(holder.value or b'', limit=200)}", 0
            elif holder is not None and claim.spent < _START_BEFORE:
                return holder
            if timeout_s is not None and now_s() - begun_s >= max(timeout_s, patience_s):
                raise Failure(
                    f"did not get {self._title} within {timeout_s:g} s: {cause}",
                    exit_code=EXIT_TIMEOUT,
                    name="WouldBlock",
                )
            if announces and not patience_s:
                announces = False
                click.echo(f"aspen: waiting for {self._title}: {cause}", err=True)
            if (received := self._wait()) is not None:
                sys.exit(_SIGNALLED + received.si_signo)

    def keep(self) -> None:
        """Returns at the first signal."""
        while self._wait() is None:
            if (loss := self._loss()) is not None:
                raise loss

    def run(self, command: Sequence[str], environment: Mapping[str, str]) -> int:
        """The command's exit code, as a shell reports it."""
        process = self._spawn(command, environment)
        while (loss := self._loss()) is None:
            if (code := _reap().get(process.pid)) is not None:
                process.returncode = code
                return code if code >= 0 else _SIGNALLED - code
            received = self._wait()
            # The terminal sends Ctrl-C and Ctrl-\ to the command too.
            if received is not None and (
                received.si_code != _SI_KERNEL or received.si_signo == signal.SIGHUP
            ):
                with contextlib.suppress(PermissionError):
                    os.kill(process.pid, received.si_signo)
        self._end_descendants()
        raise loss

    def _wait(self) -> signal.struct_siginfo | None:
        received = signal.sigtimedwait(self._signals, _TICK_S)
        # After SIGSTOP and SIGCONT beyond the timeout, Python returns an unfilled siginfo instead of None.
        if received is None or received.si_signo not in self._signals - {signal.SIGCHLD}:
            return None
        return received

    def _loss(self) -> Failure | None:
        if self._claim.failure is None and self._claim.spent < _TERMINATE_AT:
            return None
        cause = self._claim.failure or "its lease could not be renewed in time"
        advice = "" if self._claim.failure else "see `aspen status`; a longer --ttl outlasts longer outages"
        return Failure(f"lost {self._title}: {cause}", advice=advice, exit_code=EXIT_LOST, name="LockLost")

    def _spawn(self, command: Sequence[str], environment: Mapping[str, str]) -> "subprocess.Popen[bytes]":
        prctl, parent = ctypes.CDLL(None).prctl, os.getpid()
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

        def prepare() -> None:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            if os.getppid() != parent:
                os._exit(EXIT_LOST)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

        try:
            return subprocess.Popen(
                command, env={**os.environ, **environment}, preexec_fn=prepare, close_fds=False
            )
        except OSError as error:
            code = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
            raise Failure(
                f"cannot run {shown(os.fsencode(command[0]))}: {error.strerror}", exit_code=code
            ) from None

    def _end_descendants(self) -> None:
        claim = self._claim
        deadline_s = now_s() + (_KILL_AT - max(claim.spent, _TERMINATE_AT)) * claim.ttl_s
        _send(_descendants(), signal.SIGTERM)
        while now_s() < deadline_s and _descendants():
            self._wait()
            _reap()
        killed: set[int] = set()
        while left := [pid for pid in _descendants() if pid not in killed]:  # some may fork meanwhile
            _send(left, signal.SIGKILL)
            killed.update(left)


def _reap() -> dict[int, int]:
    """Exit codes by pid of the children that have ended, adopted ones included."""
    codes = {}
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes


def _descendants() -> list[int]:
    """Parents first: a shell whose child ends before it would start its next command."""
    children = defaultdict(list)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):
            parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]
            children[int(parent)].append(int(pid))
    found, unvisited = [], [os.getpid()]
    while unvisited:
        below = children.pop(unvisited.pop(), [])
        found += below
        unvisited += below
    return found


def _send(pids: Sequence[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
