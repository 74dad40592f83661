"""Groups after a mishap: a message that kills its consumer, a gap, an outage, and moving the offset."""

from typing import Any

import pytest
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import COMPETING, PARTITIONED, MessageDelivery, TopicMessage
from tests.support.topics.lone_node import Node, alone


async def prepare(topics: Topics, payloads: bytes, partitions: int = 1, **settings: Any) -> None:
    """Makes the topic `t`, with a message for each byte, and its group `g`."""
    await topics.create("t", partitions)
    await topics.create_group("t", "g", timeout_ms=1000, **settings)
    await topics.publish("t", [TopicMessage(bytes([byte])) for byte in payloads])


async def receive(topics: Topics, limit: int, member: int = 0, group: str = "g") -> list[MessageDelivery]:
    found = await topics.receive("t", group, limit, member=member)
    await wait_all_tasks_blocked()
    return found


def seen(found: list[MessageDelivery]) -> list[str]:
    return [f"{one.message.inline.decode()}{one.attempt}" for one in found]


@alone
async def test_only_the_message_that_kills_its_members_becomes_dead(node: Node, topics: Topics) -> None:
    await prepare(topics, b"abcXef", 2, mode=PARTITIONED, max_deliveries=2)
    handled, deaths = [], 0
    while topics.describe_group("t", "g")["lag"]:
        member = await topics.join("t", "g", "w")
        while found := await receive(topics, 100, member):
            if any(one.message.inline == b"X" for one in found):
                deaths += 1
                break
            assert not await topics.ack("t", "g", [one.id for one in found])
            handled += [one.message.inline for one in found]
        assert deaths < 10
        await node.after(1000 * (deaths % 2))  # its session ends, or its successor has the same name
    assert sorted(handled) == [b"a", b"b", b"c", b"e", b"f"]
    (letter,) = topics.read("t.g.dead", 0, 0, 10)
    assert (letter.inline, letter.headers["aspen-deliveries"]) == (b"X", b"2")


@alone
async def test_a_member_that_leaves_or_dies_idle_fails_no_message(node: Node, topics: Topics) -> None:
    await prepare(topics, b"ab", mode=PARTITIONED, max_deliveries=1)
    member = await topics.join("t", "g", "leaves")
    await receive(topics, 2, member)
    await topics.leave("t", "g", member)
    member = await topics.join("t", "g", "dies")
    await topics.ack("t", "g", [one.id for one in await receive(topics, 1, member)])
    await node.after(1000)
    assert seen(await receive(topics, 2, await topics.join("t", "g", "next"))) == ["b1"]
    await topics.delete("t")
    assert not list(rows.under(node.store, rows.NOTES))


@alone
async def test_a_moved_group_skips_or_repeats_and_refuses_old_verdicts(node: Node, topics: Topics) -> None:
    await prepare(topics, b"abcdef", 2)
    await topics.create_group("t", "p", mode=PARTITIONED)
    for group, member in (("g", 0), ("p", await topics.join("t", "p", "w"))):
        held = await receive(topics, 6, member, group)
        assert await topics.seek("t", group, 2, 0) == [{"partition": 0, "from": 0, "to": 2}]
        refused = await topics.ack("t", group, [one.id for one in held])
        assert refused == [one.id for one in held if one.message.partition == 0]
        assert seen(await receive(topics, 6, member, group)) == ["e1"]
        await topics.seek("t", group, "start")
        assert sorted(seen(await receive(topics, 6, member, group))) == ["a1", "b1", "c1", "d1", "e1", "f1"]
        await topics.seek("t", group, "end")
        assert topics.describe_group("t", group)["lag"] == 0
    await node.after(60_000)
    for to, partition, words in ((1, None, "name a partition"), (4, 0, "ends at 3"), (0, 2, "0 to 1")):
        with pytest.raises(errors.AspenError, match=words):
            await topics.seek("t", "g", to, partition)


@alone
async def test_each_gap_is_reported_once_to_each_group(node: Node, topics: Topics) -> None:
    await prepare(topics, b"abcde", mode=COMPETING)
    await topics.create_group("t", "p", mode=PARTITIONED)
    await topics.configure("t", max_messages=2)
    await node.maintenance.turn()  # the messages are removed, but the groups have not skipped them yet
    assert [await topics.report_gap("t", group) for group in "ggp"] == [3, 0, 3]
    await topics.publish("t", [TopicMessage(b"f")])
    await node.after(0)
    assert (await topics.report_gap("t", "g"), topics.describe_group("t", "g")["skipped"]) == (1, 4)


@alone
async def test_time_without_a_leader_ends_no_lease(node: Node, topics: Topics) -> None:
    await prepare(topics, b"a", max_deliveries=1)
    (held,) = await receive(topics, 1)
    host: Any = node
    host.leader = lambda: 0
    await node.after(60_000)
    del host.leader
    await node.after(900)
    assert not await topics.ack("t", "g", [held.id])
