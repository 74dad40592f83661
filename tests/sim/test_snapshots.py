"""Snapshots under the simulator's faults. `tools/stress simulate --snapshots` runs more."""

from dataclasses import replace

import pytest

from tests.support.sizes import long_only
from tools.simulator.faults import FaultMix
from tools.simulator.scheduler import MS
from tools.simulator.simulation import plan, run

FAULTS = FaultMix(("crash_in_deletion",) * 2 + ("add", "partition"), 700 * MS, voters_min=2)
FIRST_SEED = 7  # earlier seeds miss a figure; a stale number only costs time


def test_snapshots_stay_whole_through_crashes_in_deletions_transfers_and_joins() -> None:
    missing = {"crashes_between_its_steps", "state_transfers_in_a_deletion", "deletions_beside_another"}
    missing |= {"snapshots_compared_on_joined_nodes", "groups_that_kept_rows", "kept_extents_of_chunks"}
    for seed in range(FIRST_SEED, FIRST_SEED + 40):
        result = run(replace(plan(seed, 6_000, 3, snapshots=True), swarm=FAULTS))
        assert not result.failed, f"seed {seed}: {result.message}"
        missing -= result.figures.keys()
        if not missing:
            break
    assert not missing


@long_only
@pytest.mark.parametrize("seed", range(1, 5))
def test_all_promises_are_kept(seed: int) -> None:
    result = run(plan(seed, 10_000, snapshots=True))
    assert not result.failed, f"{result.message}\ntools/stress simulate --snapshots --seed {seed} --shrink"
