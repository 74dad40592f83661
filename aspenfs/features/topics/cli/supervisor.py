"""The supervisor process between `aspen topic consume --exec` and its commands, which ends them when the
consumer ends.

It ends them all when its socket to the consumer is closed. The commands are in the consumer's process group
and keep its terminal; the supervisor has a group of its own, and so survives a signal to the consumer's.
"""

import marshal
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import BinaryIO, Final, NoReturn
lazy import tempfile

from aspenfs.host.processes import descendants, python_child
from aspenfs.host.processes.supervisor import GRACE_S, Exited, Signalled, Supervisor
lazy from aspenfs.host import linux

_CANNOT_EXECUTE: Final = 126  # as a shell reports it


class CommandSupervisor:
    """Starts the supervisor process, and runs commands through it for the consumer.

    `stop` is called when a command has sent SIGTERM or SIGINT to its parent, the supervisor.
    """

    def __init__(self, stop: Callable[[], object]) -> None:
        self._stop = stop
        self._inherited = descendants.find()  # a shell may have left children to us
        descendants.adopt()
        self._line, other_end = socket.socketpair()  # each byte carries the files of one command
        with other_end:
            group = os.getpgrp()  # 0: its leader is outside this pid namespace, so it cannot be joined
            child = python_child.prepare_bare(__name__, group, env=None, cwd=None, start_new_session=False)
            self._process = subprocess.Popen(
                **child, stdin=other_end.fileno(), process_group=0 if group else None
            )

    def close(self) -> None:
        """Ends the supervisor, and waits until no process of any command is left."""
        self._line.close()
        if self._process.wait():
            descendants.end(spared=self._inherited)

    def run(self, command: str, payload: bytes, environment: Mapping[bytes, bytes]) -> int:
        """Runs a shell command with `payload` on its standard input; any thread may call it.

        Returns its exit code, or the negated number of the signal that ended it.
        """
        reading, writing = os.pipe()
        with open(reading, "rb") as answer:
            with (
                open(writing, "wb"),
                _in_memory(marshal.dumps((command, dict(environment)))) as order,
                _in_memory(payload) as stdin,  # from a pipe, a part of the payload could pass for the whole
                suppress(ConnectionError),
            ):
                files = struct.pack("3i", order.fileno(), stdin.fileno(), writing)
                rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, files
                self._line.sendmsg([b"r"], [rights], socket.MSG_NOSIGNAL)
            words = answer.read().split()
        if not words:
            self._exit_with_supervisor()
        exit_code, is_stopped = map(int, words)
        if is_stopped:
            self._stop()
        return exit_code

    def _exit_with_supervisor(self) -> NoReturn:
        """Ends the consumer and its commands when the child process that supervises them has died.

        If a signal killed that child, the consumer kills itself with the same signal.
        """
        code = self._process.wait()
        descendants.end(spared=self._inherited)
        os.write(2, b"aspen: the process that starts the commands has died; killing them and the consumer\n")
        if code < 0:
            os.kill(os.getpid(), -code)
        os._exit(1)


def _in_memory(content: bytes) -> BinaryIO:
    """Returns a file without a name that has `content`. Outside Linux it is on a disk."""
    if sys.platform == "linux":
        file = os.fdopen(linux.memfd_create("aspen"), "w+b")
    else:
        file = tempfile.TemporaryFile()  # noqa: SIM115 – the caller closes it
    file.write(content)
    file.seek(0)
    return file


def _serve(supervisor: Supervisor, line: socket.socket, group: int) -> bool:
    """Runs the consumer's commands until its socket is closed. Returns whether a command is still running."""
    pipes: dict[int, int] = {}  # for the answers, by pid
    is_stopped = False

    def answer(pipe: int, code: int) -> None:
        with suppress(OSError), open(pipe, "wb") as file:
            file.write(b"%d %d" % (code, is_stopped))

    for event in supervisor.events((signal.SIGTERM, signal.SIGINT)):
        if isinstance(event, Signalled):
            is_stopped = True
        elif isinstance(event, Exited):
            answer(pipes.pop(event.pid), event.code)
        elif files := socket.recv_fds(line, 1, 3)[1]:
            # The descriptors are those that `run` sends: the order, the payload, and the answer's pipe.
            try:
                with open(files[0], "rb") as order, open(files[1], "rb") as stdin:
                    command, environment = marshal.loads(order.read())
                    shell = ["/bin/sh", "-c", command]
                    pid = supervisor.start(shell, stdin=stdin, env=environment, process_group=group or None)
                pipes[pid] = files[2]
            except OSError:
                answer(files[2], _CANNOT_EXECUTE)
        else:
            break
    return bool(pipes)


def main() -> None:
    with Supervisor(0) as supervisor:
        supervisor.end(0 if _serve(supervisor, socket.socket(fileno=0), int(sys.argv[1])) else GRACE_S)
