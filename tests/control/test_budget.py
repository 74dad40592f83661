"""Answers that clients do not read: what they cost the node, and who is disconnected."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from aspenfs.control import protocol, server
from aspenfs.features.kv.service.rpc import kv_commands
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.limits import CONTROL_REQUESTS_MAX, CONTROL_STALL_SECONDS, CONTROL_UNREAD_BYTES_MAX, MIB
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.control.controlled import CLIENT, short_directory
from tests.support.control.ends import Client

RANGE = "kv.range", {}
GET = "kv.txn", {"then": [{"op": "get", "key": b"big"}]}
WATCH = "kv.watch", {"from_revision": 1}


class Node:
    def __init__(self, control: server.ControlServer, path: str, stack: AsyncExitStack) -> None:
        self.figures, self._path, self._stack = control.figures, path, stack

    async def ask(self, request: Any, count: int = 1) -> Client:
        """A new client that has sent the request so often, and has read nothing."""
        client = Client(await self._stack.enter_async_context(await trio.open_unix_socket(self._path)))
        await client.send(protocol.hello(CLIENT))
        await client.receive()
        await client.send(*({"id": n, "method": request[0], "params": request[1]} for n in range(count)))
        return client


@asynccontextmanager
async def node_with_a_large_key() -> AsyncIterator[Node]:
    store = MemoryStore(SystemClock(), SystemEntropy(), trio.Event)
    await store.txn([], [put(b"k/big", bytes(MIB))])
    control = server.ControlServer(dict, kv_commands(store, SystemClock()))
    with short_directory() as directory:
        async with trio.open_nursery() as nursery:
            await nursery.start(control.serve, str(directory / "s"))
            async with AsyncExitStack() as stack:
                yield Node(control, str(directory / "s"), stack)
            await wait_all_tasks_blocked()
            assert control.figures()["control_unread_bytes"] == 0
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("asked", [RANGE, GET])
def test_clients_that_read_late_stay_within_the_budget_and_get_every_answer(asked: Any) -> None:
    async def main() -> None:
        async with node_with_a_large_key() as node:
            clients = [await node.ask(asked, CONTROL_REQUESTS_MAX) for _ in range(4)]
            assert 4 * MIB < node.figures()["control_unread_bytes"] < CONTROL_UNREAD_BYTES_MAX
            messages = [await clients[0].receive() for _ in range(2 * CONTROL_REQUESTS_MAX)]
            assert sorted(one["id"] for one in messages if "result" in one) == [*range(CONTROL_REQUESTS_MAX)]

    trio.run(main, clock=MockClock())


@pytest.mark.parametrize("asked", [RANGE, WATCH])
def test_stalled_clients_make_room_but_one_that_has_been_reading_stays(
    asked: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with node_with_a_large_key() as node:
            reader = await node.ask(RANGE, 2)
            await reader.receive()
            for _ in range(CONTROL_UNREAD_BYTES_MAX // MIB + 8):
                await node.ask(asked)
            assert node.figures()["control_unread_bytes"] < CONTROL_UNREAD_BYTES_MAX + 4 * MIB
            assert "result" in await (await node.ask(("status", {}))).receive()
            late = await node.ask(RANGE)
            assert not node.figures()["control_disconnected_total"]
            clock.jump(CONTROL_STALL_SECONDS)
            assert "item" in await late.receive()
            assert node.figures()["control_disconnected_total"]
            assert sum(["result" in await reader.receive() for _ in range(3)]) == 2

    clock = MockClock()
    trio.run(main, clock=clock)
    assert "did not read their responses" in caplog.text
