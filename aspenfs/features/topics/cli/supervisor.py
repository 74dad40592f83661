"""The supervisor process between `aspen topic consume --exec` and its commands, which ends them when the
consumer ends.

A killed consumer cannot end its commands, and they would run beside those of its successor. So the supervisor
starts them, adopts their orphans, and ends them all when its socket to the consumer is closed. The commands
are in the consumer's process group and keep its terminal; the supervisor has a group of its own, and so
survives a signal to the consumer's group. This file imports little, so that the supervisor starts quickly.
"""

import marshal
import os
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import BinaryIO, Final, NoReturn

from aspenfs.host import descendants, linux, python_child

_GRACE_S: Final = 2.0  # between SIGTERM and SIGKILL, for what finished commands have left running
_CANNOT_EXECUTE: Final = 126  # as a shell reports it


class CommandSupervisor:
    """Starts the supervisor process, and runs commands through it for the consumer.

    `stop` is called when a command has sent SIGTERM or SIGINT to its parent, the supervisor.
    """

    def __init__(self, stop: Callable[[], object]) -> None:
        self._stop, self._inherited = stop, descendants.find()  # a shell may have left children to us
        descendants.adopt()
        self._line, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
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
        if int(words[1]):
            self._stop()
        return int(words[0])

    def _exit_with_supervisor(self) -> NoReturn:
        """Ends the consumer and its commands when the child process that supervises them has died.

        If a signal killed that child, the consumer kills itself with the same signal.
        """
        code = self._process.wait()
        descendants.end(spared=self._inherited)
        os.write(2, b"aspen: the process that starts the commands has died; ending them and the consumer\n")
        if code < 0:
            os.kill(os.getpid(), -code)
        os._exit(1)


def _in_memory(content: bytes) -> BinaryIO:
    file = os.fdopen(linux.memfd_create("aspen"), "w+b")
    file.write(content)
    file.seek(0)
    return file


def _start(order: int, stdin: int, group: int) -> "subprocess.Popen[bytes]":
    """Starts the command that is serialised, with its environment, in the file descriptor `order`. Raises
    OSError.
    """
    with open(order, "rb") as file, open(stdin, "rb"):
        command, environment = marshal.loads(file.read())
        shell = ["/bin/sh", "-c", command]
        return subprocess.Popen(shell, stdin=stdin, env=environment, process_group=group or None)


def _serve(line: socket.socket, group: int) -> bool:
    """Runs the consumer's commands until its socket is closed. Returns whether a command is still running."""
    running: dict[int, tuple[subprocess.Popen[bytes], int]] = {}  # with the pipe for its answer, by pid
    received: set[int] = set()
    woken, waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(waker, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: received.add(number))

    def answer(pipe: int, code: int) -> None:
        with suppress(OSError), open(pipe, "wb") as file:
            file.write(b"%d %d" % (code, bool(received - {signal.SIGCHLD})))

    while True:
        ready, _, _ = select.select([line.fileno(), woken], [], [])
        if woken in ready:
            os.read(woken, 4096)
        for pid, code in descendants.reap().items():
            if pid in running:
                process, pipe = running.pop(pid)
                process.returncode = code
                answer(pipe, code)
        if line.fileno() in ready:
            _, files, _, _ = socket.recv_fds(line, 1, 3)
            if not files:
                return bool(running)
            try:
                process = _start(files[0], files[1], group)
                running[process.pid] = process, files[2]
            except OSError:
                answer(files[2], _CANNOT_EXECUTE)


def main() -> None:
    descendants.adopt()
    grace_s = 0.0
    try:
        if not _serve(socket.socket(fileno=0), int(sys.argv[1])):
            grace_s = _GRACE_S
    finally:
        descendants.end(grace_s)
        descendants.reap()
