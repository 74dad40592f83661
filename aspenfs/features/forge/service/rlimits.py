"""Runs subprocesses on untrusted input with limits on memory and CPU time: a few bytes can inflate to
gigabytes.
"""

import contextlib
import resource
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.objects.loose import OBJECT_BYTES_MAX
from aspenfs.features.forge.service.git_process import plain_environment
from aspenfs.limits import GIB, KIB, MIB

MEMORY_BYTES_MAX: Final = 4 * GIB  # the largest object, its base and its delta; the input is added
CPU_S: Final = 30  # for any input, and one more second for each
BYTES_A_S: Final = MIB // 8  # of it
STDERR_BYTES_MAX: Final = 64 * KIB


async def run_with_rlimits(
    command: Sequence[str], directory: Path, input_bytes: int, descriptors: Sequence[int] = ()
) -> list[str]:
    """Runs a command with limits that grow with `input_bytes`. Returns its error lines, or [] on success.

    Raises FileNotFoundError if the program does not exist, and NoSpace if the disk is full.
    """
    environment = {**plain_environment(directory), "GIT_ALLOC_LIMIT": str(OBJECT_BYTES_MAX + 1)}
    process = await trio.lowlevel.open_process(
        command,
        cwd=directory,
        env=environment,
        pass_fds=descriptors,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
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
