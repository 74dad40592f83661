"""Many followers on real control sockets: each gets every item once, and they share the work."""

import random
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any

import trio
import trio.testing

from aspenfs import errors
from aspenfs.control import protocol
from aspenfs.control.command import ItemSubscription
from aspenfs.control.fast_path import FastPathRequests
from aspenfs.control.outbox import ControlOutbox
from aspenfs.control.subscriptions import ConnectionSubscriptions, SharedFeeds
from aspenfs.limits import CONTROL_PAGE_BYTES, KIB
from aspenfs.state_machine.types import delete_range, put
from tests.support.control.controlled import Daemon, Raw, short_directory
from tests.support.control.ends import Numbers


class Connection:
    def __init__(self, feeds: SharedFeeds, nursery: trio.Nursery, stack: ExitStack) -> None:
        ours, self.client = map(stack.enter_context, trio.socket.socketpair())
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * KIB)
        self.outbox = ControlOutbox(trio.SocketStream(ours))
        self.nursery, self.ended, self.errors = nursery, list[int](), dict[int, Exception]()
        self.followers = ConnectionSubscriptions(feeds, self.outbox, nursery, self.errors.__setitem__)
        self.got = defaultdict[int, list[int]](list)
        nursery.start_soon(self.outbox.run)

    def follow(self, number: int, source: Numbers, first: int = 0) -> None:
        self.followers.add(number, ItemSubscription(source, (first, 0), lambda: self.ended.append(number)))

    def start_reading(self) -> None:
        async def run() -> None:
            data = bytearray()
            while True:
                data += await self.client.recv(64 * KIB)
                while len(data) >= (end := 4 + int.from_bytes(data[:4])):
                    message = protocol.decode(bytes(data[4:end]))
                    self.got[message["id"]].append((message.get("item") or message["result"])[0])
                    del data[:end]

        self.nursery.start_soon(run)


Connect = Callable[[], Connection]


def connecting(test: Callable[[Connect], Awaitable[None]]) -> Callable[[], None]:
    """Under virtual time, so a sleep lasts until nothing else is left to do."""

    async def main() -> None:
        feeds = SharedFeeds()
        with ExitStack() as stack:
            async with trio.open_nursery() as nursery:
                await test(lambda: Connection(feeds, nursery, stack))
                nursery.cancel_scope.cancel()

    return lambda: trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_shared_frames_are_those_that_encode_gives() -> None:
    values = [{"a": b"\x01"}, b"x" * 70_000, None]
    frames = protocol.ItemFrames([protocol.pack(value) for value in values])
    for number in (0, 1, 128, 255, 256, 2**16, 2**64 - 1):
        assert frames.of(number) == b"".join(protocol.encode({"id": number, "item": one}) for one in values)


@connecting
async def test_followers_that_begin_anywhere_share_the_reads_and_one_task_for_each_connection(
    connect: Connect,
) -> None:
    rng, source, connections = random.Random(1), Numbers(), [connect() for _ in range(4)]
    firsts = [rng.randint(0, 10 * number) for number in range(30)]
    for connection in connections:
        connection.start_reading()
    for number, first in enumerate(firsts):
        for connection in connections:
            connection.follow(number, source, first)
        source.grow(10)
        await trio.sleep(0.001)
    await trio.sleep(60)
    source.read_count = 0
    source.grow(300)
    await trio.sleep(60)
    for connection in connections:
        assert connection.got == {number: list(range(first, 600)) for number, first in enumerate(firsts)}
    assert (source.read_count, len(source.waiting)) == (300, 4)


@connecting
async def test_a_client_that_does_not_read_costs_one_page_and_delays_no_other(connect: Connect) -> None:
    source, stalled, other = Numbers(bytes(CONTROL_PAGE_BYTES // 4)), connect(), connect()
    for number in range(3):
        stalled.follow(number, source)
        await trio.sleep(60)
    source.grow(100)
    await trio.sleep(60)
    assert source.read_count == 4
    other.follow(0, source)
    other.start_reading()
    stalled.followers.remove(1)  # in the middle of a page
    await trio.sleep(60)
    assert other.got[0] == list(range(100))
    stalled.start_reading()
    await trio.sleep(60)
    assert stalled.got == {0: list(range(100)), 2: list(range(100))}
    assert source.read_count > 104  # the cache has not kept all that the other client read


@connecting
async def test_the_source_is_released_with_its_last_follower(connect: Connect) -> None:
    source, connection = Numbers(), connect()
    for number in range(3):
        connection.follow(number, source)
    for number in range(3):
        await trio.sleep(60)
        assert len(source.waiting) == 1
        connection.followers.remove(number)
    await trio.sleep(60)
    assert (len(source.waiting), connection.ended) == (0, [0, 1, 2])


@connecting
async def test_an_error_of_the_source_ends_each_follower(connect: Connect) -> None:
    source, connection = Numbers(), connect()
    connection.start_reading()
    for number in range(3):
        connection.follow(number, source)
    for source.error in (None, errors.Compacted(5)):
        source.grow(1)
        await trio.sleep(60)
    assert connection.got == {number: [0] for number in range(3)}
    assert connection.errors == dict.fromkeys(range(3), source.error)
    assert (sorted(connection.ended), len(connection.followers)) == ([0, 1, 2], 0)


@connecting
async def test_the_answer_of_a_shortcut_waits_for_the_end_of_a_half_sent_item(connect: Connect) -> None:
    source, connection, pending = Numbers(bytes(CONTROL_PAGE_BYTES)), connect(), list[Any]()

    def fast_path(params: object, client: bytes, done: Any) -> bool:
        pending.append(done)
        return True

    fast_paths = FastPathRequests(connection.outbox, b"")
    connection.nursery.start_soon(fast_paths.run)
    fast_paths.start(protocol.ControlRequest(1, "method", {}), fast_path)
    connection.follow(0, source)
    source.grow(3)
    await trio.sleep(60)
    pending[0]([7])
    await trio.sleep(60)
    assert list(fast_paths.running) == [1]
    connection.start_reading()
    await trio.sleep(60)
    assert (connection.got, fast_paths.running) == ({0: [0, 1, 2], 1: [7]}, {})


def test_a_watch_continues_in_the_middle_of_a_revision_that_exceeds_a_page() -> None:
    keys = [b"%04d" % number * 100 for number in range(1_500)]
    with short_directory() as directory, Daemon(directory / "s") as daemon, Raw(daemon.path) as client:
        for first in range(0, len(keys), 100):
            daemon.run(daemon.store.txn, [], [put(b"k/" + key, b"") for key in keys[first : first + 100]])
        revision = daemon.run(daemon.store.txn, [], [delete_range(b"k/", b"k0")]).revision
        daemon.run(daemon.store.txn, [], [put(b"k/next", b"")])
        client.send({"id": 1, "method": "kv.watch", "params": {"from_revision": revision}})
        messages: list[Any] = [client.receive() for _ in range(5)]
    items = [message["item"] for message in messages]
    assert [item["last"] for item in items] == [True, False, False, True, True]
    assert [event[0] for item in items for event in item["events"]] == [*keys, b"next"]
