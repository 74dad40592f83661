"""The warnings and labelled metrics of the trees, on stores in memory and simulated clocks."""

from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.access.service import monitor as secrets_monitor
from aspenfs.features.events.core import cluster_events, journal_reader, kv_events, maintenance
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.hooks.core.delivery import DeliveryOutcome, HookDelivery
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.features.hooks.service.monitor import LAGGING_S, HooksMonitor
from aspenfs.features.hooks.service.scheduler import HookScheduler
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import TopicMessage
from aspenfs.features.topics.service.monitor import TopicsMonitor
from aspenfs.monitoring.warnings import RECENT_NS
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.cluster.member_store import Member
from tests.support.secrets.cores import Secrets
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.topics.lone_node import Node, alone
from tests.support.trio_loop import in_trio


def causes(monitor: Any) -> list[str]:
    return [warning.cause for warning in monitor.warnings()]


def labelled(monitor: Any, labels: str) -> dict[str, float]:
    return {name.partition("{")[0]: value for name, value in monitor.series().items() if labels in name}


@in_trio
async def test_only_a_node_that_cannot_read_existing_secrets_is_sealed() -> None:
    secrets, seen = Secrets(), []
    for step in trio.lowlevel.checkpoint, secrets.init, secrets.core.seal.seal:
        await step()
        figures = secrets_monitor.figures(secrets.core.seal)
        warnings = causes(secrets_monitor.SecretsMonitor(secrets.core.seal))
        seen.append((figures["initialized"], figures["sealed"], warnings))
    assert seen == [(0, 0, []), (1, 0, []), (1, 1, ["the secrets are sealed on this node"])]


@alone
async def test_a_group_shows_its_oldest_message_and_its_dead_letters(node: Node, topics: Topics) -> None:
    monitor = TopicsMonitor(topics, node.clock)
    await topics.create("t", 2)
    await topics.create_group("t", "g", max_deliveries=1)
    for _ in range(3):
        await topics.publish("t", [TopicMessage(b"ab")])
        await node.after(2000)
    first, second = await topics.receive("t", "g", 2)
    assert (causes(monitor), labelled(monitor, 'group="g"')["group_oldest_message_age_seconds"]) == ([], 6)
    await topics.nack("t", "g", [first.id])
    await node.after(0)
    assert causes(monitor) == ["groups have dead letters: t/g (1)"]
    assert labelled(monitor, 'topic="t"') == {
        "topic_messages": 3,
        "topic_bytes": 6,
        "topic_published_total": 3,
        "topic_oldest_message_age_seconds": 6,
        "group_lag": 2,
        "group_leased": 1,
        "group_waiting": 0,
        "group_failing": 0,
        "group_dead_letters": 1,
        "group_skipped_total": 0,
        "group_oldest_message_age_seconds": 4,
    }
    await topics.redrive("t", "g")
    await topics.ack("t", "g", [second.id, *(one.id for one in await topics.receive("t", "g", 9))])
    assert (causes(monitor), set(labelled(monitor, 'group="g"').values())) == ([], {0})


@alone
async def test_a_loss_to_retention_is_a_warning_for_a_day(node: Node, topics: Topics) -> None:
    monitor = TopicsMonitor(topics, node.clock)
    await topics.create("t", max_messages=1)
    for group in "abcde":
        await topics.create_group("t", group)
    for lost in 2, 5:
        await topics.publish("t", [TopicMessage(b"")] * 3)
        await node.after(0)
        [cause] = causes(monitor)
        assert cause.endswith(f"from: t/a ({lost}), t/b ({lost}), t/c ({lost}), and 2 more")
        assert causes(TopicsMonitor(topics, node.clock)) == [cause], "a restart keeps a recent loss"
        await node.after(rows.DAY_MS)
        assert causes(TopicsMonitor(topics, node.clock)) == [], "a restart brings no old loss back"
        assert (causes(monitor), labelled(monitor, 'group="e"')["group_skipped_total"]) == ([], lost)


@alone
async def test_a_damaged_topic_hides_no_other(node: Node, topics: Topics) -> None:
    for name in "abc":
        await topics.create(name)
        await topics.create_group(name, "g")
        await topics.publish(name, [TopicMessage(b"")])
    damaged = rows.topic_key("a"), rows.segment_key(topics.topic("b").id, 0, 0)
    await node.store.txn([], [put(key, b"\xc1") for key in damaged])
    monitor = TopicsMonitor(topics, node.clock)
    assert [len(labelled(monitor, f'topic="{name}"')) for name in "abc"] == [0, 9, 11]
    assert causes(monitor) == []


@alone
async def test_a_scrape_examines_each_group_once_and_sees_the_next_change(node: Node, topics: Topics) -> None:
    monitor = TopicsMonitor(topics, node.clock)
    for name in "abc":
        await topics.create(name)
        await topics.create_group(name, "g")
    for lag in 1, 2:
        await topics.publish("b", [TopicMessage(b"")])
        with mock.patch.object(rows, "delayed_count", wraps=rows.delayed_count) as examined:
            assert causes(monitor) == []
            assert topics.figures()["lag"] == labelled(monitor, 'topic="b"')["group_lag"] == lag
        assert examined.call_count == 3


