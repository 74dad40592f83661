"""Many publishes under way on one control connection."""

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio
import trio.testing

from aspenfs.control import protocol
from aspenfs.control.server import ControlServer
from aspenfs.features.topics.core.model import INLINE_BYTES_MAX
from aspenfs.features.topics.service.rpc import topic_commands
from aspenfs.limits import CONTROL_REQUESTS_MAX
from tests.support.topics.lone_node import Node


def publish(number: int) -> dict[str, Any]:
    params = {"topic": "t", "messages": [{"payload": b""}]}
    return {"id": number, "method": "topic.publish", "params": params}


@asynccontextmanager
async def connection() -> AsyncIterator[tuple[Node, trio.SocketStream]]:
    with tempfile.TemporaryDirectory() as directory, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            node, path = Node(nursery), f"{directory}/ctl.sock"
            await node.topics.create("t")
            await nursery.start(ControlServer(dict, topic_commands(node.topics)).serve, path)
            async with await trio.open_unix_socket(path) as stream:
                await exchange(stream, [protocol.hello(bytes(16))], 1)
                yield node, stream
            nursery.cancel_scope.cancel()


async def exchange(stream: trio.SocketStream, messages: list[Any], answers: int) -> list[Any]:
    """Sends the messages in one write, and reads so many answers."""

    async def read(size: int) -> bytes:
        data = b""
        while len(data) < size:
            data += await stream.receive_some(size - len(data))
        return data

    await stream.send_all(b"".join(map(protocol.encode, messages)))
    return [protocol.decode(await read(protocol.payload_size(await read(4)))) for _ in range(answers)]


def test_publishes_keep_their_order_share_a_commit_and_are_bounded() -> None:
    async def main() -> None:
        async with connection() as (node, stream):
            revision, count = node.store.revision, CONTROL_REQUESTS_MAX + 1
            refused, *answers = await exchange(stream, list(map(publish, range(count))), count)
            assert refused["error"]["name"] == "Overloaded"
            assert all(one["result"]["places"] == [[0, one["id"]]] for one in answers)
            assert node.store.revision == revision + 1

    trio.run(main)


def test_cancelled_publish_is_answered_once_and_frees_its_id() -> None:
    async def main() -> None:
        async with connection() as (_, stream):
            first, second = await exchange(stream, [publish(1), {"cancel": 1}, publish(1)], 2)
            assert (first["error"]["name"], second["result"]["places"]) == ("Closed", [[0, 1]])

    trio.run(main)


def test_small_publish_does_not_overtake_one_that_needs_chunks() -> None:
    """The large one would count as a repetition, and be dropped."""

    async def main() -> None:
        async with connection() as (node, stream):
            upload = node.topics.upload

            async def slow_upload(*arguments: Any) -> bytes:
                await trio.testing.wait_all_tasks_blocked()
                return await upload(*arguments)

            vars(node.topics)["upload"] = slow_upload
            requests = [publish(0), publish(1)]
            requests[0]["params"]["messages"] = [{"payload": bytes(INLINE_BYTES_MAX + 1)}]
            for request in requests:
                request["params"].update(producer=b"p", sequence=request["id"])
            answers = await exchange(stream, requests, 2)
            assert {one["id"]: one["result"]["places"] for one in answers} == {0: [[0, 0]], 1: [[0, 1]]}

    trio.run(main)
