"""Receives SIGHUP, with which an operator asks the daemon to read its certificates again.

`daemon/process.py` blocks the signal, and this module waits for it. A handler would not do: exec resets it,
whereas the daemon's children inherit the blocked signal, and so survive one that is sent to the whole unit.
"""

import logging
import signal

import trio

log = logging.getLogger(__name__)

_next = trio.Event()


def upcoming() -> trio.Event:
    """Returns the event that the next SIGHUP sets."""
    return _next


async def receive() -> None:
    """Sets that event at each SIGHUP, until cancelled. All threads must have the signal blocked."""
    global _next
    limiter = trio.CapacityLimiter(1)
    while True:
        await trio.to_thread.run_sync(
            signal.sigwait, [signal.SIGHUP], abandon_on_cancel=True, limiter=limiter
        )
        log.info("checking the certificates signal=SIGHUP")
        received, _next = _next, trio.Event()
        received.set()
