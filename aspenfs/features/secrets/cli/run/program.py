"""Runs the program of `aspen run` as a child that is restarted or signalled, and stands in for it.

A call on the mount can wait for as long as an outage lasts. So the parent never makes one, and always passes
signals on. A second child, the `Watcher`, polls the inputs.

The program stays in the caller's process group, so that it shares the terminal with the rest of a pipeline.
"""

import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing import connection
from typing import Final, NamedTuple, NoReturn

from aspenfs.console.user_command import STOPPING
from aspenfs.features.secrets.cli.run import pending_signals, process
from aspenfs.features.secrets.cli.run.inputs import Inputs, InputState
from aspenfs.features.secrets.cli.run.notifications import Notifications
from aspenfs.features.secrets.cli.run.pending_signals import SLEEP_S_MAX, ReceivedSignal
from aspenfs.features.secrets.cli.run.process import say
from aspenfs.features.secrets.cli.run.watcher import Precautions, Progress, Watcher
from aspenfs.host.processes import descendants

_LOOK_S: Final = 0.1  # between two polls: only the end of a child raises SIGCHLD, not that of any descendant
_SIGNALS: Final = signal.valid_signals()
_SUSPENDING: Final = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
_OF_TERMINALS: Final = (*_SUSPENDING, signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH)
# At a hangup, the kernel sends these to the session's leader alone. Otherwise they go to a whole group.
_OF_HANGUPS: Final = (signal.SIGHUP, signal.SIGCONT)


class Reaction(NamedTuple):
    """What a change does. With both a signal and `restarts`, changed files only cause the signal."""

    restarts: bool
    signal: signal.Signals | None
    grace_s: float  # between SIGTERM and SIGKILL
    precautions: Precautions = Precautions()

    @property
    def renews_variables(self) -> bool:
        """Whether changed variables reach the program. After SIGTERM, a service manager starts it anew."""
        return self.restarts or self.signal in (None, signal.SIGTERM)


def _cause(former: InputState, state: InputState) -> str:
    if state.variables != former.variables:
        return "its variables have changed"
    if not state.has_files_of(former):
        return "its files have changed"
    return "the commit or directory that it runs from is gone"


