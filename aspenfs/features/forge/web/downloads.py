"""Sends content at the pace of its receiver, in constant memory, and stops when a client disconnects."""

from collections.abc import Awaitable, Callable

import trio

from aspenfs.features.forge.service.git_process import Sink


async def send_range(
    read: Callable[[int, int], Awaitable[bytes]], span: range, step: int, sink: Sink
) -> None:
    """Passes the bytes of `span` to `sink`, in pieces that end at multiples of `step`, as chunks do."""
    offset = span.start
    while (size := min(span.stop - offset, step - offset % step)) > 0:
        await sink(await read(offset, size))
        await trio.lowlevel.checkpoint()
        offset += size


async def while_connected(
    wait_gone: Callable[[], Awaitable[object]], send: Callable[[], Awaitable[None]]
) -> bool:
    """Runs `send`, and cancels it when `wait_gone` returns. Returns whether it has finished."""

    async def notice_disconnect() -> None:
        await wait_gone()
        nursery.cancel_scope.cancel()

    is_whole = False
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(notice_disconnect)
            await send()
            is_whole = True
            nursery.cancel_scope.cancel()
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    return is_whole
