"""Topics, retention and the journal under simulated faults. `tools/stress simulate --topics` runs more."""

import random
from contextlib import closing
from unittest.mock import AsyncMock

import pytest

from aspenfs.features.events.core import journal_reader
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition
from aspenfs.features.topics.core import retention
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.parking import Parking
from aspenfs.features.topics.core.queue_retention import _TrimStep
from aspenfs.state_machine import levels
from tests.sim.scenario import Scenario
from tests.support.sizes import long_only, sized
from tools.simulator.invariants import Violation
from tools.simulator.scheduler import RandomStreams
from tools.simulator.simulation import plan, run
from tools.simulator.workloads.journal import JournalWorkload
from tools.simulator.workloads.services import SimClientTasks
from tools.simulator.workloads.topics import TopicWorkload

SEEDS, STEPS = [2, 3, 5], 15_000


@pytest.mark.parametrize("seed", SEEDS[: sized(1, long=3)])
def test_no_message_or_event_is_lost_doubled_or_reordered(seed: int) -> None:
    result = run(plan(seed, STEPS, 3, topics=True))
    assert not result.failed, result.message


@pytest.mark.parametrize(
    ("check", "sabotage"),
    [
        ("journal-events", (journal_reader, "oldest", lambda store: 0)),
        (
            "journal-events",
            (
                StreamEvent,
                "following",
                property(lambda event: StreamPosition(event.revision + event.is_last)),
            ),
        ),
        ("retention-offsets", (retention, "_expiry_ms", lambda *_: 0)),
        ("queue-order", (Parking, "has_key", lambda *_: False)),
        ("topic-rows", (_TrimStep, "_copy", lambda *_: None)),
    ],
    ids=["a silent gap", "an event twice", "an early removal", "a parked key is overtaken", "no copy"],
)
@long_only
def test_the_checks_notice(
    check: str, sabotage: tuple[object, str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*sabotage)
    assert any(run(plan(seed, STEPS, 3, topics=True)).check == check for seed in SEEDS)


@pytest.mark.parametrize(("nodes", "level"), [(1, levels.KNOWN), (3, levels.KNOWN), (3, levels.FIRST)])
def test_the_journal_is_followed_if_all_releases_have_one(nodes: int, level: int) -> None:
    with Scenario(nodes) as scenario, closing(SimClientTasks(scenario.cluster, random.Random(1))) as clients:
        scenario[1].machine.knows_level = level
        scenario.leader()
        journal = JournalWorkload(clients)
        journal.start()
        scenario.pass_ms(5_000)
        clients.stop()
        scenario.until(lambda: not clients.busy, 60_000)
        journal.check()
        assert any(journal.seen.values()) == (level == levels.KNOWN)


def test_a_delivery_after_its_acknowledgement_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Topics, "ack", AsyncMock(return_value=[]))
    monkeypatch.setattr(retention, "_expiry_ms", lambda *_: 1 << 50)
    with Scenario(1) as scenario, closing(TopicWorkload(scenario.cluster, RandomStreams(1))) as workload:
        workload.retention.start()
        with pytest.raises(Violation, match=r"^retention-double:"):
            scenario.pass_ms(60_000)
