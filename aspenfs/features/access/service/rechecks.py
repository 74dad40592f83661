"""The loop that rechecks all open sessions: lasting requests of HTTP, git and etcd, and client mounts.

A token can expire without any change of the store, so the loop goes by the clock. Entrances that decide each
request, read and write anew need no session.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final, NoReturn

import trio

from aspenfs import errors
from aspenfs.features.access.core.router import AccessCore, Authorizer, OpenSession

log = logging.getLogger(__name__)

PERIOD_S: Final = 2.0
_MAJORITY_S: Final = 6.0  # without a majority, a node cannot learn of revocations; an election takes less
_SESSIONS_A_STEP: Final = 16
_authenticated: Final = ContextVar[dict[Hashable, Authorizer]]("authenticated")


def authenticated() -> dict[Hashable, Authorizer]:
    """Returns a table in which the checks of one round share their callers. Elsewhere it is always empty."""
    return _authenticated.get({})


async def run(core: AccessCore) -> None:
    """Rechecks the sessions until cancelled."""
    while True:
        await trio.sleep(PERIOD_S)
        await recheck(core)


async def recheck(core: AccessCore) -> None:
    """Checks each session after one barrier, and ends those that fail. Without a majority it ends all."""
    if not (sessions := list(core.sessions)):
        return
    try:
        await catch_up(core)
    except errors.AspenError as error:
        for session in core.sessions.intersection(sessions):
            session.end(error)
        return
    outside = _authenticated.set({})
    try:
        await _check_all(core, sessions)
    finally:
        _authenticated.reset(outside)


async def _check_all(core: AccessCore, sessions: list[OpenSession]) -> None:
    for number, session in enumerate(sessions):
        try:
            if session in core.sessions:
                await session.check()
        except errors.AspenError as error:
            session.end(error)
        except Exception:
            log.exception("access: the check of a session failed")
            session.end(
                errors.RemoteFailure("the daemon failed while checking access; its log has the cause")
            )
        if not number % _SESSIONS_A_STEP:
            await trio.lowlevel.checkpoint()


async def catch_up(core: AccessCore) -> None:
    """Waits until this node has all revocations. Raises NoQuorum, or the error of the barrier."""
    with trio.move_on_after(_MAJORITY_S):
        await core.store.barrier()
        return
    raise errors.NoQuorum("this node has no quorum, so it cannot check the token: use another node")


async def hold(core: AccessCore, check: Callable[[], Awaitable[None]]) -> NoReturn:
    """Keeps a session open until it is cancelled. Raises the error that ends the session."""
    async with lasting(core, check):
        await trio.sleep_forever()


@asynccontextmanager
async def lasting(core: AccessCore, check: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Runs its block as a session. If that is ended, it cancels the block and raises the cause."""
    causes = list[errors.AspenError]()

    def end(cause: errors.AspenError) -> None:
        causes.append(cause)
        scope.cancel()

    with trio.CancelScope() as scope:
        core.sessions.add(session := OpenSession(check, end))
        try:
            yield
        finally:
            core.sessions.remove(session)
    if scope.cancelled_caught:
        raise causes[0]
