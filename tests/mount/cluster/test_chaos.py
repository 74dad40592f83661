"""A short life of trouble: every kind of fault once, under load. `tools/stress chaos` does more of it."""

import random

from tests.mount.chaos import Chaos

SEED = 1
USABLE_S = (
    60.0  # other tests share the processors; tools/stress chaos holds a quiet machine to the promised 10 s
)
KINDS = [
    "kill",
    "isolate",
    "torn tail",
    "pause",
    "one-way",
    "disk full",
    "slow",
    "shatter",
    "transfer",
    "kill all",
    "blackout",
    "bridge",
]


def test_nothing_acknowledged_is_lost_and_every_history_is_linearizable_under_all_faults() -> None:
    with Chaos(SEED, hurry=3, usable_s=USABLE_S, mode="mixed") as run:
        kinds = random.Random(SEED).sample(KINDS, len(KINDS))
        assert set(kinds) == set(run.nemesis.kinds)
        report = run.run(iter(kinds))
    assert report.states_compared >= 2
    assert report.revisions_watched > 100
    assert report.series["changes kept"] > 100
    for name, calls in report.calls.items():
        assert calls["acknowledged"] > 100, (name, report)
