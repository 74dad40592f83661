"""One FUSE session: mounting, serving, and ending without leaving a dead mountpoint behind."""

import logging
import os
from collections.abc import Callable
from typing import Final

import pyfuse3
import trio

from aspenfs import errors
from aspenfs.fuse import loop, mounts, tap
from aspenfs.fuse.notifier import Notifier
from aspenfs.fuse.operations import Operations
from aspenfs.fuse.raw import RawCalls

log = logging.getLogger(__name__)

LAST_REQUESTS_S: Final = 30.0  # a request that lacks a majority fails after ten, and then perhaps another one
READ_AHEAD_KIB: Final = 1024  # one READ per MiB instead of eight (reference measurement: +30 %)


class MountFailed(errors.AspenError):
    """libfuse could not mount. Its own message is on stderr."""

    errno = 5


async def serve(
    operations: Operations,
    calls: RawCalls,
    mountpoint: str,
    options: set[str],
    *,
    spin_us: int,
    no_spin: Callable[[], bool],
    notifier: Notifier,
    ready: Callable[[], None],
    stop: trio.Event,
) -> None:
    """Mounts at `mountpoint` and serves requests until it is unmounted or `stop` is set. The mount is gone
    when this returns.

    `options` are passed to libfuse. `ready` is called once the mount has answered its first request.
    """
    hooked = loop.install(spin_us=spin_us, no_spin=no_spin)
    tap.reset()
    try:
        pyfuse3.init(operations, mountpoint, options)
    except RuntimeError as error:
        raise MountFailed(f"cannot mount at {mountpoint}: {error}") from error
    mount = mounts.find_mount(mountpoint)
    try:
        tap.check()
        notifier.start()
        async with trio.open_nursery() as nursery:
            calls.start(nursery)
            nursery.start_soon(_announce, mountpoint, ready)
            nursery.start_soon(_terminate_on, stop, calls, nursery.cancel_scope)
            log.info("serving mountpoint=%s hook=%s workers=%d", mountpoint, hooked, loop.WORKERS)
            await pyfuse3.main(min_tasks=loop.WORKERS, max_tasks=loop.WORKERS)
            nursery.cancel_scope.cancel()
    finally:
        aborted = not notifier.stop()
        try:
            if aborted:
                _abort(notifier, mount)
        finally:
            # Also when unmounted from outside: then it only cleans up.
            pyfuse3.close(unmount=True)
            if aborted:
                mounts.recover_stale(mountpoint)  # libfuse leaves an aborted mount where it is


def _abort(notifier: Notifier, mount: mounts.MountInfo | None) -> None:
    """Aborts the FUSE connection, to free a notifier thread that is blocked on a request which will never be
    answered.
    """
    try:
        if mount is not None:
            log.info("the kernel holds up a thread of this daemon: aborting connection %d", mount.minor)
            mounts.abort(mount.minor)
    except OSError as error:
        log.error("the connection cannot be aborted: %s", error)
    if not notifier.stop(10.0):
        log.error("the kernel does not let go of the notifier")


async def _terminate_on(stop: trio.Event, calls: RawCalls, session: trio.CancelScope) -> None:
    """Waits for `stop`, then ends the session once the requests in flight are answered, or after
    LAST_REQUESTS_S.
    """
    await stop.wait()
    calls.endless.stop()
    pyfuse3.terminate()
    await trio.sleep(LAST_REQUESTS_S)
    log.warning("requests are still under way: they are given up")
    session.cancel()


async def _announce(mountpoint: str, ready: Callable[[], None]) -> None:
    """Calls statvfs on the mount to see that it answers, raises the read-ahead if running as root, then calls
    `ready`.
    """
    await trio.to_thread.run_sync(os.statvfs, mountpoint, abandon_on_cancel=True)
    if os.geteuid() == 0:
        try:
            await trio.to_thread.run_sync(
                mounts.set_read_ahead, mountpoint, READ_AHEAD_KIB, abandon_on_cancel=True
            )
        except OSError as error:
            log.info("read-ahead stays as it is: %s", error)
    ready()
