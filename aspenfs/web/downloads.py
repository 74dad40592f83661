"""Sends content at the pace of its receiver, in constant memory, and stops when a client disconnects."""

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple

import trio

Sink = Callable[[bytes], Awaitable[None]]

_RANGE: Final = re.compile(r"bytes=(\d{0,19})-(\d{0,19})")


class RequestedPart(NamedTuple):
    """The bytes that answer a request, with the status and the headers that describe them."""

    status: int
    span: range
    headers: dict[str, str]


def requested_part(headers: Mapping[str, str], size: int, version: str) -> RequestedPart:
    """Applies a request's Range and If-Range to a content. Another content must have another `version`."""
    tag = f'"{version}"'
    is_same_content = headers.get("if-range", tag) == tag
    part = _range(headers.get("range", ""), size) if is_same_content else None
    span = range(size) if part is None else part
    more = {"content-length": str(len(span)), "accept-ranges": "bytes", "etag": tag}
    if part is None:
        return RequestedPart(200, span, more)
    if not part:  # the range has none of the content's bytes
        return RequestedPart(416, span, {**more, "content-range": f"bytes */{size}"})
    return RequestedPart(206, span, {**more, "content-range": f"bytes {part[0]}-{part[-1]}/{size}"})


def _range(header: str, size: int) -> range | None:
    """Returns the bytes that a Range header asks for, or None if it is to be ignored (RFC 9110 §14.1.2)."""
    matched = _RANGE.fullmatch(header)
    first, last = matched.groups() if matched else ("", "")
    if not first:  # `bytes=-500` asks for the last 500
        return range(max(size - int(last), 0), size) if last else None
    if last and int(last) < int(first):
        return None
    return range(min(int(first), size), min(int(last or size) + 1, size))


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
