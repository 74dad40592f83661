"""Starts and kills child processes from the event loop, and reads and writes their pipes."""

import errno
import marshal
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

_RECEIVE_BYTES: Final = 1 << 16  # the size of a pipe
_LENGTH_BYTES: Final = 4
_EXIT_S: Final = 1.0  # for a killed process to end


async def start(args: Sequence[str | bytes], **options: Any) -> trio.Process:
    """Starts a process with a group of its own, from the arguments of `subprocess.Popen`. Raises OSError."""
    group = None if options.get("start_new_session") else 0
    return await trio.lowlevel.open_process(args, process_group=group, **options)


async def end(process: trio.Process) -> None:
    """Kills a process and its group unless it has exited, and closes its pipes, also if cancelled."""
    with trio.CancelScope(shield=True):
        if process.returncode is None:  # not reaped, so the number of its group is still its own
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
        for pipe in filter(None, (process.stdin, process.stdout, process.stderr)):
            await pipe.aclose()


async def feed(process: trio.Process, data: bytes) -> None:
    """Sends all of a process's input, which it need not read."""
    assert process.stdin is not None
    with suppress(trio.BrokenResourceError):
        async with process.stdin:
            await process.stdin.send_all(data)


async def receive(stream: trio.abc.ReceiveStream, size: int) -> bytes:
    """Returns exactly `size` bytes. Raises EOFError if the stream ends before."""
    parts = []
    while size:
        parts.append(await stream.receive_some(min(size, _RECEIVE_BYTES)))
        if not parts[-1]:
            raise EOFError("the process has exited")
        size -= len(parts[-1])
    return b"".join(parts)


class Answerer:
    """A child process that answers requests one at a time, and starts at the first. Both are marshalled, and
    four bytes with its length precede each answer. `prepare` returns the arguments of `subprocess.Popen`.
    """

    def __init__(self, prepare: Callable[[], dict[str, Any]]) -> None:
        self._prepare = prepare
        self._process: tuple[subprocess.Popen[bytes], trio.SocketStream] | None = None

    def ensure_started(self) -> int:
        """Returns the pid of the process that gets the next request. Raises OSError."""
        self._process = process, _ = self._process or self._start()
        return process.pid

    async def request(self, request: Any) -> Any:
        """Sends a request, and returns the process's answer. Raises OSError.

        After an error or a cancellation, the next request starts a new process.
        """
        self._process = _, stream = self._process or self._start()
        try:
            await stream.send_all(marshal.dumps(request))
            length = int.from_bytes(await receive(stream, _LENGTH_BYTES))
            return marshal.loads(await receive(stream, length))
        except EOFError, trio.BrokenResourceError:
            await self.stop()
            raise ChildProcessError(errno.ECHILD, "a child process has exited") from None
        except trio.Cancelled:
            await self.stop()
            raise

    def _start(self) -> tuple[subprocess.Popen[bytes], trio.SocketStream]:
        """Starts the process from the main thread, since it dies with the thread that has started it."""
        options = self._prepare()
        ours, theirs = socket.socketpair()
        with ours, theirs:
            process = subprocess.Popen(**options, stdin=theirs.fileno(), stdout=theirs.fileno())
            return process, trio.SocketStream(trio.socket.from_stdlib_socket(ours.dup()))

    async def stop(self) -> None:
        if self._process is not None:
            (process, stream), self._process = self._process, None
            process.kill()
            stream.socket.close()
            with trio.CancelScope(shield=True), suppress(subprocess.TimeoutExpired):
                await trio.to_thread.run_sync(process.wait, _EXIT_S)
