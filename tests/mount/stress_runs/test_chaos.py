"""A short life of trouble: each fault once, under load. `tools/stress chaos` does more of it."""

import random
from itertools import chain, takewhile

import pytest

from tests.support.faults.chaos import Chaos
from tests.support.sizes import sized

SEED = 1
USABLE_S = 60.0  # other tests share the processors; `tools/stress chaos` demands the promised 10 s
# The first five always run, the others until the clients have done enough to be judged. A torn tail includes
# a kill, and a blackout a kill of all.
KINDS = (
    "torn tail", "isolate", "pause", "disk full", "blackout",
    "kill", "one-way", "slow", "shatter", "transfer", "kill all", "bridge",
)  # fmt: skip


@pytest.mark.timeout(sized(300, long=900))  # each fault also has USABLE_S
def test_nothing_acknowledged_is_lost_and_every_history_is_linearizable_under_faults() -> None:
    with Chaos(SEED, hurry=3, usable_s=USABLE_S, mode="mixed") as run:
        assert set(KINDS) == set(run.nemesis.kinds)
        count = sized(5, long=len(KINDS))
        more = takewhile(lambda _: run.least_progress() <= 100, KINDS[count:])
        report = run.run(chain(random.Random(SEED).sample(KINDS[:count], count), more))
    print(report)
    assert report.states_compared >= 2
    assert report.revisions_watched > 100
    assert report.series["changes kept"] > 100
    for name, calls in report.calls.items():
        assert calls["acknowledged"] > 100, (name, report)
