"""How the processes of `aspen run` begin, report and end, without a trace of Python in the program."""

import os
import resource
import signal
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import click

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.console.user_command import as_in_a_shell, cannot_run
from aspenfs.host.processes import descendants

EXIT_FAILED: Final = 125  # as env(1)


def say(text: str) -> None:
    with suppress(OSError):  # the program must outlast the reader of its log
        click.echo(f"aspen: {text}", err=True)


def shown(path: str) -> str:
    return escape_bytes(os.fsencode(path))


def is_started_by_systemd() -> bool:
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())


def environment(variables: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Returns the inherited variables and the given ones, without Python's own LC_CTYPE (PEP 538)."""
    inherited = dict(os.environb)
    with suppress(OSError):
        original = (entry.partition(b"=") for entry in Path("/proc/self/environ").read_bytes().split(b"\0"))
        inherited.pop(b"LC_CTYPE", None)
        inherited |= {name: value for name, _, value in original if name == b"LC_CTYPE"}
    return {**inherited, **variables}


def execute(command: Sequence[str], variables: Mapping[bytes, bytes]) -> NoReturn:
    """Replaces this process by the command. Raises Failure."""
    # Python overwrites the inherited action of these two. systemd's default is IgnoreSIGPIPE=yes.
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN if is_started_by_systemd() else signal.SIG_DFL)
    try:
        os.execvpe(command[0], list(command), environment(variables))
    except OSError as error:
        raise cannot_run(command, error) from None


def fork(work: Callable[[], None]) -> int:
    """Runs `work` in a child that dies with this process, and returns its pid."""
    parent = os.getpid()
    code = EXIT_FAILED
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


def take_default_action(number: int) -> None:
    """Dies of a blocked signal, or is stopped by it until SIGCONT."""
    if number == signal.SIGKILL:
        os.kill(os.getpid(), number)
        return
    former = signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)
    # Unblocking delivers the signal, and returns the former mask, which is restored after a stop.
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.pthread_sigmask(signal.SIG_UNBLOCK, [number]))
    signal.signal(number, former)


def exit_like(code: int) -> NoReturn:
    """Exits with a code, or dies of the signal that a negative one names: systemd tells SIGTERM from 143."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # this process has the secrets, and no fault
        take_default_action(-code)
    sys.exit(as_in_a_shell(code))  # a container's first process ignores its own signals
