"""A short run of `tools/stress life`, and the proof that it reports a fault and goes on."""

import pytest

from tests.support.sizes import long_only, sized
from tools.stress_runs.life_episodes.run import EPISODES, NEED_CLIENTS, NEED_IROH, NEED_OUTSIDE, Life

SEED = 4
SLOW = {"trickle", "idle", "rotate", "fill", "handover", "crash"}  # each takes up to a minute by itself


@pytest.mark.timeout(900)  # the episode that is under way at the end is finished
@long_only
def test_ordinary_use_on_three_nodes_finds_nothing() -> None:
    """A slow machine has fewer episodes in that time."""
    report = Life(SEED, mode="mixed", say=print).run(
        EPISODES.keys() - SLOW - NEED_OUTSIDE, seconds=sized(12, long=60)
    )
    assert report.episodes
    assert report.findings == []


def test_a_cluster_that_fails_is_a_finding_and_the_run_goes_on(monkeypatch) -> None:
    monkeypatch.setattr(Life, "_begin_cluster", lambda _: 1 / 0)
    report = Life(SEED).run({"burst", "check"}, rounds=1)
    assert [finding.text.split(",")[0] for finding in report.findings] == ["ZeroDivisionError in _play"] * 2


@long_only
@pytest.mark.timeout(900)
def test_clients_go_through_their_faults_without_a_finding() -> None:
    chosen = {"burst", "lockfile", "rotation", *NEED_CLIENTS} - NEED_IROH
    report = Life(SEED, clients=2, mode="mixed", say=print).run(chosen, rounds=1)
    assert report.episodes.keys() == chosen
    assert report.findings == []
