"""The checks bite: a cluster that is broken in a way that somebody once got wrong is found out.

Each sabotage is run, seed after seed, until a check fails; and it must be one that is about that mistake.
With the right parts, the seeds pass (`test_seeds.py`).
"""

from dataclasses import replace

import pytest

from tests.sim.scenario import Scenario
from tests.support.sizes import long_only
from tools.simulator.invariants import Violation
from tools.simulator.sabotage import SABOTAGES, search
from tools.simulator.scheduler import SECOND

pytestmark = pytest.mark.timeout(600)  # up to a quarter of a minute of one core

# The seed at which a search begins, where earlier seeds miss the mistake. A stale number only costs time.
FIRST_SEED = {
    "cut-off-holder-grants": 9,
    "delegation-beside-holders": 10,
    "delegation-drops-locks": 3,
    "delegation-never-ends": 3,
    "deletion-dies-with-process": 4,
    "drop-shared-rows": 7,
    "former-holder-answers": 6,
    "gate-opens-early": 4,
    "join-with-older-release": 3,
    "lease-through-transfer": 12,
    "level-during-change": 4,
    "no-repetition": 3,
    "propose-again-at-once": 8,
    "read-lease-before-index": 3,
    "repeat-past-lock": 4,
    "shared-covers-exclusive": 4,
    "silent-loss": 3,
    "snapshot-below-level": 3,
    "unsaved-dropped": 4,
}


@pytest.mark.parametrize("name", sorted(SABOTAGES))
def test_is_caught(name: str) -> None:
    sabotage = SABOTAGES[name]
    found = search(sabotage, first=FIRST_SEED.get(name, 1))
    assert found is not None, f"{sabotage.about}: not noticed in {sabotage.seeds} runs"
    assert found.result.check in sabotage.checks


# What finds it if the checks that are about the very mistake are switched off: its consequences.
BEHIND = [
    ("ack-before-sync", {"ack-durable", "vote-durable", "commit-durable", "applied-durable"}),
    ("forget-vote", {"vote-durable"}),
    ("commit-by-counting", {"commit-own-term"}),
    ("count-learners", {"commit-durable"}),
    ("count-removed", {"commit-durable"}),
    ("apply-uncommitted", {"applied-committed", "commit-durable", "commit-own-term"}),
    ("stale-leader-reads", {"stale-read", "lease-conflict"}),
    ("no-barrier", {"stale-read", "lease-conflict", "answers"}),
    ("take-repetitions", {"answers"}),
    ("no-dedup", {"answers"}),
    ("apply-by-node", {"state-machine-safety"}),
]
FIRST_SEED_BEHIND = {"commit-by-counting": 8, "count-learners": 5, "count-removed": 3, "no-dedup": 4}


@long_only
@pytest.mark.parametrize(("name", "ignored"), BEHIND, ids=[name for name, _ in BEHIND])
def test_its_consequences_are_caught_too(name: str, ignored: set[str]) -> None:
    found = search(SABOTAGES[name], frozenset(ignored), FIRST_SEED_BEHIND.get(name, 1))
    assert found is not None
    assert found.result.check not in ignored | {"exception", "unknown"}


def test_nothing_of_it_is_left_behind() -> None:
    for sabotage in SABOTAGES.values():
        before = [owner.__dict__[name] for owner, name, _ in sabotage.patches]
        with sabotage.applied():
            assert all(owner.__dict__[name] is value for owner, name, value in sabotage.patches)
        assert [owner.__dict__[name] for owner, name, _ in sabotage.patches] == before


def test_a_search_without_a_mistake_finds_nothing() -> None:
    assert search(replace(SABOTAGES["no-barrier"], patches=[], seeds=1, steps=100)) is None


def test_a_leader_among_three_that_counts_its_unsynced_log_is_caught() -> None:
    with Scenario() as scenario:
        leader = scenario.leader()
        scenario.settle()
        scenario.down(scenario.others(leader)[0])
        scenario[leader].machine.stall_until_ns = 1_000 * SECOND
        with SABOTAGES["count-unsynced"].applied(), pytest.raises(Violation, match=r"^commit-durable:"):
            scenario.put(leader, b"k/a", b"")


def test_a_log_that_truncates_wrongly_still_rejects_an_append_after_a_gap() -> None:
    """Otherwise a run could fail for another mistake than the one that the sabotage names."""
    with Scenario() as scenario, SABOTAGES["truncate-committed"].applied():
        assert scenario[1].raft.log.maybe_append(9, 1, [], 1) is None
