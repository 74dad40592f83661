"""Producers and consumers under the simulator's faults. `tools/simulate --topics` runs more seeds."""

import pytest

from aspenfs.sim.simulation import plan, run


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_no_message_is_lost_doubled_or_reordered(seed: int) -> None:
    result = run(plan(seed, 10_000, 3, topics=True))
    assert not result.failed, result.message
