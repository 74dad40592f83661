"""Topics at their limits, with damaged rows, and without a leader."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.topics.core import check as checking
from aspenfs.features.topics.core import model, rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.maintenance import TopicMaintenance
from aspenfs.features.topics.core.model import TopicMessage
from aspenfs.features.topics.feature import FEATURE
from aspenfs.features.topics.service.rpc import topic_commands
from aspenfs.limits import MIB, NAME_BYTES_MAX, PROPOSAL_TIMEOUT_MS
from aspenfs.state_machine.patience import PATIENCE, Patience
from aspenfs.state_machine.types import delete, put
from tests.support.topics.lone_node import Node, alone

UNKNOWN = bytes(16)
LARGE = TopicMessage(bytes(model.INLINE_BYTES_MAX + 1))


async def call(topics: Topics, method: str, **params: Any) -> Any:
    request: Any = SimpleNamespace(params=params if method == "download" else {"topic": "t", **params})
    return await topic_commands(topics)[f"topic.{method}"].handler(request)


def after_a_valid_message(**fields: Any) -> dict[str, Any]:
    return {"messages": [{"payload": b""}, {"payload": b"", **fields}]}


@pytest.mark.parametrize(
    ("method", "params", "words"),
    [
        ("create", {"topic": "a.dead"}, "for dead letters"),
        ("configure", {"timeout_ms": 1}, "unknown setting"),
        ("publish", {}, "missing parameters: messages"),
        ("publish", after_a_valid_message(payload=b"a", upload=UNKNOWN), "either a payload"),
        ("publish", after_a_valid_message(upload=UNKNOWN), "has expired"),
        ("publish", after_a_valid_message(key=bytes(1025)), "key is too long: 1025"),
        ("publish", after_a_valid_message(headers={"a": "text"}), "must be bytes"),
        ("publish", after_a_valid_message(headers={"a": bytes(16_384)}), "more than 32 headers"),
        ("publish", {"messages": [{"payload": b""}] * 1001}, "split it"),
        ("upload", {"data": b"a", "upload": UNKNOWN, "offset": MIB}, "cannot continue the upload"),
        ("upload", {"data": b"a", "upload": UNKNOWN, "offset": 64 * MIB}, "at most 64 MiB"),
        ("download", {"upload": b"a"}, "16 bytes"),
        ("download", {"upload": UNKNOWN}, "was removed"),
        ("read", {"offsets": [0], "id": 999}, "created again"),
        ("configure_group", {"group": "g", "mode": "partitioned"}, "mode of group g, which is competing"),
        ("delete_group", {"group": "other"}, "no group"),
        ("join", {"group": "g", "name": "a"}, "cannot join a competing group"),
        ("receive", {"group": "p"}, "join it"),
    ],
)
def test_refusal_names_its_cause_and_changes_nothing(method: str, params: Any, words: str) -> None:
    async def check(node: Node, topics: Topics) -> None:
        await topics.create("t")
        await topics.create_group("t", "g")
        await topics.create_group("t", "p", mode="partitioned")
        before = topics.names(), topics.describe("t"), topics.describe_group("t", "g")
        with pytest.raises(errors.AspenError, match=words):
            await call(topics, method, **params)
        assert (topics.names(), topics.describe("t"), topics.describe_group("t", "g")) == before

    alone(check)()


@alone
async def test_topics_groups_members_and_payloads_are_bounded(node: Node, topics: Topics) -> None:
    async def fill(count: int, add: Callable[[str], Any]) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(add, f"n{number}")
        with pytest.raises(errors.AspenError, match=r"cannot have more than|may have at most"):
            await add("more")

    await topics.create("t")
    await fill(model.GROUPS_MAX, lambda name: topics.create_group("t", name, mode="partitioned"))
    await fill(model.MEMBERS_MAX, lambda name: topics.join("t", "n0", name))
    row = next(rows.under(node.store, rows.TOPIC))[1].value
    for number in range(model.TOPICS_MAX - 2):
        await node.store.txn([], [put(rows.topic_key(f"copy{number}"), row)])
    await fill(1, topics.create)
    await fill(0, lambda _: topics.publish("t", [TopicMessage(bytes(model.PAYLOAD_BYTES_MAX + 1))]))


@alone
async def test_group_that_is_made_again_refuses_former_and_invented_ids(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.publish("t", [TopicMessage(b"")])
    await topics.create_group("t", "g")
    [former] = await topics.receive("t", "g")
    await topics.delete_group("t", "g")
    await topics.create_group("t", "g")
    [current] = await topics.receive("t", "g")
    for decide in (topics.extend, topics.ack):
        assert await decide("t", "g", [former.id, "9-0-1", current.id]) == [former.id, "9-0-1"]


@alone
async def test_member_extends_its_session_and_goes_on_after_a_dead_letter(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g", mode="partitioned", max_deliveries=1, timeout_ms=1000)
    await topics.publish("t", [TopicMessage(b"bad"), TopicMessage(b"good")])
    member = await topics.join("t", "g", "a")
    [bad] = await topics.receive("t", "g", member=member)
    for _ in range(3):
        await node.after(900)
        assert await topics.extend("t", "g", [bad.id]) == []
    await topics.nack("t", "g", [bad.id], 60_000)
    [good] = await topics.receive("t", "g", member=member)
    assert (good.message.inline, good.attempt) == (b"good", 1)
    assert [one.inline for one in topics.read("t.g.dead", 0, 0)] == [b"bad"]


@alone
async def test_pending_messages_are_buried_in_steps_or_counted_as_skipped(node: Node, topics: Topics) -> None:
    await topics.create("t", max_age_ms=1000)
    for _ in range(8):
        await topics.publish("t", [TopicMessage(bytes(model.INLINE_BYTES_MAX))])
    for group, deliveries in (("once", 1), ("twice", 2)):
        await topics.create_group("t", group, max_deliveries=deliveries, timeout_ms=100)
        for _ in range(2):
            await topics.receive("t", group, 4)
    await node.after(100)
    await node.after(1000)
    assert topics.describe_group("t", "once")["dead"] == topics.describe_group("t", "twice")["skipped"] == 8


@alone
async def test_read_waits_for_the_next_message(node: Node, topics: Topics) -> None:
    async def publish() -> None:
        await wait_all_tasks_blocked()
        await topics.publish("t", [TopicMessage(b"late")])

    await topics.create("t")
    node.spawn(publish)
    assert [one["payload"] for one in await call(topics, "read", offsets=[0], wait_ms=5000)] == [b"late"]


@alone
async def test_refused_requests_do_not_fail_the_rest_of_their_envelope(node: Node, topics: Topics) -> None:
    await topics.create("t")
    outcomes: list[Any] = []
    for request in (("delete", "t"), ("publish", "t", (), b"", 0), ("of_a_later_release",)):
        topics.batching_client.post(request, 0, outcomes.append)
    await topics.create("u")
    assert list(map(type, outcomes[1:])) == [errors.NotFound, errors.NotSupported]
    assert topics.names() == ["u"]


@alone
async def test_a_patient_publish_outlasts_an_outage_while_those_around_it_time_out(
    node: Node, topics: Topics
) -> None:
    await topics.create("t")
    outcomes: dict[str, Any] = {}

    async def publish(name: str, patience: Patience | None = None) -> None:
        PATIENCE.set(patience or PATIENCE.get())
        try:
            outcomes[name] = await topics.publish("t", [TopicMessage(payload=name.encode())])
        except errors.NoQuorum:
            outcomes[name] = None

    vars(node)["leader"] = lambda: 0
    node.nursery.start_soon(publish, "patient", Patience(lambda: True, lambda: True))
    await trio.sleep(1)
    node.nursery.start_soon(publish, "command")
    node.nursery.start_soon(publish, "killed", Patience(lambda: True, lambda: False))
    for _ in range(3):
        await trio.sleep(PROPOSAL_TIMEOUT_MS / 1000)
        node.clock.advance_ms(PROPOSAL_TIMEOUT_MS)
    assert outcomes == {"command": None, "killed": None}
    del vars(node)["leader"]
    await trio.sleep(1)
    assert outcomes["patient"] == [(0, 0)]
    assert topics.describe("t")["messages"] == 1


@alone
async def test_requests_without_a_leader_are_bounded_and_time_out(node: Node, topics: Topics) -> None:
    await topics.create("t")
    outcomes: list[Any] = []
    vars(node)["leader"] = lambda: 0
    for _ in range(128):
        topics.batching_client.post(("delete", "t"), MIB, outcomes.append)
    with pytest.raises(errors.Overloaded):
        await topics.publish("t", [TopicMessage(b"")])
    await trio.sleep(1)
    node.clock.advance_ms(PROPOSAL_TIMEOUT_MS)
    await trio.sleep(1)
    assert list(map(type, outcomes)) == [errors.NoQuorum] * 128
    del vars(node)["leader"]
    assert await topics.publish("t", [TopicMessage(b"")]) == [(0, 0)]


@alone
async def test_publish_takes_effect_once_after_many_lost_compares(node: Node, topics: Topics) -> None:
    await topics.create("t")
    commit = node.chunks.txn

    async def commit_after_a_rival(compares: Any, then: Any, named: Any) -> Any:
        if topics.sequencer.conflicts < 20:
            await node.store.txn([], then[:1])  # the clock row
        return await commit(compares, then, named)

    node.chunks.txn = commit_after_a_rival
    assert await topics.publish("t", [TopicMessage(b"")]) == [(0, 0)]
    assert (topics.sequencer.conflicts, topics.describe("t")["messages"]) == (20, 1)


def with_lane(field: str) -> Callable[[bytes], bytes]:
    def damage(value: bytes) -> bytes:
        group = rows.unpack_group(value)
        setattr(group.lanes[0], field, 99)
        return rows.pack_group(group)

    return damage


@pytest.mark.parametrize(
    ("prefix", "damage", "words"),
    [
        (rows.SEGMENT, None, "partition 0 has 0 messages"),
        (rows.SEGMENT, None, "0 messages name it"),
        (rows.UPLOAD, None, "a message names it, but it is missing"),
        (rows.GROUP, with_lane("next"), "beyond the end"),
        (rows.GROUP, with_lane("owner"), "not a member"),
        (rows.GROUP, lambda _: b"\x91\x02", "format 2"),
        (rows.TOPIC, lambda value: value[:-1], "cannot be decoded"),
    ],
)
def test_damage_is_reported_and_stops_no_other_topic(prefix: bytes, damage: Any, words: str) -> None:
    async def check(node: Node, topics: Topics) -> None:
        for name, message in (("damaged", LARGE), ("sound", TopicMessage(b""))):
            await topics.create(name, max_age_ms=1000)
            await topics.create_group(name, "g")
            await topics.publish(name, [message])
        key, row = next(rows.under(node.store, prefix))
        await node.store.txn([], [put(key, damage(row.value)) if damage else delete(key)])
        assert words in str(list(checking.faults(node.store)))
        assert FEATURE.figures is not None
        FEATURE.figures(SimpleNamespace(topics=topics))  # the status must not fail
        node.clock.advance_ms(1000)
        maintenance = TopicMaintenance(topics, lambda _: None)
        for _ in range(20):
            revision = node.store.revision
            await maintenance.turn()
        assert (topics.describe("sound")["messages"], node.store.revision) == (0, revision)

    alone(check)()


@pytest.mark.parametrize("offset", [0, 1, 2])
@pytest.mark.parametrize("is_lost", [False, True])
def test_deleting_a_damaged_topic_frees_its_rows_and_chunks(offset: int, is_lost: bool) -> None:
    async def check(node: Node, topics: Topics) -> None:
        await topics.create("t")
        for index in range(3):
            await topics.publish("t", [TopicMessage(b"") if index == offset else LARGE])
        key = rows.segment_key(topics.topic("t").id, 0, offset)
        await node.store.txn([], [delete(key) if is_lost else put(key, b"?")])
        await topics.delete("t")
        await node.after(0)
        assert {key[:3] for key, _ in rows.under(node.store, rows.KEYSPACE)} == {rows.CLOCK, rows.NODE}
        assert not any(node.chunks.counts.values())

    alone(check)()


@alone
async def test_the_sequencer_creates_a_topic_once(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.publish("t", [TopicMessage(b"kept")])
    with pytest.raises(errors.AlreadyExists, match="aspen topic set"):
        await topics.batching_client.ask("create", "t", 2, {})
    assert [one.inline for one in topics.read("t", 0, 0, 9)] == [b"kept"]


@alone
async def test_a_group_needs_room_for_the_name_of_its_dead_letters(node: Node, topics: Topics) -> None:
    with pytest.raises(errors.NameTooLong, match="dead-letter topic"):
        await topics.create_group("t" * (NAME_BYTES_MAX - 1), "g")


@alone
async def test_a_trim_that_arrives_after_the_deletion_finds_no_work(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.delete("t")
    assert await topics.batching_client.ask("trim", rows.topic_key("t")) is False


@alone
async def test_a_disk_without_its_reserve_refuses_an_ack_too(node: Node, topics: Topics) -> None:
    await topics.create("t")
    await topics.create_group("t", "g")
    await topics.publish("t", [TopicMessage(b"")])
    (delivery,) = await topics.receive("t", "g")
    commit, node.chunks.txn = node.chunks.txn, AsyncMock(side_effect=[errors.NoSpace("full")] * 2)
    with pytest.raises(errors.NoSpace):
        await topics.ack("t", "g", [delivery.id])
    node.chunks.txn = commit
    assert await topics.ack("t", "g", [delivery.id]) == []


@alone
async def test_a_waiting_consumer_must_join_a_group_that_has_become_partitioned(
    node: Node, topics: Topics
) -> None:
    async def replace_group(*_: object) -> None:
        await topics.delete_group("t", "g")
        await topics.create_group("t", "g", mode=model.PARTITIONED)
        await topics.publish("t", [TopicMessage(b"")])

    await topics.create("t")
    await topics.create_group("t", "g")
    with patch.object(topics, "changed", replace_group), pytest.raises(errors.InvalidArgument, match="join"):
        await topics.receive("t", "g", wait_s=60)


@alone
async def test_upkeep_reports_a_failed_turn_and_goes_on(node: Node, topics: Topics) -> None:
    await topics.create("t", max_messages=1)
    await topics.publish("t", [TopicMessage(b"old"), TopicMessage(b"new")])
    failures: list[Exception] = []
    with patch.object(topics.batching_client, "ask", side_effect=errors.NoQuorum):
        node.spawn(TopicMaintenance(topics, failures.append).run)
        await wait_all_tasks_blocked()
    await trio.sleep(10)
    assert list(map(type, failures)) == [errors.NoQuorum]
    assert [one.inline for one in topics.read("t", 0, 0, 9)] == [b"new"]
