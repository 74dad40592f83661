"""Topics on a store in memory: retention, chunks, producers, waiting consumers, a full disk."""

from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.topics.core import check, rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.maintenance import TopicMaintenance
from aspenfs.features.topics.core.model import TopicMessage, batches
from aspenfs.features.topics.core.waitlist import WaitingConsumer
from aspenfs.features.topics.feature import FEATURE
from aspenfs.state_machine.types import delete
from tests.support.topics.lone_node import Node, alone


@alone
async def test_nothing_is_written_before_the_first_topic(node: Node, topics: Topics) -> None:
    with pytest.raises(errors.NotFound):
        await topics.publish("t", [TopicMessage(b"")])
    await node.after(rows.DAY_MS)
    assert node.store.revision == 0


@alone
async def test_retention_ignores_the_wall_clock_and_groups_count_their_loss(
    node: Node, topics: Topics
) -> None:
    await topics.create("t", max_bytes=6, max_age_ms=1000)
    await topics.create_group("t", "g")
    await topics.publish("t", [TopicMessage(b"ab")] * 10)
    node.clock.wall_ahead_ns = 10**17
    await node.after(999)
    assert [one.offset for one in topics.read("t", 0, 0, 10)] == [7, 8, 9]
    await node.after(1)
    assert topics.describe_group("t", "g")["skipped"] == 10


@alone
async def test_chunks_stay_for_a_dead_letter_and_go_with_it(node: Node, topics: Topics) -> None:
    payload = bytes(range(251)) * 5000
    await topics.create("t")
    await topics.create_group("t", "g", max_deliveries=1)
    await topics.upload("t", b"never published")
    await topics.publish("t", [TopicMessage(payload)], b"producer")
    await topics.receive("t", "g")
    await node.after(30_000)
    await topics.delete("t")
    await node.after(2 * rows.DAY_MS)
    assert await topics.payload(topics.read("t.g.dead", 0, 0)[0]) == payload
    await topics.delete("t.g.dead")
    await node.after(0)
    assert not any(node.chunks.counts.values())
    assert {key[:3] for key, _ in rows.under(node.store, rows.KEYSPACE)} == {rows.CLOCK, rows.NODE}


