"""Sends keepalives to a control client while a slow method runs, so that the client does not time out."""

from typing import Any

import trio

from aspenfs.control.command import Call, Handler


def with_keepalive(handler: Handler) -> Handler:
    """Wraps `handler` so that the item None is sent every second while it runs."""

    async def beat(call: Call) -> None:
        while True:
            await trio.sleep(1)
            await call.item(None)

    async def handle(call: Call) -> Any:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(beat, call)
                result = await handler(call)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        return result

    return handle