class Program:
    """The command as a child of this process, which ends when and how that child does."""

    def __init__(self, command: Sequence[str], inputs: Inputs, state: InputState, reaction: Reaction) -> None:
        self._command = command
        self._inputs = inputs
        self._state = state
        self._reaction = reaction
        self._callers_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        self._callers_sigchld = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, codes are lost
        self._pending = pending_signals.descriptors()
        self._notifications = Notifications()
        self._inherited = descendants.find()  # a shell may have left children to this process
        self._watcher = 0  # its pid
        self._child = 0  # the pid of the command
        # A code is an exit code, or minus the number of the signal that has ended the process.
        self._child_code: int | None = None
        self._code: int | None = None  # of the main process, which is the child unless MAINPID= names another
        self._passed_on: set[int] = set()  # the signals that the present program has got from this process
        self._stop_until_s = 0.0  # until which the program may be ending at the caller's wish
        self._is_suspending = False

    def run(self) -> NoReturn:
        descendants.adopt()
        self._start()
        while self._code is None:  # a watcher that fails is replaced
            self._follow_changes()
        has_died_of_our_signal = -self._code in self._passed_on
        was_told_to_stop = not self._passed_on.isdisjoint(STOPPING)
        if has_died_of_our_signal or was_told_to_stop:
            # systemd and a container's runtime kill the rest themselves, after a time of the user's choice.
            has_manager = process.is_started_by_systemd() or os.getpid() == 1
            number = -self._code if -self._code in STOPPING else signal.SIGTERM
            self._end_the_rest(number, math.inf if has_manager else self._reaction.grace_s)
        elif self._code == 0 and self._processes():
            say(
                "the program has left processes behind, which get no further "
                "changes: keep it in the foreground"
            )
        process.exit_like(self._code)

    # --- changes ---

    def _follow_changes(self) -> None:
        """Starts a watcher, and applies its changes until it or the program has ended."""
        precautions = self._reaction.precautions
        watcher, parent = connection.Pipe()
        with parent:
            self._watcher = process.fork(Watcher(parent, self._inputs, self._state, precautions).run)
        # If hosts take turns, each change begins a trial, which ends once the program has stayed up.
        trial_began_s = math.inf  # no trial is under way
        with watcher, suppress(EOFError, ConnectionError):
            while not self._has_ended():
                began_s = max(trial_began_s, self._notifications.ready_at_s, self._stop_until_s)
                left_s = began_s + precautions.uptime_s - time.monotonic()
                if left_s <= 0:
                    trial_began_s = math.inf
                    watcher.send(Progress.STAYED_UP)
                self._wait(left_s, watcher.fileno())
                if not self._has_ended() and watcher.poll():
                    state = watcher.recv()
                    if time.monotonic() < self._stop_until_s:  # it may be ending, so the change must wait
                        watcher.send(self._stop_until_s)
                        continue
                    self._apply(state)
                    trial_began_s = time.monotonic() if precautions.turns else math.inf
                    watcher.send(Progress.APPLIED)
        # These are the watcher and any check that it is running.
        watcher_processes = set(descendants.find(self._inherited)) - set(self._processes())
        descendants.send(sorted(watcher_processes), signal.SIGKILL)
        self._inherited += watcher_processes  # a call on the mount can delay their end

    def _apply(self, state: InputState) -> None:
        former = self._state
        self._state = state
        cause = _cause(former, state)
        number = self._reaction.signal
        if number is None or (self._reaction.restarts and state.needs_restart_after(former)):
            say(f"restarting the program, because {cause}")
            self._restart()
        else:
            say(f"sending {number.name} to the program, because {cause}")
            if state.directory != former.directory and number != signal.SIGTERM:
                say(
                    "a signal cannot change the working directory: unless the "
                    "program does so itself, drop --signal"
                )
            if state.variables != former.variables and not self._reaction.renews_variables:
                say("the program keeps its old variables, since a signal cannot change them: add --restart")
            self._pass_on(number)

    # --- the program's processes ---

    def _start(self) -> None:
        def run() -> None:
            self._notifications.hand_over()
            signal.signal(signal.SIGCHLD, self._callers_sigchld)
            if callable(signal.getsignal(signal.SIGINT)):
                signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, self._callers_mask)
            if self._state.directory:
                self._state.directory.enter()
            process.execute(self._command, self._state.environment())

        self._child = process.fork(run)
        self._child_code = self._code = None
        self._passed_on.clear()

    def _restart(self) -> None:
        """Ends the program and all that it has started, and only then starts it again."""
        self._stop_until_s = 0
        self._notifications.begin_restart()
        descendants.remember()
        for number in (signal.SIGTERM, signal.SIGCONT):
            descendants.send([self._main()], number)
        if not self._wait_until(self._has_ended, self._reaction.grace_s):
            say("killing the program, which did not exit within --grace")
        while self._code is None:
            descendants.send([self._main()], signal.SIGKILL)
            self._wait(_LOOK_S)
        self._end_the_rest(signal.SIGTERM, self._reaction.grace_s)
        self._wait(0)
        if not self._stop_until_s:  # or the caller has asked for a stop during the restart
            self._notifications.end_restart()
            self._start()

    def _end_the_rest(self, number: int, grace_s: float) -> None:
        left = self._processes()
        descendants.send(left, number)
        descendants.send(left, signal.SIGCONT)
        if not self._wait_until(lambda: not self._processes(), grace_s):
            say("killing the program's other processes, which did not exit within --grace")
        descendants.end(living=self._processes)
        self._wait_until(lambda: not self._processes(), grace_s)  # for their ports and locks

    def _has_ended(self) -> bool:
        return self._code is not None

    def _processes(self) -> list[int]:
        return descendants.find([*self._inherited, self._watcher])

    def _main(self) -> int:
        named = self._notifications.main_pid
        return named if descendants.includes(named) else self._child

    # --- events ---

    def _wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        deadline_s = time.monotonic() + seconds
        while not condition():
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                return False
            self._wait(min(left_s, _LOOK_S))
        return True

    def _wait(self, seconds: float, *descriptors: int) -> None:
        """Sleeps until something happens, and handles all signals, notifications and ends of children."""
        notifications = self._notifications
        sources = [*self._pending, *descriptors]
        if notifications.socket:
            sources.append(notifications.socket.fileno())
        connection.wait(sources, min(seconds, notifications.feed_watchdog(), SLEEP_S_MAX))
        for received in pending_signals.take():
            self._handle(received)
        codes = descendants.reap()
        notifications.relay(self._child, codes)  # a child may have named its successor before it ended
        if notifications.is_stopping:
            self._stop_until_s = math.inf
        self._child_code = codes.get(self._child, self._child_code)
        if self._code is None and self._main() == self._child:
            self._code = codes.get(notifications.main_pid, self._child_code)
        self._suspend_with_program()

    def _handle(self, received: ReceivedSignal) -> None:
        number = received.number
        if number in (*_SUSPENDING, signal.SIGCONT):
            self._is_suspending = number != signal.SIGCONT
        # A script's `kill 0` has reached the script too, and is not the caller's wish.
        if number == signal.SIGCHLD or received.sender in (self._child, os.getpid()):
            return
        if number == signal.SIGTERM:
            self._stop_until_s = math.inf
        elif number in STOPPING:  # nginx ends at SIGQUIT, but a JVM prints its threads
            self._stop_until_s = max(self._stop_until_s, time.monotonic() + self._reaction.grace_s)
        if number in STOPPING:
            descendants.remember()
        if not self._has_reached_program(received):
            self._pass_on(number)

    def _has_reached_program(self, received: ReceivedSignal) -> bool:
        """Whether the program has got a signal too, because the terminal sent it to their common group."""
        to_groups = _OF_TERMINALS if os.getsid(0) == os.getpid() else _OF_TERMINALS + _OF_HANGUPS
        if not received.may_be_from_terminal or received.number not in to_groups:
            return False
        with suppress(ProcessLookupError):
            return os.getpgid(self._main()) == os.getpgrp()
        return True

    def _pass_on(self, number: int) -> None:
        self._passed_on.add(number)
        descendants.send([self._main()] if self._code is None else self._processes(), number)

    def _suspend_with_program(self) -> None:
        """Stops this process if the program has stopped, so that a shell sees its job as stopped.

        A plain SIGSTOP counts only as the program's reaction to Ctrl-Z. Otherwise its sender would later
        continue only the program.
        """
        with suppress(ChildProcessError):
            if stopped := pending_signals.stopped_by(self._child):
                if stopped in _SUSPENDING:
                    process.take_default_action(stopped)
                elif self._is_suspending:
                    process.take_default_action(signal.SIGTSTP)
