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
    """libfuse refused; its own message is on stderr."""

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
    """Mounts at `mountpoint`, serves until unmounted or `stop`; not mounted any more when it returns.

    `options` are libfuse's. `ready` is called once the kernel's first question has been answered.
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


def _abort(notifier: Notifier, mount: mounts.Mount | None) -> None:
    """The notifier waits in the kernel for an answer that nobody gives any more: end the connection."""
    try:
        if mount is not None:
            log.info("the kernel holds up a thread of this daemon: aborting connection %d", mount.minor)
            mounts.abort(mount.minor)
    except OSError as error:
        log.error("the connection cannot be aborted: %s", error)
    if not notifier.stop(10.0):
        log.error("the kernel does not let go of the notifier")


async def _terminate_on(stop: trio.Event, calls: RawCalls, session: trio.CancelScope) -> None:
    """Ends the session when the requests under way have been answered, or after LAST_REQUESTS_S."""
    await stop.wait()
    calls.endless.stop()
    pyfuse3.terminate()
    await trio.sleep(LAST_REQUESTS_S)
    log.warning("requests are still under way: they are given up")
    session.cancel()


async def _announce(mountpoint: str, ready: Callable[[], None]) -> None:
    """Asks the mount a question through the kernel, in a thread; then tells that it answers."""
    await trio.to_thread.run_sync(os.statvfs, mountpoint, abandon_on_cancel=True)
    if os.geteuid() == 0:
        try:
            await trio.to_thread.run_sync(
                mounts.set_read_ahead, mountpoint, READ_AHEAD_KIB, abandon_on_cancel=True
            )
        except OSError as error:
            log.info("read-ahead stays as it is: %s", error)
    ready()
