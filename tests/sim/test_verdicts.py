"""The final checks on topics fail if the clients' records contradict the state."""

from dataclasses import replace
from typing import Any

import pytest

from aspenfs.events.stream import entries
from aspenfs.events.topics import checking
from aspenfs.sim.invariants import Violation
from aspenfs.sim.simulation import Simulation, plan, run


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
        ("journal-size", (entries, "size_bytes", lambda store: -1)),
    ],
)
def test_an_inconsistent_state_is_noticed(
    finished: Any, monkeypatch: pytest.MonkeyPatch, check: str, sabotage: Any
) -> None:
    monkeypatch.setattr(*sabotage)
    with pytest.raises(Violation) as raised:
        finished.topics.check()
    assert raised.value.check == check
