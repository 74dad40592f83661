"""One outage of a member and a client whose jobs hold locks. `tools/stress lost-locks` does more of it."""

from contextlib import ExitStack

import pytest

from tests.support.sizes import sized
from tools.stress_runs.lost_locks import GUARDS, Scene

SMALL_LOG = True
pytestmark = pytest.mark.needs("mounts", "networks")


def test_no_job_passes_its_lost_lock_and_no_output_vanishes():
    with ExitStack() as stack:
        scene = Scene(stack)
        scene.start()
        scene.play(seed=1, number=1, job_count=sized(1, long=3) * len(GUARDS), kill_chance=0)
    assert not scene.findings
    assert scene.counts["jobs with kept lines"]
