"""A short run through all entrances at once. `tools/stress entrances` does more of it."""

from contextlib import ExitStack

import pytest

from tests.support.entrances.hosts import FAULTS, Hosts
from tests.support.entrances.runs import Run
from tests.support.entrances.verdicts import Outcome
from tests.support.sizes import cases, sized

SMALL_LOG = True


@pytest.fixture(scope="module")
def hosts():
    with ExitStack() as stack:
        yield Hosts(stack)


def test_concurrent_calls_through_all_entrances_are_linearizable(hosts):
    places = {
        (subject, entrance)
        for caller in hosts.callers
        for subject, entrances in caller.entrances.items()
        for entrance in entrances
    }
    run = Run(hosts, 1, print)
    run.run(lambda: run.findings or min(run.calls[place] for place in places) >= sized(50, long=500))
    assert not run.findings


def test_a_doctored_history_is_an_anomaly(hosts):
    run = Run(hosts, 2, print, doctors=True)
    run.run(lambda: run.outcomes.total() >= 5)
    assert run.outcomes[Outcome.ANOMALY] >= 3
    assert len(run.findings) == run.outcomes[Outcome.ANOMALY]


def test_they_stay_linearizable_while_members_are_killed_and_cut_off(hosts):
    faults = cases(*FAULTS[:2], long=FAULTS[2:])
    run = Run(hosts, 3, print)
    run.run_with_faults(lambda: False, faults)
    assert not run.findings
    assert list(run.faults) == faults
    assert run.outcomes[Outcome.LINEARIZABLE]
