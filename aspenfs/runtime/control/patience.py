"""Keeps a client waiting for a method that may take longer than its timeout."""

from typing import Any

import trio

from aspenfs.runtime.control.command import Call, Handler


def patient(handler: Handler) -> Handler:
    """Sends the item None every second while `handler` runs, so that the client does not time out."""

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
