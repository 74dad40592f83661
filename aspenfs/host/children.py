"""Starts and kills child processes from the event loop, and reads and writes their pipes."""

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import trio

_RECEIVE_BYTES: Final = 1 << 16  # the size of a pipe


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
