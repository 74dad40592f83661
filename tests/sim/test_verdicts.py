"""The final checks on topics fail if the clients' records contradict the state."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs.features.events.core import journal_reader
from aspenfs.features.events.core.envelope import GAP, StreamEvent
from aspenfs.features.topics.core import check as checking
from aspenfs.features.topics.core import rows
from tools.simulator.consistency.revisions import LogChange
from tools.simulator.invariants import Violation
from tools.simulator.simulation import Simulation, plan, run
from tools.simulator.workloads import journal, retention


@pytest.fixture(scope="module")
def finished() -> Any:
    simulation = Simulation(replace(plan(2, 6_000, 3, topics=True), left_out=frozenset(range(6_000))))
    try:
        simulation.trouble()
        simulation.peace()
        yield simulation
    finally:
        simulation.topics.close()
        simulation.cluster.close()


@pytest.mark.parametrize(
    ("check", "name", "falsify"),
    [
        ("topic-lost", "published", lambda true: true | {b"never stored": (0, 0)}),
        ("topic-order", "published", lambda true: dict(reversed(true.items()))),
        ("topic-acknowledged", "_acknowledged", lambda true: dict.fromkeys(true, 2)),
        ("topic-missed", "_handled", lambda true: true | {"idle": {}}),
    ],
)
def test_a_false_record_is_noticed(
    finished: Any, monkeypatch: pytest.MonkeyPatch, check: str, name: str, falsify: Any
) -> None:
    monkeypatch.setattr(finished.topics, name, falsify(getattr(finished.topics, name)))
    with pytest.raises(Violation) as raised:
        finished.topics.check()
    assert raised.value.check == check


def test_a_follower_without_events_is_noticed(finished: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finished.topics.journal, "seen", {"idle": []})
    with pytest.raises(Violation, match="idle never got"):
        finished.topics.check()


def test_a_goal_that_is_never_reached_is_a_violation(finished: Any) -> None:
    with pytest.raises(Violation, match="after all faults ended"):
        finished._until("goal", 0, lambda: False)


def test_an_exception_fails_the_seed() -> None:
    result = run(plan(1, 2_000, 3), watch=lambda cluster: 1 / 0)
    assert result.check == "exception"
    assert "ZeroDivisionError" in result.message


@pytest.mark.parametrize(
    ("check", "sabotage"),
    [
        ("topic-rows", (checking, "faults", lambda state: [("t", "damaged")])),
        ("journal-size", (journal_reader, "size_bytes", lambda store: -1)),
    ],
)
def test_an_inconsistent_state_is_noticed(
    finished: Any, monkeypatch: pytest.MonkeyPatch, check: str, sabotage: Any
) -> None:
    monkeypatch.setattr(*sabotage)
    with pytest.raises(Violation) as raised:
        finished.topics.check()
    assert raised.value.check == check


def test_a_message_that_is_stored_twice_is_noticed(finished: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checking, "faults", lambda state: [])
    monkeypatch.setattr(rows, "messages", lambda *_: [Mock(inline=b"a 0000", offset=at) for at in (0, 1)])
    with pytest.raises(Violation, match=r"^topic-double:"):
        finished.topics.check()


def test_a_group_that_goes_back_is_noticed(finished: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    log = finished.cluster.log
    again = LogChange(max(log) + 1, [event for change in log.values() for event in change.events])
    monkeypatch.setitem(log, again.revision, again)
    with pytest.raises(Violation, match=r"^topic-offsets:"):
        finished.topics.check()


def test_a_gap_in_place_of_kept_events_is_noticed(finished: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gap = StreamEvent(GAP, "", {"from_revision": 1, "to_revision": max(finished.cluster.log)})
    monkeypatch.setattr(finished.topics.journal, "seen", {"hasty": [gap]})
    with pytest.raises(Violation, match=r"^journal-gap:"):
        finished.topics.check()


def test_a_journal_trimmed_far_below_its_limit_is_noticed(
    finished: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_reader, "oldest", lambda store: store.revision)
    monkeypatch.setattr(journal, "_BYTES_MAX", 1 << 30)
    with pytest.raises(Violation, match=r"^journal-size: trimmed"):
        finished.topics.check()


def test_retention_excuses_no_missed_lost_or_moved_message(
    finished: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    workload, topic = finished.topics.retention, "max_messages"
    with pytest.raises(Violation, match=r"^retention-missed:"):
        workload._check(topic, set())
    monkeypatch.setitem(workload.published, topic, 9_999)
    with pytest.raises(Violation, match=r"^retention-offsets: .* of 9999 messages"):
        workload._check(topic, set(range(9_999)))
    with pytest.raises(Violation, match=r"^retention-offsets: .* is at 2"):
        retention._offsets(topic, [Mock(inline=b"0000000001", offset=2)])
