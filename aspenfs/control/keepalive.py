"""Sends keepalives to a control client while a slow method runs, so that the client does not time out.

A request is slow if its time grows with the data (`Command.slow`). The server sends `{id, working}` for it
each second, to clients that have asked for the feature KEEPALIVE. Any other request that takes long is stuck,
so its client is left to time out.

`with_keepalive` sends the item None instead, to every client. Released clients expect that of some methods.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from aspenfs.control.command import Call, Handler

_PERIOD_S: Final = 1


def beside_keepalives(handler: Handler, send: Callable[[Call], Awaitable[None]]) -> Handler:
    """Wraps `handler` so that `send` is awaited every second while it runs, and never after its end."""

    async def keep_sending(call: Call) -> None:
        while True:
            await trio.sleep(_PERIOD_S)
            await send(call)

    async def handle(call: Call) -> Any:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_sending, call)
                result = await handler(call)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        return result

    return handle


def with_keepalive(handler: Handler) -> Handler:
    """Wraps `handler` so that the item None is sent every second while it runs."""
    return beside_keepalives(handler, lambda call: call.item(None))
