"""What simulated clients record when a node refuses them."""

from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.state_machine.watch import Watcher
from tests.sim.scenario import Scenario
from tools.simulator import client_requests
from tools.simulator.scheduler import RandomStreams
from tools.simulator.workloads.key_value import KvMix, KvWorkload


@pytest.mark.parametrize(("first", "unknown"), [(errors.Overloaded(), 0), (errors.OutcomeUnknown(), 1)])
def test_a_refused_write_leaves_the_history_unless_an_earlier_attempt_may_have_happened(
    monkeypatch: pytest.MonkeyPatch, first: Exception, unknown: int
) -> None:
    answers = iter([first])
    monkeypatch.setattr(
        client_requests, "submit", lambda _, command, done: done(next(answers, errors.Overloaded()))
    )
    with Scenario(1) as scenario:
        workload = KvWorkload(scenario.cluster, RandomStreams(1), KvMix(clients=1, dedup=1))
        workload.clients[0]._write()
        scenario.until(lambda: not workload.busy)
        assert len(workload.histories[0][0].operations()) == len(workload.unknown) == unknown


def reader(scenario: Scenario, monkeypatch: pytest.MonkeyPatch, error: Exception) -> Any:
    """One whose watches end with `error`."""
    monkeypatch.setattr(Watcher, "__aiter__", Mock(side_effect=error))
    workload = KvWorkload(scenario.cluster, RandomStreams(1), KvMix(clients=0, readers=1))
    workload.start()
    return workload.readers[0]


def test_a_reader_resumes_at_the_oldest_revision_after_a_compaction(monkeypatch: pytest.MonkeyPatch) -> None:
    with Scenario(1) as scenario:
        overtaken = reader(scenario, monkeypatch, errors.Compacted(9))
        scenario.until(lambda: len(overtaken.runs) == 2)
        assert overtaken.next == 9


def test_an_unexpected_error_of_a_watch_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    with Scenario(1) as scenario:
        reader(scenario, monkeypatch, KeyError())
        with pytest.raises(KeyError):
            scenario.pass_ms(20_000)
