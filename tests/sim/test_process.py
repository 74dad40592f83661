"""Which failures end a simulated process, and which fail the whole run."""

import errno
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import ChangeKind, ConfigurationChange, MemberChange
from aspenfs.cluster.raft.types import Configuration
from aspenfs.cluster.wal.log import Wal
from aspenfs.state_machine import levels, types
from tests.sim.scenario import Scenario
from tools.simulator.disk import SimulatedCrash
from tools.simulator.invariants import Violation


@pytest.mark.parametrize("fault", [SimulatedCrash(), errors.NoSpace("full"), errors.SyncFailed("lost")])
def test_a_failed_start_is_reported_to_the_supervisor_and_can_be_repeated(
    monkeypatch: pytest.MonkeyPatch, fault: BaseException
) -> None:
    with Scenario(1) as scenario:
        scenario.put(scenario.leader(), b"k/a", b"kept")
        scenario.down(1)
        cluster = scenario.cluster
        cluster.went_down = supervisor = Mock()
        cluster.machines[1].disk.fail("pread", errno.EIO, times=-1)  # ends when the machine halts
        with monkeypatch.context() as patch:
            patch.setattr(Wal, "open", Mock(side_effect=fault))
            cluster.start(1)
        assert not cluster.running
        supervisor.assert_called_once_with(cluster.machines[1])
        scenario.start(1)
        assert scenario.get(1, b"k/a") == b"kept"


def test_a_state_ahead_of_its_log_on_an_undamaged_disk_is_a_violation() -> None:
    with Scenario(1, started=False) as scenario:
        scenario.cluster.machines[1].state.apply([], 9, {})
        with pytest.raises(Violation, match=r"^start: .* the state is at 9"):
            scenario.start(1)


def test_a_bug_in_the_core_does_not_pass_for_a_failed_disk() -> None:
    with Scenario(1) as scenario, pytest.raises(KeyError):
        scenario[1]._stops(KeyError())


def test_a_write_that_finds_the_log_full_has_no_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    with Scenario(1) as scenario:
        scenario.put(scenario.leader(), b"k/a", b"old")
        monkeypatch.setattr(Wal, "append", Mock(side_effect=errors.NoSpace))
        assert isinstance(scenario.txn(1, [], [types.put(b"k/a", b"new")]).result(), errors.NoSpace)
        assert scenario.get(1, b"k/a") == b"old"


def test_two_configurations_at_one_index_are_a_violation() -> None:
    with Scenario() as scenario:
        leader = scenario[scenario.leader()]
        scenario.settle()
        scenario.cluster.invariants.configurations[leader.raft.last_index + 1] = Configuration((9,))
        removal = MemberChange(ChangeKind.REMOVE, scenario.others(leader.node)[0])
        leader.replica.change_configuration(ConfigurationChange((removal,)))
        with pytest.raises(Violation, match=r"^state-machine-safety:"):
            scenario.pass_ms(5_000)


def test_a_state_transfer_that_the_log_has_overtaken_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    with Scenario() as scenario:
        leader = scenario.leader()
        image = scenario[leader].machine.state.image()
        scenario.put(leader, b"k/a", b"newer")
        scenario.settle()
        follower = scenario[scenario.others(leader)[0]]
        monkeypatch.setattr(type(follower.replica), "state_transfer_failed", failed := Mock())
        follower.do(follower._install, image)
        failed.assert_called_once()
        assert scenario.get(follower.node, b"k/a") == b"newer"


def test_a_state_transfer_that_brings_an_older_member_a_new_level_is_a_violation() -> None:
    with Scenario(keep_entries=0) as scenario:
        leader = scenario[scenario.leader()]
        older = scenario[scenario.others(leader.node)[0]].machine
        older.knows_level = levels.FIRST
        scenario.down(older.node)
        leader.raise_level(lambda node: levels.KNOWN)
        revision = scenario.put(leader.node, b"k/a", b"").revision
        scenario.until(lambda: leader.raft.log.compacted >= revision)
        scenario.start(older.node)
        with pytest.raises(Violation, match=r"^level:"):
            scenario.pass_ms(20_000)
