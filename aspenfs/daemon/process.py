"""The daemon's entry point: sets up logging, locks the state directory, reports readiness and picks the exit
code.

`mount.aspen` starts it with the options in ASPEN_MOUNT_OPTIONS and a pipe for the report in ASPEN_READY_FD.
Under systemd it runs in the foreground. The node itself is built in `node.py`.
"""

import logging
import os
from typing import Final

import trio

from aspenfs import errors
from aspenfs.daemon import logs
from aspenfs.daemon.mount_options import MountOptions
from aspenfs.daemon.node import Node
from aspenfs.daemon.readiness import (
    ALIVE,
    EXIT_CONFIGURATION,
    OPTIONS_VARIABLE,
    MountCallbacks,
    ReadinessReport,
    ready_fd,
    report,
    sd_notify,
    watchdog_s,
)
from aspenfs.daemon.state_lock import ENDING_S, StateLock
from aspenfs.fuse import mounts
from aspenfs.host.paths import StateDirectory, state_directory

log = logging.getLogger(__name__)

EXIT_OK: Final = 0
EXIT_SYSTEM: Final = 2
EXIT_MOUNT: Final = 32

# A start that fails with one of these may succeed later, without anybody's help.
_TRANSIENT: Final = (errors.NoQuorum, errors.NotLeader, errors.OutcomeUnknown, errors.PeerUnreachable,
                   errors.Overloaded, errors.NoSpace, errors.SyncFailed, errors.Diverged,
                   errors.BucketUnavailable)  # fmt: skip
_PINGS_PER_WATCHDOG: Final = 4


def main() -> int:
    """Runs the daemon, and returns an exit code as defined by mount(8)."""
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

    def ready(message: ReadinessReport) -> None:
        nonlocal reported
        reported = True
        report(channel, message)

    def unmounted() -> None:
        log.info("unmounted mountpoint=%s", options.mountpoint)
        lock.serves(None)
        sd_notify("STOPPING=1")

    os.umask(0o077)
    try:
        with StateLock.acquire(directory, wait_s=ENDING_S) as lock:
            trio.run(_run, options, directory, MountCallbacks(mounted, ready, unmounted))
            log.info("the daemon ends: all is on disk")
    except (Exception, BaseExceptionGroup) as error:
        cause = _first_error(error)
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
    """Returns the exit code for a failed start. The systemd unit restarts the daemon only after
    EXIT_MOUNT.
    """
    if not isinstance(cause, errors.AspenError):
        return EXIT_SYSTEM
    return EXIT_CONFIGURATION if is_unit and not isinstance(cause, _TRANSIENT) else EXIT_MOUNT


async def _run(options: MountOptions, directory: StateDirectory, progress: MountCallbacks) -> None:
    async with trio.open_nursery() as nursery:
        if (deadline_s := watchdog_s(os.environ, os.getpid())) is not None:
            nursery.start_soon(_ping_watchdog, deadline_s / _PINGS_PER_WATCHDOG)
        await Node(options, directory).run(progress)
        nursery.cancel_scope.cancel()


async def _ping_watchdog(period_s: float) -> None:
    """Pings the systemd watchdog from the loop that serves the mount, so the pings stop if that loop hangs.

    The pings do not depend on other nodes, because a restart would not restore a quorum.
    """
    while True:
        await trio.sleep(period_s)
        sd_notify(ALIVE)


def _first_error(error: BaseException) -> BaseException:
    """Returns the first error in nested exception groups, which is the one reported to the user."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
