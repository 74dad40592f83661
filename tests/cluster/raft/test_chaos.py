"""Some seeds of trouble, all of it at once; `python -m tests.cluster.raft.chaos FIRST COUNT STEPS` runs more.

What seeds have found has tests of its own, which say what it was.
"""

import pytest

from tests.cluster.raft.chaos import Chaos
from tests.support.sizes import sized


@pytest.mark.parametrize("seed", range(sized(20, long=60)))
def test_a_cluster_survives_and_gets_well(seed: int) -> None:
    Chaos(seed).run(6_000)
