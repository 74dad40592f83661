"""Topics, retention and the journal under the simulator's faults. `tools/simulate --topics` runs more."""

import pytest

from aspenfs.events.stream import entries
from aspenfs.events.stream.envelope import Event, Position
from aspenfs.events.topics import retention
from aspenfs.sim.simulation import plan, run

SEEDS, STEPS = [2, 3, 5], 15_000


@pytest.mark.parametrize("seed", SEEDS)
def test_no_message_or_event_is_lost_doubled_or_reordered(seed: int) -> None:
    result = run(plan(seed, STEPS, 3, topics=True))
    assert not result.failed, result.message


@pytest.mark.parametrize(
    ("check", "sabotage"),
    [
        ("journal-events", (entries, "oldest", lambda store: 0)),
        (
            "journal-events",
            (Event, "following", property(lambda event: Position(event.revision + event.is_last))),
        ),
        ("retention-offsets", (retention, "_expiry_ms", lambda *_: 0)),
    ],
    ids=["a silent gap", "an event twice", "an early removal"],
)
def test_the_checks_notice(
    check: str, sabotage: tuple[object, str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(*sabotage)
    assert any(run(plan(seed, STEPS, 3, topics=True)).check == check for seed in SEEDS)
