"""A connection that fails or finds no room is closed, and the daemon goes on."""

import logging
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair

from aspenfs import errors
from aspenfs.limits import HTTP_CONNECTIONS_MAX
from aspenfs.runtime.http import metrics
from aspenfs.runtime.http.certificate import Certificate
from aspenfs.runtime.http.client import Peer
from aspenfs.runtime.http.front import Front
from tests.forge.hosted import in_trio


@pytest.mark.parametrize(
    ("end", "failure", "levels"),
    [(b"", KeyError, []), (b"\r\n", trio.BrokenResourceError, []), (b"\r\n", KeyError, [logging.ERROR])],
    ids=["silent", "gone", "bug"],
)
def test_a_failed_scrape_frees_its_slot(
    caplog: pytest.LogCaptureFixture, end: Any, failure: Any, levels: Any
) -> None:
    async def main() -> None:
        streams: Any = memory_stream_pair()
        slots = trio.CapacityLimiter(1)
        await streams[0].send_all(b"GET /metrics HTTP/1.1\r\nHost: h\r\n" + end)
        await metrics._serve(Mock(side_effect=failure), slots, streams[1])
        assert (await streams[0].receive_some(), slots.available_tokens) == (b"", 1)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert [record.levelno for record in caplog.records] == levels


@pytest.mark.parametrize(("count", "levels"), [(HTTP_CONNECTIONS_MAX, []), (1, [logging.ERROR])])
@in_trio
async def test_busy_clients_outlast_a_newcomer_that_fails_or_finds_no_room(
    caplog: pytest.LogCaptureFixture, count: int, levels: Any
) -> None:
    busy: Any = {Mock(answering=1) for _ in range(count)}
    clients, (ours, theirs) = set(busy), trio.socket.socketpair()
    with ours:
        await Front(Mock(side_effect=KeyError))._serve_client(
            clients, lambda _: Peer(), None, trio.SocketStream(theirs)
        )
        assert await ours.recv(1) == b""
    assert clients == busy
    assert [record.levelno for record in caplog.records] == levels


@in_trio
async def test_a_path_too_long_for_the_socket_does_not_stop_the_mount(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with trio.open_nursery() as nursery:
        await Front(list).start(nursery, str(tmp_path / ("a" * 108)), None, None, None)
    assert "path is too long" in caplog.text


def test_a_directory_is_no_certificate(tmp_path: Path) -> None:
    with pytest.raises(errors.InvalidArgument, match=str(tmp_path)):
        Certificate(str(tmp_path), str(tmp_path))
