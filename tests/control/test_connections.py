"""One control connection in the test's own event loop: backpressure, cancelled followers, failures."""

import logging
import os
import socket
from contextlib import ExitStack, asynccontextmanager
from typing import Any
from unittest.mock import DEFAULT, AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.control import protocol, server
from aspenfs.control.command import Call, Command, ItemSubscription
from aspenfs.control.keepalive import with_keepalive
from aspenfs.limits import CONTROL_FRAME_BYTES_MAX, CONTROL_REQUESTS_MAX, KIB
from tests.support.control.controlled import CLIENT, short_directory
from tests.support.control.ends import Client, Numbers
from tests.support.trio_loop import in_trio


def request(number: int, method: str = "m") -> Any:
    return {"id": number, "method": method, "params": {}}


@asynccontextmanager
async def connected(command: Any) -> Any:
    """A client of a server that has `command` as its method m."""
    with short_directory() as directory, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            path = str(directory / "ctl.sock")
            await nursery.start(server.ControlServer(dict, {"m": command}).serve, path)
            async with await trio.open_unix_socket(path) as stream:
                client = Client(stream, path)
                await client.send(protocol.hello(CLIENT))
                await client.receive()
                yield client
            nursery.cancel_scope.cancel()


@in_trio
async def test_requests_wait_while_their_client_reads_no_answers() -> None:
    started, result, numbers = [], bytes(64 * KIB), range(6 * CONTROL_REQUESTS_MAX)

    async def answer(call: Call) -> Any:
        started.append(call)
        return result

    async with connected(Command(answer)) as client:
        await client.send(*map(request, numbers))
        buffered = 2 * client.stream.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // len(result)
        assert len(started) <= 2 * CONTROL_REQUESTS_MAX + buffered
        answers = [await client.receive() for _ in numbers]
    assert sorted(one["id"] for one in answers if one["result"] == result) == list(numbers)


@pytest.mark.parametrize("is_starting", [False, True])
@in_trio
async def test_a_cancelled_follower_ends_once_and_gets_no_further_item(is_starting: bool) -> None:
    source, ended, cancelled = Numbers(), [], trio.Event()

    async def follow(call: Call) -> Any:
        if is_starting:
            with trio.CancelScope(shield=True):
                await cancelled.wait()
        return ItemSubscription(source, (0, 0), lambda: ended.append(1))

    async with connected(Command(follow)) as client:
        await client.send(request(1))
        await client.send({"cancel": 1})
        cancelled.set()
        assert (await client.receive())["error"]["name"] == "Closed"
        assert ended == [1]
        source.grow(1)
        await client.send(request(1, "status"))
        assert await client.receive() == {"id": 1, "result": {}}


async def failing_follower(call: Call) -> Any:
    source = Numbers()
    source.end, source.error = 1, KeyError("private")
    return ItemSubscription(source, (0, 0))


def failing_fast_path(params: Any, client: bytes, done: Any) -> Any:
    trio.lowlevel.current_trio_token().run_sync_soon(done, KeyError("private"))
    return True


async def oversized(call: Call) -> Any:
    return bytes(CONTROL_FRAME_BYTES_MAX)


@pytest.mark.parametrize(
    "command",
    [Command(failing_follower), Command(oversized, fast_path=failing_fast_path), Command(oversized)],
)
@in_trio
async def test_a_bug_costs_one_request_and_only_the_log_has_its_text(
    caplog: pytest.LogCaptureFixture, command: Any
) -> None:
    async with connected(command) as client:
        await client.send(request(1))
        error = (await client.receive())["error"]
        assert error["name"] == "RemoteFailure"
        assert "private" not in error["message"]
        await client.send(request(1, "status"))
        assert "result" in await client.receive()
    assert [record.levelno for record in caplog.records] == [logging.ERROR]


def test_the_socket_of_a_daemon_with_a_full_backlog_is_not_replaced() -> None:
    with short_directory() as directory, ExitStack() as stack:
        path = str(directory / "ctl.sock")
        stack.enter_context(server.listen(path)[0]).listen(0)
        stack.enter_context(socket.socket(socket.AF_UNIX)).connect(path)
        with pytest.raises(errors.Busy):
            server.listen(path)


@pytest.mark.parametrize(("parent", "error"), [("file", NotADirectoryError), ("none", FileNotFoundError)])
def test_a_socket_needs_its_directory(parent: str, error: type[Exception]) -> None:
    with short_directory() as directory:
        (directory / "file").touch()
        with pytest.raises(error):
            server.listen(str(directory / parent / "ctl.sock"))


def test_an_error_that_is_no_map_is_a_protocol_error() -> None:
    assert isinstance(protocol.decode_error("text"), errors.ProtocolError)


@pytest.mark.parametrize("is_bug", [False, True])
@in_trio
async def test_a_failed_greeting_ends_only_its_connection_and_is_logged_if_it_is_a_bug(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_bug: bool
) -> None:
    async with connected(Command(AsyncMock(return_value=7))) as client:
        async with await trio.open_unix_socket(client.path) as stream:
            if is_bug:
                monkeypatch.setattr(protocol, "read_hello", Mock(side_effect=KeyError("a bug")))
            stream.socket.shutdown(socket.SHUT_RD)
            await Client(stream).send(protocol.hello(CLIENT))
        await client.send(request(1))
        assert (await client.receive())["result"] == 7
    assert ("a connection failed" in caplog.text) == is_bug


@in_trio
async def test_a_wakeup_without_data_ends_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = map(trio.SocketStream, trio.socket.socketpair())
    await one.send_all(protocol.encode(request(1)))
    read = Mock(wraps=os.read, side_effect=[BlockingIOError, DEFAULT])
    monkeypatch.setattr(server, "os", Mock(read=read))
    async with one, two:
        assert await Client(two).receive() == request(1)
    assert read.call_count == 2


def test_a_slow_method_sends_a_sign_of_life_each_second() -> None:
    async def slow(call: Call) -> None:
        await trio.sleep(3.5)

    item, handler = AsyncMock(), with_keepalive(slow)
    trio.run(handler, Call({}, CLIENT, 0, item, lambda: None), clock=MockClock(autojump_threshold=0))
    assert [call.args for call in item.await_args_list] == [(None,)] * 3


@in_trio
async def test_a_shortcut_that_answers_at_once_lets_the_next_request_start() -> None:
    def at_once(params: Any, client: bytes, done: Any) -> bool:
        done(7)
        return True

    async with connected(Command(oversized, fast_path=at_once)) as client:
        await client.send(request(1), request(2))
        assert [await client.receive() for _ in range(2)] == [{"id": 1, "result": 7}, {"id": 2, "result": 7}]