@alone
async def test_producer_is_remembered_for_a_day(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.publish("t", [TopicMessage(b"")], b"p", 5)
    await node.after(rows.DAY_MS)
    assert await topics.publish("t", [TopicMessage(b"")] * 3, b"p", 4) == [None, (0, 0), (0, 1)]


@alone
async def test_requests_that_exceed_one_transaction_each_take_effect_once(node: Node, topics: Topics) -> None:
    await topics.create("t", 100)
    largest = next(batches([TopicMessage(bytes(873))] * 1000))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(topics.publish, "t", largest, b"large")
        for number in range(300):
            nursery.start_soon(topics.publish, "t", [TopicMessage(b"")], b"%d" % number)
    await node.after(0)
    assert topics.describe("t")["messages"] == 1300
    assert topics.sequencer.transactions < 50
    await node.store.txn([], [delete(next(rows.under(node.store, rows.SEGMENT))[0])])
    assert list(check.faults(node.store))


@alone
async def test_waiting_consumers_get_their_leases_with_the_publish(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    consumers = [await node.consumer(limit=limit) for limit in (2, 1, 1)]
    revision = node.store.revision
    await topics.publish("t", [TopicMessage(b"", key) for key in (b"a", b"a", b"b", b"c")])
    await wait_all_tasks_blocked()
    assert [[one.message.offset for one in found] for found, _ in consumers] == [[0, 2], [3], []]
    assert node.store.revision == revision + 1


@alone
async def test_lease_of_a_cancelled_consumer_is_given_back_uncounted(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    found, scope = await node.consumer()
    commit = node.chunks.txn

    async def cancel_and_commit(*arguments: Any) -> Any:
        scope.cancel()
        return await commit(*arguments)

    node.chunks.txn = cancel_and_commit
    await topics.publish("t", [TopicMessage(b"")])
    assert topics.describe_group("t", "g")["leased"] == 1
    node.clock.advance_ms(1000)
    await trio.sleep(1)
    assert not found
    assert [one.attempt for one in await topics.receive("t", "g")] == [1]


@alone
async def test_waiter_gets_no_lease_once_cancelled_expired_or_served(node: Node, topics: Topics) -> None:
    async def leased_after_publish() -> Any:
        await wait_all_tasks_blocked()
        await topics.publish("t", [TopicMessage(b"")])
        return topics.describe_group("t", "g")["leased"]

    await topics.create("t")
    await topics.create_group("t", "g", timeout_ms=100)
    (await node.consumer())[1].cancel()
    assert await leased_after_publish() == 0
    announced = [(WaitingConsumer(7, "t", "g", 1), 1_000_000)]
    await topics.sequencer.waitlist.replace(2, announced)
    node.clock.advance_ms(1)
    assert await leased_after_publish() == 0
    await topics.sequencer.waitlist.replace(2, announced)
    assert await leased_after_publish() == 1
    await topics.batching_client.ask("give_back", "t", "g", [7])
    await topics.sequencer.waitlist.replace(2, announced)
    assert await leased_after_publish() == 0


@alone
async def test_waiter_of_a_failed_node_never_takes_a_last_delivery(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "once", max_deliveries=1)
    await topics.create_group("t", "twice", max_deliveries=2)
    await topics.publish("t", [TopicMessage(b"")])
    await topics.nack("t", "twice", [one.id for one in await topics.receive("t", "twice")])
    await topics.sequencer.waitlist.replace(
        2, [(WaitingConsumer(7, "t", "once", 1), 1), (WaitingConsumer(8, "t", "twice", 1), 1)]
    )
    await topics.publish("t", [TopicMessage(b"")])
    assert [topics.describe_group("t", group)["leased"] for group in ("once", "twice")] == [0, 0]


@alone
async def test_lease_of_a_message_whose_row_is_lost_reports_the_damage(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    await topics.publish("t", [TopicMessage(b"")])
    await topics.nack("t", "g", [one.id for one in await topics.receive("t", "g")])
    await node.store.txn([], [delete(next(rows.under(node.store, rows.SEGMENT))[0])])
    with pytest.raises(errors.Corrupt, match="offset 0 of partition 0 is missing"):
        await topics.receive("t", "g")


@alone
async def test_busy_nodes_that_begin_out_of_step_come_to_share_commits(node: Node, topics: Topics) -> None:
    await topics.create("t")
    commit = node.chunks.txn

    async def slow_commit(*arguments: Any) -> Any:
        await trio.sleep(0.002)
        node.clock.advance_ms(2)
        return await commit(*arguments)

    async def send(sender: int) -> None:
        for serial in range(20):
            await trio.sleep(sender * 0.0004)
            await topics.sequencer.submit(
                (sender, serial, b"", [("publish", "t", [TopicMessage(b"")], b"", 0)] * 3)
            )

    node.chunks.txn = slow_commit
    async with trio.open_nursery() as nursery:
        for sender in (2, 3, 4):
            nursery.start_soon(send, sender)
    assert topics.describe("t")["messages"] == 180
    assert topics.sequencer.transactions <= 22


@alone
async def test_full_disk_refuses_publishes_and_lets_groups_drain(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g", max_deliveries=1)
    await topics.publish("t", [TopicMessage(b"")] * 2)
    commit = node.chunks.txn

    async def commit_if_essential(compares: Any, then: Any, named: Any) -> Any:
        if not all(operation[1].startswith(tuple(FEATURE.essential())) for operation in then):
            raise errors.NoSpace("full")
        return await commit(compares, then, named)

    node.chunks.txn = commit_if_essential
    good, bad = await topics.receive("t", "g", 2)
    outcomes: list[Any] = []
    topics.start_publish(outcomes.append, "t", [TopicMessage(b"")])  # shares the envelope of the ack
    assert await topics.ack("t", "g", [good.id]) == await topics.nack("t", "g", [bad.id]) == []
    assert list(map(type, outcomes)) == [errors.NoSpace]
    revision = node.store.revision
    with pytest.raises(errors.NoSpace):
        await topics.publish("t", [TopicMessage(b"")])
    await TopicMaintenance(topics, outcomes.append).turn()
    assert node.store.revision == revision
    node.chunks.txn = commit
    await node.after(0)
    assert [topics.describe_group("t", "g")[figure] for figure in ("lag", "dead")] == [0, 1]


LARGE = TopicMessage(bytes(250_000))  # the fourth fills a batch


@alone
async def test_a_competing_consumer_leases_one_batch_of_bytes(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    for _ in range(3):
        await topics.publish("t", [LARGE] * 3)
    for attempt in (1, 2):
        found = [await topics.receive("t", "g", 100) for _ in range(3)]
        assert [[one.message.offset for one in batch] for batch in found] == [[0, 1, 2, 3], [4, 5, 6, 7], [8]]
        assert {one.attempt for batch in found for one in batch} == {attempt}
        assert await topics.nack("t", "g", [one.id for batch in found for one in batch]) == []


@alone
async def test_batches_of_a_blocked_key_do_not_hide_the_next_message(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    for key in [b"a"] * 12 + [b"b"]:
        await topics.publish("t", [LARGE._replace(key=key)])
    for key in (b"a", b"b"):
        assert [one.message.key for one in await topics.receive("t", "g", 100)] == [key]


@alone
async def test_a_member_receives_one_batch_of_bytes_from_all_partitions(node: Node, topics: Topics) -> None:
    await topics.create("t", partitions=3)
    await topics.create_group("t", "g", mode="partitioned")
    for _ in range(9):
        await topics.publish("t", [LARGE])
    assert len(await topics.receive("t", "g", 100, member=await topics.join("t", "g", "m"))) == 4


@alone
async def test_more_waiters_than_one_publish_serves_each_get_a_message(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    consumers = [(await node.consumer())[0] for _ in range(20)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("aspenfs.features.topics.core.waitlist._SERVED_MAX", 4)
        await topics.publish("t", [TopicMessage(b"")] * 20)
        await trio.sleep(1)
    assert sorted(one.message.offset for [one] in consumers) == list(range(20))


@alone
async def test_many_abandoned_uploads_are_removed_in_steps(node: Node, topics: Topics) -> None:
    await topics.create("t")
    for number in range(100):
        await topics.upload("t", b"%d" % number)
    await node.after(rows.DAY_MS)
    assert not any(node.chunks.counts.values())


@alone
async def test_every_producer_learns_that_the_store_refuses(node: Node, topics: Topics) -> None:
    async def refuse(*_: Any) -> None:
        await trio.lowlevel.checkpoint()
        raise errors.TxnTooLarge("refused")

    async def publish() -> None:
        with pytest.raises(errors.TxnTooLarge):
            await topics.publish("t", [TopicMessage(b"")])

    await topics.create("t")
    node.chunks.txn = refuse
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(publish)
    del node.chunks.txn
    await topics.publish("t", [TopicMessage(b"next")])
    assert [one.inline for one in topics.read("t", 0, 0, 9)] == [b"next"]
    with pytest.raises(errors.NotFound, match="partitions are 0 to 0"):
        topics.read("t", 1, 0)
