"""Waits for a lock, and runs a command for as long as the lock is held.

Signals are blocked and taken by sigtimedwait(2), so none interrupts a step. The command stays in the caller's
process group and keeps the terminal. Its parent is a *supervisor*, a fork of this process that adopts its
orphans, and ends them when the command ends or this process is killed. If the supervisor is killed, this
process ends them.

The daemon is told of the claim before the command starts, and then stores the job's changes on the mount only
while the claim lasts (`vfs/locks/claims.py`).
"""

import contextlib
import math
import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from typing import IO, Any, Final, NoReturn, override

import click

from aspenfs import errors
from aspenfs.client.connection import KeyRecord
from aspenfs.client.locks import (
    FIRST_ANSWER_S,
    LOST_AT,
    NOT_RENEWED,
    SLEEP_S_MAX,
    START_BEFORE,
    LockClaim,
    now_s,
)
from aspenfs.console.output import Failure, escape_bytes
from aspenfs.console.user_command import (
    EXIT_TIMEOUT,
    STOPPING,
    BlockedSignals,
    as_in_a_shell,
    cannot_run,
    is_from_keyboard,
)
from aspenfs.host.processes import descendants
from aspenfs.host.processes.supervisor import GRACE_S, Exited, Signalled, Supervisor

EXIT_LOST: Final = 125
_KILL_AT: Final = 0.95  # of a lease without a renewal: the command must be gone before the next holder starts
_LINGER_S: Final = 1.0  # for what a command leaves running to end by itself, such as the `tee` of its output


@contextlib.contextmanager
def _stderr_may_fail() -> Iterator[None]:
    """Keeps the exit code if stderr is a file on the mount, to which a lost lock forbids writing."""
    try:
        yield
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # or Python's last flush fails too, and exits with 120


class _Loss(Failure):
    @override
    def show(self, file: IO[Any] | None = None) -> None:
        with _stderr_may_fail():
            super().show(file)


