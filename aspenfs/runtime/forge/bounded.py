"""Processes that read bytes from users, with bounds for memory and time: a few bytes can inflate to
gigabytes."""

import contextlib
import resource
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.forge.loose import OBJECT_BYTES_MAX
from aspenfs.limits import GIB, KIB, MIB
from aspenfs.runtime.forge.processes import plain_environment

MEMORY_BYTES_MAX: Final = 4 * GIB  # the largest object, its base and its delta; the input is added
CPU_S: Final = 30  # for any input, and one more second for each
BYTES_A_S: Final = MIB // 8  # of it
STDERR_BYTES_MAX: Final = 64 * KIB


async def run_bounded(
    command: Sequence[str], directory: Path, input_bytes: int, descriptors: Sequence[int] = ()
) -> list[str]:
    """The lines of the error message; none if the command succeeds.

    FileNotFoundError: there is no such program. NoSpace."""
    environment = {**plain_environment(directory), "GIT_ALLOC_LIMIT": str(OBJECT_BYTES_MAX + 1)}
    process = await trio.lowlevel.open_process(
        command, cwd=directory, env=environment, pass_fds=descriptors,
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE,
    )  # fmt: skip
    assert process.stderr is not None
    seconds, memory, printed = CPU_S + input_bytes // BYTES_A_S, MEMORY_BYTES_MAX + input_bytes, b""
    try:
        for kind, limit in (
            (resource.RLIMIT_CPU, seconds),
            (resource.RLIMIT_AS, memory),
            (resource.RLIMIT_CORE, 0),
        ):
            # PermissionError: the daemon's own limit is lower.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                resource.prlimit(process.pid, kind, (limit, limit))
        async for data in process.stderr:
            printed = (printed + data)[-STDERR_BYTES_MAX:]
        code = await process.wait()
    finally:
        with trio.CancelScope(shield=True):
            process.kill()
            await process.wait()
            await process.stderr.aclose()
    if not code:
        return []
    if code in (-signal.SIGKILL, -signal.SIGXCPU):
        return [f"verifying it takes more than {seconds} s, or more memory than this host has"]
    if b"No space left on device" in printed or b"Out of diskspace" in printed:
        raise errors.NoSpace(f"no room in {directory} to verify a pack")
    return printed.decode(errors="replace").strip().splitlines() or [f"{command[0]} ended with {code}"]
