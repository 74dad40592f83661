"""The child of `aspen run` that makes all calls on the mount, and decides when a change may be applied.

It sends the new `InputState` to its parent once this host has its turn and the check has passed. The parent
answers `Progress.APPLIED`, or the monotonic time before which it applies nothing.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from enum import Enum, auto
from multiprocessing.connection import Connection
from typing import Final, NamedTuple, NoReturn

from aspenfs.console.output import Failure
from aspenfs.console.user_command import as_in_a_shell
from aspenfs.features.secrets.cli.run.inputs import REPEAT_S, Inputs, InputState
from aspenfs.features.secrets.cli.run.process import environment
from aspenfs.features.secrets.cli.run.turns import Turns
from aspenfs.host.processes import descendants

CHECK_S_MAX: Final = 60  # a check that hangs would hold back the repair too


class Progress(Enum):
    APPLIED = auto()
    STAYED_UP = auto()  # since the last APPLIED


class Precautions(NamedTuple):
    """The options --check, --turns and --min-uptime."""

    check: str | None = None
    turns: Turns | None = None
    uptime_s: float = 0


def run_check(command: str, state: InputState) -> None:
    """Runs a shell's command with the variables, and its output on stderr. Raises Failure if it fails."""
    parent = os.getpid()
    variables = environment(state.environment())
    variables.pop(b"NOTIFY_SOCKET", None)

    def prepare() -> None:
        descendants.die_with_parent(parent)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    former = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, the exit code would be lost
    with subprocess.Popen(
        ["/bin/sh", "-c", command],
        cwd=state.directory.to_enter() if state.directory else None,
        env=variables,
        stdin=subprocess.DEVNULL,
        stdout=2,
        start_new_session=True,
        preexec_fn=prepare,
    ) as shell:
        try:
            code = shell.wait(CHECK_S_MAX)
        except subprocess.TimeoutExpired:
            raise Failure(f"the --check command did not finish within {CHECK_S_MAX} s") from None
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(shell.pid, signal.SIGKILL)
            signal.signal(signal.SIGCHLD, former)
    if code:
        raise Failure(f"the --check command failed with exit code {as_in_a_shell(code)}")


class _FailedCheck(NamedTuple):
    state: InputState
    message: str
    retry_at_s: float  # a database may get its new password after the secret does


class Watcher:
    """The `Gate` of the inputs. `state` is what the program has."""

    def __init__(
        self, parent: Connection, inputs: Inputs, state: InputState, precautions: Precautions
    ) -> None:
        self._parent = parent
        self._parent_pid = os.getpid()  # this runs before the fork
        self._inputs = inputs
        self._state = state
        self._precautions = precautions
        self._is_on_trial = False  # the program has yet to stay up, so this host keeps its turn
        self._not_before_s = 0.0
        self._failed: _FailedCheck | None = None

    def run(self) -> NoReturn:
        while True:
            self._parent.send(state := self._inputs.next(self._state, self))
            while (answer := self._parent.recv()) is Progress.STAYED_UP:
                self._is_on_trial = False
            if answer is Progress.APPLIED:
                self._state = state
                self._is_on_trial = True
            else:
                self._not_before_s = answer

    def begin_poll(self) -> None:
        # Only Linux kills this child when its parent dies.
        if sys.platform != "linux" and os.getppid() != self._parent_pid:
            os._exit(0)
        if not (turns := self._precautions.turns):
            return
        if self._parent.poll() and self._parent.recv() is Progress.STAYED_UP:
            self._is_on_trial = False
        if not self._is_on_trial:
            turns.end()
        turns.observe(self._read)

    def admit(self, state: InputState) -> None:
        """Returns if `state` is no change or may be applied now. Raises Failure with the reason to wait."""
        check = self._precautions.check
        turns = self._precautions.turns
        if turns:
            turns.forget_unless(state)
        if self._failed and not state.has_values_of(self._failed.state):
            self._failed = None
        if state.has_values_of(self._state):
            return
        if time.monotonic() < self._not_before_s:
            raise Failure("the program may be about to stop")
        if self._failed and time.monotonic() < self._failed.retry_at_s:
            raise Failure(self._failed.message)
        if turns:
            turns.take(self._read)
        if check:
            try:
                run_check(check, state)
            except Failure as failure:
                self._failed = _FailedCheck(state, failure.message, time.monotonic() + REPEAT_S)
                raise
        if turns:
            turns.announce()
        if (check or turns) and not state.has_values_of(self._read()):
            raise Failure("the secrets or files have changed again")
        if turns:
            turns.begin_trial()

    def _read(self) -> InputState:
        return self._inputs.read(self._state)
