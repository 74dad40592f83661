"""Runs git as a subprocess of the daemon, with limits on time, memory, output and the number of processes."""

import os
import resource
import signal
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO, Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.git_runner import GitOutput
from aspenfs.features.forge.core.objects.loose import OBJECT_BYTES_MAX
from aspenfs.host.processes import children
from aspenfs.limits import GIB, KIB, MIB

MEMORY_BYTES_MAX: Final = 4 * GIB  # of a process's heap: the largest object, its base and its delta
STDERR_BYTES_MAX: Final = 64 * KIB  # the last ones are kept
LONG_S: Final = 6 * 3600  # for work on all objects of a repository
WAITING_MAX: Final = 64  # for a turn
WAITING_S: Final = 60
_READ_BYTES: Final = 256 * KIB

Sink = Callable[[bytes], Awaitable[None]]
# A verification gets `CPU_S` seconds, and one more for each `BYTES_A_S` of its input.
CPU_S: Final = 30
BYTES_A_S: Final = MIB // 8


class ConcurrencyLimit:
    """Lets at most `total` callers work at once. `work` describes their work in the error message."""

    def __init__(self, total: int, work: str) -> None:
        self._free = trio.Semaphore(total)
        self._total = total
        self._work = work

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Holds a slot during the block. Raises Overloaded if too many wait, or the wait times out."""
        is_crowded = self._free.statistics().tasks_waiting >= WAITING_MAX
        with trio.move_on_after(0 if is_crowded else WAITING_S) as time_limit:
            await self._free.acquire()
        if time_limit.cancelled_caught:
            raise errors.Overloaded(
                f"this host is running too many {self._work} (limit {self._total}): "
                "try again, or use another host"
            )
        try:
            yield
        finally:
            self._free.release()


class _Enough(Exception):
    """Raised to stop git when its output exceeds the caller's limit."""


def plain_environment(directory: Path) -> dict[str, str]:
    """Returns variables with which git ignores the host's configuration, and repositories further up."""
    return {
        "PATH": os.environ.get("PATH", os.defpath),
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": os.devnull,
        # From version 3.0, git would not take its working directory for a bare repository.
        "GIT_CONFIG_COUNT": "1",
        "GIT_CONFIG_KEY_0": "safe.bareRepository",
        "GIT_CONFIG_VALUE_0": "all",
        "GIT_CEILING_DIRECTORIES": str(directory.parent),
        "GIT_NO_REPLACE_OBJECTS": "1",  # a pushed refs/replace/ must not change what is verified or reviewed
    }


async def stream_git(
    path: Path,
    arguments: Sequence[str | bytes],
    sink: Sink,
    *,
    stdin: bytes | IO[bytes] = b"",
    environment: Mapping[str, str] | None = None,
    timeout_s: int = LONG_S,
    niceness: int = 0,
) -> tuple[int, str]:
    """Runs git in `path` and passes its output to `sink`. Returns the exit code and stderr.

    Git and its children are killed if `sink` raises or the caller is cancelled. Raises NotSupported if the
    host has no git, and Busy after `timeout_s`.
    """
    process = await _start(path, arguments, stdin, environment or {})
    assert process.stdout is not None
    stderr = bytearray()
    try:
        with suppress(ProcessLookupError, PermissionError):  # it has ended; it has a lower limit
            resource.prlimit(process.pid, resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
            if niceness:
                os.setpriority(os.PRIO_PGRP, process.pid, niceness)
        with trio.move_on_after(timeout_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_keep_stderr, process, stderr)
                if isinstance(stdin, bytes):
                    nursery.start_soon(children.feed, process, stdin)
                while data := await process.stdout.receive_some(_READ_BYTES):
                    await sink(bytes(data))
            return await process.wait(), stderr.decode(errors="replace")
    except ExceptionGroup as group:
        raise group.exceptions[0] from None  # that of `sink`
    finally:
        await children.end(process)
    raise errors.Busy(f"git was killed after {timeout_s} s: run the operation in a clone")


async def capture_git(
    path: Path,
    *arguments: str | bytes,
    stdin: bytes | IO[bytes] = b"",
    environment: Mapping[str, str] | None = None,
    bytes_max: int = 16 * MIB,
    timeout_s: int = LONG_S,
) -> GitOutput:
    """Runs git like `stream_git`, and returns its output.

    Beyond `bytes_max`, git is killed, and the result has `cut` set and the code 0.
    """
    stdout = bytearray()

    async def keep(data: bytes) -> None:
        stdout.extend(data)
        if len(stdout) > bytes_max:
            del stdout[bytes_max:]
            raise _Enough

    try:
        code, stderr = await stream_git(
            path, arguments, keep, stdin=stdin, environment=environment, timeout_s=timeout_s
        )
    except _Enough:
        return GitOutput(0, bytes(stdout), "", cut=True)
    return GitOutput(code, bytes(stdout), stderr)


async def _start(
    path: Path, arguments: Sequence[str | bytes], stdin: bytes | IO[bytes], environment: Mapping[str, str]
) -> trio.Process:
    try:
        return await children.start(
            ["git", *arguments],
            cwd=path,
            env={**plain_environment(path), **environment},
            stdin=subprocess.PIPE if isinstance(stdin, bytes) else stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
    except FileNotFoundError:
        raise errors.NotSupported(
            "git is not installed on this host: install it, or use another host"
        ) from None
    except OSError as error:
        raise errors.Overloaded(f"this host cannot start git: {error.strerror}") from None


async def _keep_stderr(process: trio.Process, stderr: bytearray) -> None:
    assert process.stderr is not None
    async for data in process.stderr:
        stderr.extend(data)
        del stderr[:-STDERR_BYTES_MAX]


async def run_with_rlimits(
    command: Sequence[str],
    directory: Path,
    input_bytes: int,
    descriptors: Sequence[int] = (),
    variables: Mapping[str, str] = {},
) -> list[str]:
    """Runs a command with limits that grow with `input_bytes`. Returns its error lines, or [] on success.

    It is for untrusted input, of which a few bytes can inflate to gigabytes. Raises FileNotFoundError if the
    program does not exist, and NoSpace if the disk is full.
    """
    environment = {**plain_environment(directory), "GIT_ALLOC_LIMIT": str(OBJECT_BYTES_MAX + 1), **variables}
    process = await children.start(
        command,
        cwd=directory,
        env=environment,
        pass_fds=descriptors,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    assert process.stderr is not None
    seconds = CPU_S + input_bytes // BYTES_A_S
    memory = MEMORY_BYTES_MAX + input_bytes
    printed = b""
    try:
        for kind, limit in (
            (resource.RLIMIT_CPU, seconds),
            (resource.RLIMIT_AS, memory),
            (resource.RLIMIT_CORE, 0),
        ):
            # PermissionError: the daemon's own limit is lower.
            with suppress(ProcessLookupError, PermissionError):
                resource.prlimit(process.pid, kind, (limit, limit))
        async for data in process.stderr:
            printed = (printed + data)[-STDERR_BYTES_MAX:]
        code = await process.wait()
    finally:
        await children.end(process)
    if not code:
        return []
    if code in (-signal.SIGKILL, -signal.SIGXCPU):
        return [f"verifying it takes more than {seconds} s, or more memory than this host has"]
    if b"No space left on device" in printed or b"Out of diskspace" in printed:
        raise errors.NoSpace(f"no space in {directory} to verify a pack")
    return printed.decode(errors="replace").strip().splitlines() or [f"{command[0]} exited with code {code}"]
