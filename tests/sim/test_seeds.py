"""Whole clusters through seeded trouble: all promises are kept. Each block is some seconds of one core.

More of the same: `tools/stress simulate --seeds 1-10000`. A seed that once failed stays in FOUND.
"""

import pytest

from tests.support.sizes import sized
from tools.simulator.sabotage import SABOTAGES, adjusted
from tools.simulator.simulation import SimPlan, plan, run

STEPS = 4_000
SEEDS = sized(8, long=240)
BLOCK = min(SEEDS, 20)

# seed, steps: what it showed when it was first run.
FOUND = [
    (79, 5_000),  # numbers of proposals lost with a state transfer: a follower that could not write any more
    (346, 5_000),  # a round of reads under way when a node became alone was never asked again
    (538, 5_000),  # a read that had its index waited for ever on a node that was cut off
    (21, 5_000),  # after a failed sync, a new process promised what was in the page cache alone
    (1311, 8_000),  # a leader demoted itself, and its longer log kept the others from electing one
]


def must_hold(chosen: SimPlan) -> None:
    result = run(chosen)
    again = f"tools/stress simulate --seed {chosen.seed} --steps {chosen.steps} --shrink"
    assert not result.failed, f"{result.message}\n{again}"
    assert result.committed > 0


@pytest.mark.parametrize("block", range(SEEDS // BLOCK))
def test_all_promises_are_kept(block: int) -> None:
    for seed in range(1 + block * BLOCK, 1 + (block + 1) * BLOCK):
        must_hold(plan(seed, STEPS))


@pytest.mark.parametrize(("seed", "steps"), FOUND)
def test_what_once_failed_holds(seed: int, steps: int) -> None:
    must_hold(plan(seed, steps))


@pytest.mark.parametrize("name", [name for name in SABOTAGES if name.startswith("read-lease")])
def test_read_leases_hold_under_the_faults_that_expose_their_sabotage(name: str) -> None:
    sabotage = SABOTAGES[name]
    must_hold(adjusted(plan(1, sabotage.steps, sabotage.nodes), sabotage))


@pytest.mark.parametrize("seed", range(1, 1 + sized(3, long=10)))
def test_node_alone_keeps_its_promises(seed: int) -> None:
    """etcd #14370: with one node too, nothing is acknowledged before it is on disk."""
    must_hold(plan(seed + 50_000, STEPS, nodes=1))
