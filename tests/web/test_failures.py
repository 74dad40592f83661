"""A connection that fails is closed, and the daemon goes on."""

import errno
import logging
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.web.certificate import ReloadingCertificate
from aspenfs.web.connection import HttpConnection, HttpPeer
from aspenfs.web.connection_limits import ConnectionLimiter
from aspenfs.web.server import HttpServer, _next_client
from tests.support.trio_loop import in_trio


@in_trio
async def test_a_connection_that_fails_is_logged_and_gives_its_place_back(
    caplog: pytest.LogCaptureFixture,
) -> None:
    connections, (ours, theirs) = ConnectionLimiter("tcp", 1), trio.socket.socketpair()
    with ours:
        await connections.admit(client := HttpConnection(trio.SocketStream(theirs), HttpPeer()))
        await HttpServer(routes=Mock(side_effect=KeyError))._serve_client(client, connections, None)
        assert await ours.recv(1) == b""
    assert connections.figures()["connections"] == 0
    assert [record.levelno for record in caplog.records] == [logging.ERROR]


@in_trio
async def test_a_process_without_descriptors_goes_on_listening(caplog: pytest.LogCaptureFixture) -> None:
    listener = Mock(accept=Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    assert await _next_client(listener, Mock(), ConnectionLimiter("tcp", 1)) is None
    assert "Too many open files" in caplog.text


@in_trio
async def test_a_path_too_long_for_the_socket_does_not_stop_the_mount(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with trio.open_nursery() as nursery:
        await HttpServer(routes=list).start(nursery, str(tmp_path / ("a" * 108)), None, None, None)
    assert "path is too long (limit 107 bytes)" in caplog.text


def test_a_directory_is_no_certificate(tmp_path: Path) -> None:
    with pytest.raises(errors.InvalidArgument, match=str(tmp_path)):
        ReloadingCertificate(str(tmp_path), str(tmp_path))
