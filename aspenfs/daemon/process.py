"""The daemon as a process: logging, the lock on the state directory, the readiness report, the exit code.

Started by `mount.aspen` (options in ASPEN_MOUNT_OPTIONS, progress on the pipe in ASPEN_READY_FD) or by
systemd in the foreground. Not here: the parts of a node (`node.py`).
"""

import logging
import os
from typing import Final

import trio

from aspenfs import errors
from aspenfs.daemon import logs
from aspenfs.daemon.lock import ENDING_S, StateLock
from aspenfs.daemon.node import Node
from aspenfs.daemon.options import MountOptions
from aspenfs.daemon.paths import StateDirectory, state_directory
from aspenfs.daemon.ready import (
    ALIVE,
    EXIT_CONFIGURATION,
    OPTIONS_VARIABLE,
    Progress,
    Report,
    ready_fd,
    report,
    sd_notify,
    watchdog_s,
)
from aspenfs.fuse import mounts

log = logging.getLogger(__name__)

EXIT_OK: Final = 0
EXIT_SYSTEM: Final = 2
EXIT_MOUNT: Final = 32

# A start that fails with one of these may succeed later, without anybody's help.
_PASSING: Final = (errors.NoQuorum, errors.NotLeader, errors.OutcomeUnknown, errors.PeerUnreachable,
                   errors.Overloaded, errors.NoSpace, errors.SyncFailed, errors.Diverged,
                   errors.BucketUnavailable)  # fmt: skip
_SIGNS_PER_WATCHDOG: Final = 4


def main() -> int:
    """Runs the daemon; the exit code of mount(8)."""
    options = MountOptions.from_json(os.environ[OPTIONS_VARIABLE])
    directory = state_directory(os.environ, os.geteuid(), options.state_dir)
    channel: int | None = ready_fd(os.environ)
    logs.begin(directory.log, options.log_level, foreground=channel is None)
    reported = False

    def mounted() -> None:
        mount = mounts.find_mount(options.mountpoint)
        lock.serves(None if mount is None else mount.minor)
        if options.unseal is not None:
            sd_notify("STATUS=waiting for a majority, to open the secrets")

    def ready(message: Report) -> None:
        nonlocal reported
        reported = True
        report(channel, message)

    def unmounted() -> None:
        log.info("unmounted mountpoint=%s", options.mountpoint)
        lock.serves(None)
        sd_notify("STOPPING=1")

    os.umask(0o077)
    try:
        with StateLock.acquire(directory, patience_s=ENDING_S) as lock:
            trio.run(_run, options, directory, Progress(mounted, ready, unmounted))
            log.info("the daemon ends: all is on disk")
    except (Exception, BaseExceptionGroup) as error:
        cause = _first(error)
        if not isinstance(cause, errors.AspenError | OSError):
            log.exception("the daemon ends because of a bug")
        log.error("%s", cause)
        if reported:
            return EXIT_MOUNT  # systemd restarts it, which may help after any error
        code = exit_code(cause, is_unit=options.unit is not None)
        report(channel, {"error": str(cause), "exit": code})
        return code
    return EXIT_OK


def exit_code(cause: BaseException, *, is_unit: bool) -> int:
    """Of a failed start. The unit starts the daemon again after EXIT_MOUNT only."""
    if not isinstance(cause, errors.AspenError):
        return EXIT_SYSTEM
    return EXIT_CONFIGURATION if is_unit and not isinstance(cause, _PASSING) else EXIT_MOUNT


async def _run(options: MountOptions, directory: StateDirectory, progress: Progress) -> None:
    async with trio.open_nursery() as nursery:
        if (deadline_s := watchdog_s(os.environ, os.getpid())) is not None:
            nursery.start_soon(_show_life, deadline_s / _SIGNS_PER_WATCHDOG)
        await Node(options, directory).run(progress)
        nursery.cancel_scope.cancel()


async def _show_life(period_s: float) -> None:
    """Runs in the loop that serves the mount, so it falls silent when that hangs. It does not depend on other
    nodes: a restart would not bring a majority back."""
    while True:
        await trio.sleep(period_s)
        sd_notify(ALIVE)


def _first(error: BaseException) -> BaseException:
    """The first error in nested exception groups, which is the one reported to the user."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
