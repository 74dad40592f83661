"""Both ends of one connection over a socket pair, on a clock that stands still: limits, renewal, the end."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial, wraps
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.cluster.peers import frames, links
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.cluster.peers.server import IncomingChannel
from aspenfs.cluster.peers.tls_stream import TlsStream
from aspenfs.limits import PEER_IDLE_MS, PEER_LINK_BYTES_MAX, PEER_LINK_S_MAX, PEER_PING_MS, PEER_REQUESTS_MAX
from tests.cluster.peers.tls_pair import pair
from tests.support.cluster.nodes import make_authority, make_credentials


class Connection:
    """Its requests are answered once `release` is set."""

    def __init__(self, client: TlsStream, server: TlsStream, nursery: trio.Nursery) -> None:
        self.release, self._nursery = trio.Event(), nursery
        self.owner = Mock(handlers={"wait": lambda peer, body: self.release.wait()})
        self.outgoing = links.OutgoingChannel(client, 2, 1, int)
        self.incoming = IncomingChannel(server, Mock(), self.owner, Mock(node_id=1), Mock())
        self.scopes: list[trio.CancelScope] = []
        self.outcomes: list[str] = []

    async def ask(self, count: int) -> None:
        for _ in range(count):
            self._nursery.start_soon(self._ask)
        await wait_all_tasks_blocked()

    async def _ask(self) -> None:
        number = len(self.scopes)
        with trio.CancelScope() as scope:
            self.scopes.append(scope)
            try:
                await self.outgoing.ask(number, frames.encode_request(number, "wait", None))
                self.outcomes.append("answered")
            except errors.PeerUnreachable:
                self.outcomes.append("failed")

    async def answer(self) -> list[str]:
        await wait_all_tasks_blocked()
        self.release.set()
        await wait_all_tasks_blocked()
        return self.outcomes


@asynccontextmanager
async def connection(directory: Path) -> AsyncIterator[Connection]:
    async with pair(make_credentials(directory, make_authority(), 1)) as ends, trio.open_nursery() as nursery:
        made = Connection(*ends, nursery)
        nursery.start_soon(made.outgoing.run)
        nursery.start_soon(made.incoming.run)
        await wait_all_tasks_blocked()
        yield made
        nursery.cancel_scope.cancel()


def timeless(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    return wraps(test)(lambda **arguments: trio.run(partial(test, **arguments), clock=MockClock()))


@pytest.mark.parametrize("cancelled", [0, PEER_REQUESTS_MAX], ids=["sent", "waiting"])
@timeless
async def test_a_cancelled_request_on_a_full_link_costs_no_other(tmp_path: Path, cancelled: int) -> None:
    async with connection(tmp_path) as link:
        await link.ask(PEER_REQUESTS_MAX + 2)
        link.scopes[cancelled].cancel()
        assert await link.answer() == ["answered"] * (PEER_REQUESTS_MAX + 1)


@timeless
async def test_a_peer_that_ignores_the_limit_of_requests_is_cut_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "PEER_REQUESTS_MAX", PEER_REQUESTS_MAX + 1)
    async with connection(tmp_path) as link:
        await link.ask(PEER_REQUESTS_MAX + 1)
        assert f"in progress (limit {PEER_REQUESTS_MAX})" in link.outgoing.cause


@timeless
async def test_all_waiting_requests_fail_with_their_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "PEER_REQUESTS_MAX", 1)
    for attempt in range(5):  # trio wakes the tasks in a random order
        async with connection(tmp_path / str(attempt)) as link:
            await link.ask(20)
            link.incoming.end("stopped")
            assert await link.answer() == ["failed"] * 20


@timeless
async def test_a_retired_connection_serves_its_waiting_requests_before_it_ends(tmp_path: Path) -> None:
    async with connection(tmp_path) as link:
        await link.ask(PEER_REQUESTS_MAX + 1)
        link.outgoing.retire()
        assert await link.answer() == ["answered"] * (PEER_REQUESTS_MAX + 1)
        assert link.outgoing.over.is_set()


@pytest.mark.parametrize(
    ("sent_bytes", "age_s", "is_due"),
    [(0, 0, False), (PEER_LINK_BYTES_MAX, 0, True), (0, PEER_LINK_S_MAX, True)],
)
@timeless
async def test_a_worn_or_old_connection_is_due_for_renewal(
    tmp_path: Path, sent_bytes: int, age_s: int, is_due: bool
) -> None:
    clock: Any = trio.lowlevel.current_clock()
    async with connection(tmp_path) as link:
        link.outgoing.stream.bytes_sent += sent_bytes
        clock.jump(age_s + PEER_PING_MS / 1000)
        await wait_all_tasks_blocked()
        assert (link.outgoing.due.is_set(), link.outgoing.cause) == (is_due, "")


@timeless
async def test_a_silent_connection_ends_at_the_first_ping_after_the_idle_time(tmp_path: Path) -> None:
    clock: Any = trio.lowlevel.current_clock()
    async with connection(tmp_path) as link:
        link.incoming.push = link.incoming.push_now = Mock()
        for _ in range(PEER_IDLE_MS // PEER_PING_MS + 1):
            assert not link.outgoing.over.is_set()
            clock.jump(PEER_PING_MS / 1000)
            await wait_all_tasks_blocked()
        assert "nothing was received" in link.outgoing.cause


@timeless
async def test_a_frame_in_the_wrong_direction_ends_the_connection(tmp_path: Path) -> None:
    async with connection(tmp_path) as link:
        link.incoming.push(frames.encode(PeerFrameType.PING, (1,)))
        await wait_all_tasks_blocked()
        assert "on an outgoing connection" in link.outgoing.cause


@timeless
async def test_the_sender_of_a_refused_frame_gets_the_cause(tmp_path: Path) -> None:
    async with connection(tmp_path) as link:
        link.owner.decode.side_effect = errors.TooLarge("too many entries")
        link.outgoing.push(frames.encode_messages([frames.pack(1)]))
        await wait_all_tasks_blocked()
        assert "too many entries" in link.outgoing.cause


@timeless
async def test_a_second_flush_sends_nothing(tmp_path: Path) -> None:
    async with connection(tmp_path) as link:
        link.outgoing.push_message(frames.pack(7))
        link.outgoing.flush()
        link.outgoing.flush()
        await wait_all_tasks_blocked()
        link.owner.decode.assert_called_once_with(1, (7,))


@timeless
async def test_a_backlog_of_answers_is_awaited_without_spinning(tmp_path: Path) -> None:
    async with connection(tmp_path) as link, trio.open_nursery() as nursery:
        link.incoming.push(*frames.encode_answer(1, "wait", None))
        await link.incoming.drained_to(0)
        link.incoming.push_message(frames.pack(7))  # stays queued, as no flush follows
        nursery.start_soon(link.incoming.drained_to, 0)
        await wait_all_tasks_blocked()
        assert nursery.child_tasks
        link.incoming.flush()


def start(link: Connection, kind: str, outcomes: list[Any], number: int = 1_000) -> bool:
    return link.outgoing.start(number, frames.encode_request(number, kind, 7), outcomes.append, 1.0)


@timeless
async def test_a_request_without_a_task_gets_the_answer_or_the_error_of_its_handler(tmp_path: Path) -> None:
    def refuse(peer: int, body: Any, done: Any) -> None:
        raise errors.NoSpace("full")

    async with connection(tmp_path) as link:
        link.owner.handlers_at_once = {"echo": lambda peer, body, done: done((peer, body)), "refuse": refuse}
        outcomes: list[Any] = []
        assert all(start(link, kind, outcomes, at) for at, kind in enumerate(("echo", "refuse", "unknown")))
        await wait_all_tasks_blocked()
        assert [outcomes[0], *map(type, outcomes[1:])] == [(1, 7), errors.NoSpace, errors.NotSupported]


@pytest.mark.parametrize("end", ["timeout", "connection"])
@timeless
async def test_a_request_without_a_task_fails_once_and_its_late_answer_is_dropped(
    tmp_path: Path, end: str
) -> None:
    async with connection(tmp_path) as link:
        answers: list[Any] = []
        outcomes: list[Any] = []
        link.owner.handlers_at_once = {"late": lambda peer, body, done: answers.append(done)}
        assert start(link, "late", outcomes)
        await wait_all_tasks_blocked()
        if end == "timeout":
            cast("MockClock", trio.lowlevel.current_clock()).jump(PEER_PING_MS / 1000)
        else:
            link.incoming.end("stopped")
        await wait_all_tasks_blocked()
        sent = link.incoming.stream.bytes_sent
        answers[0]("too late")
        await wait_all_tasks_blocked()
        assert list(map(type, outcomes)) == [errors.PeerUnreachable]
        assert link.incoming.stream.bytes_sent == sent


@timeless
async def test_a_request_without_a_task_does_not_start_on_a_full_link(tmp_path: Path) -> None:
    async with connection(tmp_path) as link:
        await link.ask(PEER_REQUESTS_MAX)
        assert not start(link, "wait", [])
        assert await link.answer() == ["answered"] * PEER_REQUESTS_MAX
