# mypy: allow-untyped-defs, allow-untyped-calls, no-check-untyped-defs
"""A request that comes alone is sent and proposed without a task. It takes effect once if that fails."""

from contextlib import asynccontextmanager

import pytest
import trio

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.model import TopicMessage
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.topics.lone_node import Node
from tests.support.trio_loop import in_trio


class Member(Node):
    """`before` runs ahead of each transaction without a task. `after` maps its result to the one reported."""

    started = 0

    async def before(self):
        pass

    def after(self, result):
        return result

    def start_txn(self, compares, then, done):
        async def commit():
            await self.before()
            done(self.after(await self.store.txn(compares, then)))

        self.started += 1
        self.spawn(commit)
        return True

    async def publish(self):
        return (await self.topics.publish("t", [TopicMessage(payload=b"m")]))[0][1]


@pytest.fixture(autouse=True)
def in_a_cluster(monkeypatch):
    monkeypatch.setattr(MemoryStore, "alone", False, raising=False)


@asynccontextmanager
async def member():
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            node = Member(nursery)
            await node.topics.create("t")
            node.started = 0
            yield node


@in_trio
async def test_lone_publishes_take_the_short_way_and_a_burst_shares_commits():
    async with member() as node:
        assert [await node.publish() for _ in range(3)] == [0, 1, 2]
        assert node.started == 3
        revision = node.store.revision
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(node.publish)
        assert node.store.revision - revision <= 3
        assert node.topics.describe("t")["messages"] == 23


@in_trio
async def test_a_publish_whose_commit_is_not_reported_is_not_appended_again():
    async with member() as node:
        node.after = lambda result: errors.OutcomeUnknown("lost") if node.started == 1 else result
        assert await node.publish() == 0
        assert node.topics.describe("t")["messages"] == 1


@in_trio
async def test_a_publish_that_loses_against_another_sequencer_is_drafted_again():
    async with member() as node:
        node.before = lambda: node.store.txn([], [put(rows.CLOCK, node.store.get(rows.CLOCK).value)])
        assert await node.publish() == 0
        assert (node.started, node.topics.describe("t")["messages"]) == (1, 1)


@in_trio
async def test_an_envelope_that_comes_again_while_its_transaction_fails_takes_effect_once():
    async with member() as node:
        envelope, outcomes = (2, 0, b"id", [("publish", "t", [TopicMessage(payload=b"m")], b"", 0)]), []
        node.before = lambda: node.store.txn([], [put(rows.CLOCK, node.store.get(rows.CLOCK).value)])
        node.topics.sequencer.post(envelope, outcomes.append)
        assert (await node.topics.sequencer.submit(envelope)).serial == 1
        assert list(map(type, outcomes)) == [errors.OutcomeUnknown]
        assert node.topics.describe("t")["messages"] == 1


@in_trio
async def test_a_publish_that_times_out_names_the_cause():
    async with member() as node:

        def time_out(result):
            node.clock.advance_ms(11_000)
            return errors.NoQuorum("two voters are silent")

        node.after = time_out
        with pytest.raises(errors.NoQuorum, match="two voters are silent"):
            await node.publish()