class LockRunner:
    """A context manager that enters a lock's queue, and leaves it however the block ends. `title` names the
    lock in messages.
    """

    def __init__(self, claim: LockClaim, title: str) -> None:
        self._claim = claim
        self._title = title
        self._holder = os.getpid()

    def __enter__(self) -> LockRunner:
        self._signals = BlockedSignals()
        main = threading.get_ident()
        self._claim.start(lambda: signal.pthread_kill(main, signal.SIGCHLD))
        return self

    def __exit__(self, *_: object) -> None:
        if not self._claim.release():
            with _stderr_may_fail():
                click.echo(f"aspen: could not release {self._title}; it expires with its lease", err=True)

    def acquire(self, timeout_s: float | None) -> KeyRecord:
        """Waits until the claim is first in the queue, and returns its record. Raises Failure at the timeout
        or if the claim is lost.
        """
        claim = self._claim
        begun_s = now_s()
        announces = sys.stderr.isatty()
        while True:
            if isinstance(claim.failure, errors.LockLost | errors.LeaseNotFound):
                raise Failure(
                    f"lost the place in the queue for {self._title}: {claim.failure}",
                    advice="run the command again",
                    exit_code=EXIT_LOST,
                    name="LockLost",
                )
            if claim.failure is not None:
                raise claim.failure
            holder = claim.holder
            wait_s = FIRST_ANSWER_S  # even a timeout of 0 waits this long to learn who holds the lock
            cause = "the cluster is not responding"
            if holder is not None and holder.key != claim.key:
                cause = f"it is held by {escape_bytes(holder.value or b'', limit=200)}"
                wait_s = 0
            elif holder is not None and claim.spent < START_BEFORE:
                return holder
            if timeout_s is not None and now_s() - begun_s >= max(timeout_s, wait_s):
                raise Failure(
                    f"did not get {self._title} within {timeout_s:g} s: {cause}",
                    exit_code=EXIT_TIMEOUT,
                    name="WouldBlock",
                )
            is_held_by_other = not wait_s
            if announces and is_held_by_other:
                announces = False
                click.echo(f"aspen: waiting for {self._title}: {cause}", err=True)
            left_s = math.inf if timeout_s is None else begun_s + max(timeout_s, wait_s) - now_s()
            if (received := self._wait(left_s)) is not None:
                sys.exit(as_in_a_shell(-received.si_signo))

    def keep(self) -> None:
        """Holds the lock until a signal arrives. Raises Failure if the lock is lost."""
        while self._wait(self._safe_s()) is None:
            if (loss := self._loss()) is not None:
                raise loss

    def run(self, command: Sequence[str], environment: Mapping[str, str]) -> int:
        """Runs a command under the lock, and returns its exit code as a shell reports it.

        If the lock is lost, it ends the command and raises Failure.
        """
        claim = self._claim
        claim.tell_daemon("claim.hold", key=claim.key)
        if (loss := self._loss()) is not None:
            raise loss
        inherited = descendants.find()  # a shell may have left children to this process
        descendants.adopt()
        # `held` stays open until this process exits. The supervisor then reads the end of file from `line`.
        line, held = os.pipe()
        supervisor = os.fork()
        if not supervisor:
            os.close(held)
            self._run_supervisor(line, command, environment)
        os.close(line)
        while (loss := self._loss()) is None:
            if (code := descendants.reap().get(supervisor)) is not None:
                if code < 0:  # the supervisor was killed, and has left the command running
                    descendants.end(spared=inherited)
                claim.tell_daemon("claim.release")
                return as_in_a_shell(code)
            received = self._wait(self._safe_s())
            if received is not None and not is_from_keyboard(received):
                os.kill(supervisor, received.si_signo)
        # The lock is lost. The command gets the rest of the lease to end, and is then killed.
        grace_s = (_KILL_AT - max(claim.spent, LOST_AT)) * claim.ttl_s
        descendants.end(
            grace_s, living=lambda: [pid for pid in descendants.find(inherited) if pid != supervisor]
        )
        descendants.end(spared=inherited)
        raise loss

    def _run_supervisor(self, line: int, command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
        """Starts and supervises the command in the forked child, then exits. Returning would release the
        parent's claim.
        """
        code = EXIT_LOST
        try:
            with Supervisor(line) as supervisor:
                if os.getppid() == self._holder:  # or the holder has died since the fork
                    pid = self._spawn(supervisor, command, environment)
                    os.setpgid(0, 0)  # so it survives a SIGKILL to the whole job
                    code = self._supervise(supervisor, pid)
        except Failure as failure:
            failure.show()
            code = failure.exit_code
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def _supervise(self, supervisor: Supervisor, command: int) -> int:
        """Forwards signals to the command until it ends, then ends the processes that it left behind. Returns
        its exit code.
        """
        is_stopped = False
        events = supervisor.events(self._signals.numbers)
        while isinstance(event := next(events), Signalled):
            is_stopped |= event.number in STOPPING
            descendants.send([command], event.number)
        if not isinstance(event, Exited):
            descendants.end()
            return EXIT_LOST
        descendants.reap()
        if is_stopped or event.code < 0:
            supervisor.end(GRACE_S)
        else:
            # A daemon that the command has started on purpose has a session of its own.
            descendants.wait(_LINGER_S, _in_session)
            descendants.end(GRACE_S, living=_in_session)
        return as_in_a_shell(event.code)

    def _safe_s(self) -> float:
        """Returns the seconds until the lock must count as lost, unless its lease is renewed."""
        return (LOST_AT - self._claim.spent) * self._claim.ttl_s

    def _wait(self, seconds: float) -> signal.struct_siginfo | None:
        """Sleeps up to `seconds`, until a signal arrives, a child ends or the claim changes. Returns the
        signal if it is one to forward.
        """
        return self._signals.wait(min(seconds, SLEEP_S_MAX))

    def _loss(self) -> Failure | None:
        if self._claim.failure is None and self._claim.spent < LOST_AT:
            return None
        cause = self._claim.failure or NOT_RENEWED
        advice = "" if self._claim.failure else "see `aspen status`; a longer --ttl outlasts longer outages"
        return _Loss(f"lost {self._title}: {cause}", advice=advice, exit_code=EXIT_LOST, name="LockLost")

    def _spawn(self, supervisor: Supervisor, command: Sequence[str], environment: Mapping[str, str]) -> int:
        parent = os.getpid()

        def prepare() -> None:
            descendants.die_with_parent(parent)
            self._signals.unblock()

        try:
            return supervisor.start(
                command, env={**os.environ, **environment}, preexec_fn=prepare, close_fds=False
            )
        except OSError as error:
            raise cannot_run(command, error) from None


def _in_session() -> list[int]:
    """Returns the pids of the descendants that are in this process's session."""
    pids = []
    for pid in descendants.find():
        with contextlib.suppress(ProcessLookupError):
            if os.getsid(pid) == os.getsid(0):
                pids.append(pid)
    return pids
