"""Runs the program of `aspen run`: in place of this process, or as a child that is restarted or signalled.

A call on the mount can wait for as long as an outage lasts. So the parent never makes one, and always passes
signals on. A second child, the *watcher*, polls the inputs, and exits with their new state in a memfd.
"""

import math
import os
import pickle
import resource
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, NoReturn

import click

from aspenfs.console.output import Failure
from aspenfs.console.user_command import STOPPING, BlockedSignals, as_in_a_shell, cannot_run, is_from_keyboard
from aspenfs.features.secrets.cli.run.inputs import Inputs, InputState
from aspenfs.host import descendants, linux

EXIT_FAILED: Final = 125  # as env(1)
_SLEEP_S_MAX: Final = 3_600.0  # sigtimedwait(2) needs a finite time


class Reaction(NamedTuple):
    """What a change does. With both a signal and `restarts`, only other variables cause a restart."""

    restarts: bool
    signal: signal.Signals | None
    grace_s: float  # between SIGTERM and SIGKILL


def execute(command: Sequence[str], variables: Mapping[bytes, bytes]) -> NoReturn:
    """Replaces this process by the command. Raises Failure."""
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)  # Python ignores it, which exec would pass on
    try:
        os.execvpe(command[0], list(command), {**os.environb, **variables})
    except OSError as error:
        raise cannot_run(command, error) from None


class Program:
    """The command as a child of this process, which ends when and how that child does."""

    def __init__(self, command: Sequence[str], inputs: Inputs, state: InputState, reaction: Reaction) -> None:
        self._command, self._inputs, self._state, self._reaction = command, inputs, state, reaction
        self._signals = BlockedSignals()
        self._inherited = descendants.find()  # a shell may have left children to this process
        self._pid = 0
        self._code: int | None = None
        self._is_stopping = False  # the caller has asked it to end, so no change starts it again

    def run(self) -> NoReturn:
        descendants.adopt()
        self._start()
        while (state := self._next_state()) is not None:
            former, self._state = self._state, state
            what = "its files have" if state.variables == former.variables else "its variables have"
            number = self._reaction.signal
            if number is None or (self._reaction.restarts and state.variables != former.variables):
                _say(f"restarting the program, because {what} changed")
                self._restart()
            else:
                _say(f"sending {number.name} to the program, because {what} changed")
                descendants.send([self._pid], number)
        while self._code is None:
            self._wait()
        _exit_like(self._code)

    def _start(self) -> None:
        def run() -> None:
            self._signals.unblock()
            execute(self._command, self._state.variables)

        self._pid, self._code = _fork(run), None

    def _restart(self) -> None:
        """Ends the program and all that it has started, and only then starts it again."""
        deadline_s = time.monotonic() + self._reaction.grace_s
        descendants.send([self._pid], signal.SIGTERM)
        while self._code is None and (left_s := deadline_s - time.monotonic()) > 0:
            self._wait(left_s)
        descendants.end(deadline_s - time.monotonic(), spared=self._inherited)
        while self._code is None:
            self._wait()
        if not self._is_stopping and signal.sigpending().isdisjoint(STOPPING):
            self._start()

    def _next_state(self) -> InputState | None:
        """Waits for a change. Returns None as soon as the program has ended, or is asked to."""
        while self._is_running():  # a watcher that fails is replaced
            with open(linux.memfd_create("inputs"), "w+b", buffering=0) as result:
                watcher = _fork(partial(self._watch, result.fileno()))
                while (code := self._wait().get(watcher)) is None and self._is_running():
                    pass
                if code is None:
                    descendants.send([watcher], signal.SIGKILL)
                elif code == 0 and self._is_running():
                    result.seek(0)
                    state: InputState = pickle.loads(result.read())
                    return state
        return None

    def _watch(self, result: int) -> None:
        with open(result, "wb") as file:
            pickle.dump(self._inputs.next(self._state), file)

    def _is_running(self) -> bool:
        return self._code is None and not self._is_stopping

    def _wait(self, seconds: float = math.inf) -> Mapping[int, int]:
        """Waits for one signal, and passes it on. Returns the exit codes of the children that have ended."""
        if (received := self._signals.wait(min(seconds, _SLEEP_S_MAX))) is not None:
            self._is_stopping |= received.si_signo in STOPPING
            if not is_from_keyboard(received):
                descendants.send([self._pid], received.si_signo)
        codes = descendants.reap()
        self._code = codes.get(self._pid, self._code)
        return codes


def _say(text: str) -> None:
    with suppress(OSError):  # the program must outlast the reader of its log
        click.echo(f"aspen: {text}", err=True)


def _fork(work: Callable[[], None]) -> int:
    """Runs `work` in a child that dies with this process, and returns its pid."""
    parent, code = os.getpid(), EXIT_FAILED
    if pid := os.fork():
        return pid
    try:
        descendants.die_with_parent(parent)
        work()
        code = 0
    except Failure as failure:
        code = failure.exit_code
        failure.show()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _exit_like(code: int) -> NoReturn:
    """Exits with a code, or dies of the signal that a negative one names: systemd tells SIGTERM from 143."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # this process has the secrets, and no fault
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-code])
        os.kill(os.getpid(), -code)
    sys.exit(as_in_a_shell(code))  # a container's first process ignores its own signals
