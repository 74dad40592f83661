"""Malformed bodies of git's HTTP requests are refused with their cause."""

import gzip
from typing import Any

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.features.forge.web.smart.receive_pack import PushCommands


def exchange_of(*messages: dict[str, Any], encoding: bytes = b"identity") -> HttpExchange:
    waiting = list(messages)

    async def receive() -> Any:
        return waiting.pop(0) if waiting else await trio.sleep_forever()

    async def send(message: Any) -> None:
        pytest.fail("reading sends nothing")

    return HttpExchange({"type": "http", "headers": [(b"content-encoding", encoding)]}, receive, send)


def body(data: bytes, more: bool = False) -> dict[str, Any]:
    return {"type": "http.request", "body": data, "more_body": more}


def section(*lines: bytes) -> bytes:
    return b"".join(b"%04x%b" % (len(line) + 4, line) for line in lines) + b"0000"


@pytest.mark.parametrize(
    ("messages", "encoding", "cause"),
    [
        ([body(b"half", more=True)], b"identity", "in time"),
        ([body(b"half", more=True), {"type": "http.disconnect"}], b"identity", "before its body"),
        ([body(b"x")], b"br", "only gzip"),
        ([body(gzip.compress(b"x") + b"more")], b"gzip", "trailing data after"),
    ],
)
def test_a_broken_body_is_refused(messages: list[Any], encoding: bytes, cause: str) -> None:
    exchange = exchange_of(*messages, encoding=encoding)
    with pytest.raises(errors.InvalidArgument, match=cause):
        trio.run(exchange.read_all, 100, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("digits", "options", "cause"),
    [(50, [], "full object ids"), (40, [b"\xff"], "not UTF-8"), (40, [b"x" * 60_000] * 3, "send fewer")],
)
def test_wrong_commands_of_a_push_are_refused(digits: int, options: list[bytes], cause: str) -> None:
    command = b"%b %b refs/heads/main\0push-options" % (b"0" * digits, b"1" * digits)
    with pytest.raises((errors.InvalidArgument, errors.TooLarge), match=cause):
        trio.run(PushCommands().read, exchange_of(body(section(command) + section(*options))))
