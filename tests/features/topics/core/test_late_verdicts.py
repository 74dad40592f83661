"""Verdicts that come after the group's timeout."""

from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.model import TopicMessage
from tests.support.topics.lone_node import alone

TIMEOUT_MS = 30_000


async def expired(node, count, **settings):
    """Returns the ids of deliveries whose deadline has passed."""
    await node.topics.create("t")
    await node.topics.create_group("t", "g", **settings)
    await node.topics.publish("t", [TopicMessage(b"%d" % number) for number in range(count)])
    found = await node.topics.receive("t", "g", count)
    await node.after(TIMEOUT_MS)
    assert not node.topics.describe_group("t", "g")["leased"]
    return [one.id for one in found]


async def payloads(topics):
    return [one.message.inline for one in await topics.receive("t", "g", 9)]


def lag_and_dead(topics):
    facts = topics.describe_group("t", "g")
    return facts["lag"], facts["dead"]


@alone
async def test_a_late_verdict_counts_once_unless_the_message_was_handed_out_again(node, topics):
    done, delayed, extended, taken = await expired(node, 4)
    assert await topics.ack("t", "g", [done]) == []
    assert await topics.nack("t", "g", [delayed], 5000) == []
    assert await topics.extend("t", "g", [extended]) == []
    assert await payloads(topics) == [b"3"]
    assert await topics.ack("t", "g", [done, delayed, extended, taken]) == [done, delayed, taken]
    await node.after(TIMEOUT_MS)
    assert await topics.ack("t", "g", [delayed, taken]) == [delayed, taken]


@alone
async def test_a_late_acknowledgement_withdraws_only_its_own_dead_letter(node, topics):
    ids = await expired(node, 5, max_deliveries=1)
    assert await topics.ack("t", "g", [ids[0], ids[2], ids[2], "0-1-0"]) == [ids[2], "0-1-0"]
    assert lag_and_dead(topics) == (0, 3)
    assert await topics.redrive("t", "g") == 3
    assert await topics.ack("t", "g", [ids[4]]) == []
    assert lag_and_dead(topics) == (2, 0)
    assert await payloads(topics) == [b"1", b"3"]
    assert await topics.ack("t", "g", ids) == ids
    assert not list(rows.under(node.store, rows.NOTES))


@alone
async def test_withdrawals_end_with_their_dead_letter_topic(node, topics):
    ids = await expired(node, 2, max_deliveries=1)
    assert await topics.ack("t", "g", ids[1:]) == []
    await topics.delete("t.g.dead")
    await topics.publish("t", [TopicMessage(b"a"), TopicMessage(b"b")])
    await topics.nack("t", "g", [one.id for one in await topics.receive("t", "g", 2)])
    assert await topics.ack("t", "g", ids) == ids
    await topics.redrive("t", "g")
    assert await payloads(topics) == [b"a", b"b"]
