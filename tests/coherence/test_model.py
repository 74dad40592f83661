"""Members and clients under model kernels keep their promises. `tools/stress model` runs more seeds."""

import pytest

from tests.support.model.command import model
from tests.support.sizes import long_only


def test_all_promises_are_kept_while_the_runs_reach_each_part() -> None:
    counts = model("--seeds", "1-30") + model("--seeds", "31-70", "--workload", "values")
    of_tap = "quick opens\n", "quick opens of secrets", "quick lookups", "repeated answers"
    for part in (*of_tap, "restarts", "crashes", "cuts"):
        assert part in counts


def test_all_promises_are_kept_while_callers_give_way() -> None:
    assert "waits of busy callers" in model("--seeds", "3000000001-3000000015")


def test_the_same_seed_gives_the_same_run() -> None:
    assert model("--seed", "56") == model("--seed", "56")


@long_only
@pytest.mark.timeout(1700)  # up to 270 s of a core, and a release check gives it a third of one
@pytest.mark.parametrize("workload", ["contents", "permissions", "absences", "mounts"])
def test_many_seeds_of_a_workload_keep_all_promises(workload: str) -> None:
    """The faults of tests/mutants/model.toml need these."""
    model("--seeds", "1-2000", "--workload", workload)


@long_only
@pytest.mark.timeout(1700)
def test_many_deploys_keep_all_promises() -> None:
    model("--seeds", "1-300", "--workload", "deploys")
