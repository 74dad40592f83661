"""The daemon as a process: logging, the lock on the state directory, the readiness report, the exit code.

Started by `mount.aspen` (options in ASPEN_MOUNT_OPTIONS, progress on the pipe in ASPEN_READY_FD) or by
systemd in the foreground. Not here: the parts of a node (`node.py`).
"""

import logging
import os
import sys
from typing import Final

import trio

from aspenfs import errors
from aspenfs.daemon.flood import FloodFilter
from aspenfs.daemon.lock import ENDING_S, StateLock
from aspenfs.daemon.node import Node
from aspenfs.daemon.options import MountOptions
from aspenfs.daemon.paths import StateDirectory, state_directory
from aspenfs.daemon.ready import OPTIONS_VARIABLE, Progress, Report, ready_fd, report, sd_notify
from aspenfs.fuse import mounts

log = logging.getLogger(__name__)

EXIT_OK: Final = 0
EXIT_SYSTEM: Final = 2
EXIT_MOUNT: Final = 32


def main() -> int:
    """Runs the daemon; the exit code of mount(8)."""
    options = MountOptions.from_json(os.environ[OPTIONS_VARIABLE])
    logging.basicConfig(
        stream=sys.stderr,
        level=options.log_level.upper(),
        format="%(asctime)s %(levelname)s %(name)s %(message)s",
    )
    for handler in logging.getLogger().handlers:
        handler.addFilter(FloodFilter())
    channel: int | None = ready_fd(os.environ)
    reported = False

    def mounted() -> None:
        mount = mounts.find_mount(options.mountpoint)
        lock.serves(None if mount is None else mount.minor)

    def ready(message: Report) -> None:
        nonlocal reported
        reported = True
        report(channel, message)

    def unmounted() -> None:
        lock.serves(None)
        sd_notify("STOPPING=1")

    directory = state_directory(os.environ, os.geteuid(), options.state_dir)
    os.umask(0o077)
    try:
        with StateLock.acquire(directory, patience_s=ENDING_S) as lock:
            trio.run(_run, options, directory, Progress(mounted, ready, unmounted))
    except (Exception, BaseExceptionGroup) as error:
        cause = _first(error)
        if not isinstance(cause, errors.AspenError | OSError):
            log.exception("the daemon ends because of a bug")
        log.error("%s", cause)
        if reported:
            return EXIT_MOUNT  # systemd restarts it, which may help after any error
        code = EXIT_MOUNT if isinstance(cause, errors.AspenError) else EXIT_SYSTEM
        report(channel, {"error": str(cause), "exit": code})
        return code
    return EXIT_OK


async def _run(options: MountOptions, directory: StateDirectory, progress: Progress) -> None:
    await Node(options, directory).run(progress)


def _first(error: BaseException) -> BaseException:
    """The first error in nested exception groups, which is the one reported to the user."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