class Hooked:
    """Two nodes with the hook `h`. The first runs it; the second is sealed, and has the monitor."""

    def __init__(self) -> None:
        self.clock, self.answered, self.is_up = FakeClock(), trio.Event(), True
        self.store = MemoryStore(self.clock, FakeEntropy(), trio.Event)
        stream = EventStream(self.store, self.clock, "demo", [kv_events.DECODER], trio.lowlevel.checkpoint)
        self.registry = HookRegistry(self.store, stream)
        self.seals = [self._handlers(True), self._handlers(False)]
        self.nodes = [self._running(node) for node in (1, 2)]
        self.monitors = [HooksMonitor(lambda n=node: [n.describe("h")], self.clock) for node in self.nodes]

    def _handlers(self, is_unsealed: bool) -> Any:
        async def deliver(_: HookDelivery) -> DeliveryOutcome:
            await self.answered.wait()
            return DeliveryOutcome("refused", is_final=True)

        async def prepare(*_: object) -> object:
            handlers.checks += 1
            if not handlers.is_unsealed:
                raise errors.NotPermitted("the secrets are not available")
            return deliver

        return (handlers := SimpleNamespace(prepare=prepare, is_unsealed=is_unsealed, checks=0))

    def _running(self, node: int) -> HookScheduler:
        def view() -> cluster_events.ObservedCluster:
            return cluster_events.ObservedCluster(
                1, 1, {one: cluster_events.ObservedMember(f"n{one}", "voter", self.is_up) for one in (1, 2)}
            )

        resources: Any = SimpleNamespace(
            store=Member(self.store, node), node_names=dict, clock=self.clock, view=view
        )
        return HookScheduler(resources, self.registry, self.seals[node - 1])

    async def after(self, seconds: int) -> tuple[list[str], dict[str, float]]:
        """What both nodes report then."""
        self.clock.advance_ms(seconds * 1000)
        await trio.sleep(5)
        first, second = [(causes(monitor), labelled(monitor, 'hook="h"')) for monitor in self.monitors]
        assert first == second
        return first


def test_every_node_reports_a_hook_that_lags_gives_up_or_has_no_standby() -> None:
    async def main() -> None:
        scene = Hooked()
        await scene.registry.declare("h", 'events = ["kv.*"]\nprefix = "kv/a"\ntopic.name = "t"\n', 0)
        async with trio.open_nursery() as nursery:
            for node in scene.nodes:
                nursery.start_soon(node.run)
            await scene.store.txn([], [put(b"k/of no interest", b"")])
            idle = {"hook_lag_seconds": 0, "hook_standbys": 0}
            assert await scene.after(100) == (["hooks have no standby: h"], idle)
            scene.seals[1].is_unsealed = True
            assert await scene.after(0) == ([], {**idle, "hook_standbys": 1})
            checks = scene.seals[1].checks
            await scene.store.txn([], [put(b"k/a", b"")])
            assert (await scene.after(LAGGING_S - 1))[0] == []
            lagging = {"hook_lag_seconds": LAGGING_S, "hook_standbys": 1}
            assert await scene.after(1) == ([f"hooks are lagging: h ({LAGGING_S} s, active)"], lagging)
            assert scene.seals[1].checks == checks, "each check may read a secret, which is audited"
            scene.answered.set()
            scene.is_up = False
            given_up = ["hooks have dead letters: h (1)", "hooks have no standby: h"]
            assert await scene.after(1) == (given_up, idle)
            await scene.registry.discard("h")
            await scene.registry.pause("h", True)
            await scene.store.txn([], [put(b"k/a", b"")])
            assert (await scene.after(60))[0] == ["hooks are lagging: h (60 s, paused)"]
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("limit", ["age", "size"])
def test_every_node_warns_before_the_journal_drops_the_events_of_a_hook(limit, monkeypatch) -> None:
    async def expiring(scene: Hooked, seconds: int) -> list[str]:
        return [cause for cause in (await scene.after(seconds))[0] if "journal" in cause]

    async def main() -> None:
        scene = Hooked()
        await scene.registry.declare("h", 'events = ["kv.*"]\nprefix = "kv/a"\ntopic.name = "t"\n', 0)
        async with trio.open_nursery() as nursery:
            for node in scene.nodes:
                nursery.start_soon(node.run)
            await scene.store.txn([], [put(b"k/a", b"")])
            assert await expiring(scene, 64 * 3600) == []
            if limit == "size":
                size_bytes = journal_reader.size_bytes(scene.store)
                monkeypatch.setattr(maintenance, "BYTES_MAX", 10 * size_bytes)
                assert await expiring(scene, 0) == []
                while journal_reader.size_bytes(scene.store) < 8 * size_bytes:
                    await scene.store.txn([], [put(b"k/b", b"")])
            (cause,) = await expiring(scene, 24 * 3600 if limit == "age" else 0)
            assert cause.endswith("h (52%, active)") or limit == "size"
            scene.answered.set()
            assert await expiring(scene, 0) == []
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_a_gap_in_the_events_of_a_hook_is_a_warning() -> None:
    hook = {
        "name": "h",
        "state": "active",
        "dead": 0,
        "gaps": 2,
        "lag_ms": 0,
        "journal_percent": 0,
        "standbys": [],
        "no_standbys": {},
    }
    clock = FakeClock()
    recent = HooksMonitor(lambda: [hook], clock, last_gap_ns=lambda _: clock.time_ns())
    assert causes(recent) == ["hooks have missed events: h (2)"]
    old = HooksMonitor(lambda: [hook], clock, last_gap_ns=lambda _: clock.time_ns() - RECENT_NS)
    assert causes(old) == []

    of_older_release = HooksMonitor(lambda: [hook], clock)
    assert causes(of_older_release) == []
    hook["gaps"] = 3
    assert causes(of_older_release) == ["hooks have missed events: h (3)"]


def test_a_rate_limit_of_the_receiver_is_no_failure() -> None:
    hook = {"name": "h", "state": "retrying", "dead": 0, "gaps": 0, "lag_ms": 0, "no_standbys": {}}
    hook["journal_percent"] = 0
    monitor = HooksMonitor(lambda: [hook], FakeClock())
    for error, expected in ("HTTP 429", []), ("HTTP 500", ["hook deliveries are failing: h"]):
        hook["error"] = error
        assert causes(monitor) == expected
