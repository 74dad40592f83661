"""Supervises a user's commands, for hooks, `aspen lock` and `aspen topic consume --exec`.

A killed process cannot stop its commands, and they would run beside those of its successor. So a supervisor
process stands between the two. It adopts the commands' orphans, and watches a descriptor, the *line*, that
becomes readable when its owner is gone. Each owner decides what a command that has exited may leave running.
This file imports little, so that a supervisor starts quickly.
"""

import os
import select
import signal
import subprocess
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

from aspenfs.host.processes import descendants

GRACE_S: Final = 2.0  # between SIGTERM and SIGKILL


class Exited(NamedTuple):
    pid: int
    code: int  # a signal is negative


class Signalled(NamedTuple):
    number: int


class LineReady:
    """The owner has sent something, or is gone."""


class Supervisor:
    """Makes this process a supervisor. If its block raises an error, all descendants are killed."""

    def __init__(self, line: int) -> None:
        self._line = line
        self._running: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        descendants.adopt()
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if error is not None:
            descendants.end()
        descendants.reap()

    def start(self, command: Sequence[str], **options: Any) -> int:
        """Starts a command with the options of `subprocess.Popen`, and returns its pid. Raises OSError."""
        process = subprocess.Popen(command, **options)
        self._running[process.pid] = process
        return process.pid

    def events(
        self, signals: Collection[int] = (), timeout_s: float | None = None
    ) -> Iterator[Exited | Signalled | LineReady]:
        """Yields what happens until the timeout, and reaps orphans. Call it once.

        A signal that a command has sent comes before its exit. On Linux a command is reaped only after its
        event, so its pid and its group can still be signalled.
        """
        woken, waker = os.pipe()
        os.set_blocking(woken, False)
        os.set_blocking(waker, False)
        signal.set_wakeup_fd(waker, warn_on_full_buffer=False)
        for number in (caught := {signal.SIGCHLD, *signals}):
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, caught)
        waiting = select.poll()
        begun_s = time.monotonic()
        waiting.register(woken, select.POLLIN)
        waiting.register(self._line, select.POLLIN)
        while True:
            exited = _next_exit()
            left_ms = None if timeout_s is None else max(0, begun_s + timeout_s - time.monotonic()) * 1000
            ready = dict(waiting.poll(0 if exited else left_ms))
            if woken in ready:
                yield from (Signalled(number) for number in os.read(woken, 4096) if number != signal.SIGCHLD)
            if exited and (process := self._running.pop(exited.pid, None)):
                process.returncode = exited.code
                yield exited
            if exited:
                os.waitpid(exited.pid, 0)
            if self._line in ready:
                yield LineReady()
            if left_ms == 0:
                return

    def end(self, grace_s: float) -> None:
        """Stops all descendants. It goes on reaping orphans, since a command may wait for them to vanish."""

        def living() -> list[int]:
            while (exited := _next_exit()) and exited.pid not in self._running:
                os.waitpid(exited.pid, 0)
            return descendants.find()

        descendants.end(grace_s, living=living)


def _next_exit() -> Exited | None:
    """Returns a child that has ended, without reaping it, or None."""
    with suppress(ChildProcessError):
        if child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return Exited(child.si_pid, child.si_status * (1 if child.si_code == os.CLD_EXITED else -1))
    return None
