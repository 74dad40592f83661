"""Runs a node's periodic work. Its failures do not stop the node, except a failed sync or a closed store."""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from aspenfs import errors
from aspenfs.host.loop.shared_timer import Check, poll

log = logging.getLogger(__name__)

AFTER_FAILURE_S: Final = 30.0
# Errors after which a retry may succeed. Work that waits for accepted changes gets the last two if those are
# lost.
TRANSIENT_ERRORS: Final = (
    errors.ClusterError,
    errors.StoreError,
    errors.NoSpace,
    errors.Lost,
    errors.LockLost,
)


async def repeat(
    period_s: float, work: Callable[[], Awaitable[float | None]], when: Check | None = None
) -> None:
    """Calls `work` every `period_s`, until cancelled. `work` may return the seconds until its next call
    instead. Calls are skipped while `when` returns a false value. Short periods follow the shared timer.

    A transient error is logged once, however often it repeats. SyncFailed and Closed are raised, because the
    state can no longer be used.
    """
    pause_s = period_s
    logged = ""
    while True:
        try:
            if pause_s == period_s:
                await poll(period_s, when)
            else:
                await trio.sleep(pause_s)
            pause_s = period_s
            pause_s = await work() or period_s
            logged = ""
        except TRANSIENT_ERRORS as error:
            if str(error) != logged:
                logged = str(error)
                log.info("tried again until it works: %s", logged)
        except errors.SyncFailed, errors.Closed:
            raise
        except Exception:
            log.exception("periodic work failed, and is tried again in %g s", AFTER_FAILURE_S)
            pause_s = AFTER_FAILURE_S
