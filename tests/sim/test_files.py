"""files/ with delegations under the simulator's faults. `tools/simulate --files` runs more."""

from dataclasses import replace

import pytest

from aspenfs.sim.faults import Swarm
from aspenfs.sim.files import FileMix
from aspenfs.sim.scheduler import SECOND
from aspenfs.sim.simulation import plan, run

STEPS = 10_000


@pytest.mark.parametrize("seed", range(1, 5))
def test_all_promises_are_kept(seed: int) -> None:
    result = run(plan(seed, STEPS, files=True))
    assert not result.failed, f"{result.message}\ntools/simulate --files --seed {seed} --shrink"


@pytest.mark.parametrize("nowsync", [0.0, 1.0], ids=["wsync", "nowsync"])
def test_runs_accept_recall_revoke_and_lose(nowsync: float) -> None:
    missing = {"changes_accepted", "recalls", "revocations", "changes_lost"}
    for seed in range(1, 40):
        chosen = plan(seed, STEPS, 3, files=True)
        result = run(replace(chosen, swarm=Swarm(("exile",), 2 * SECOND), files=FileMix(nowsync)))
        assert not result.failed, result.message
        missing -= result.figures.keys()
        if not missing:
            break
    assert not missing
