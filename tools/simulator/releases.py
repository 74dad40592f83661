"""Simulates rolling upgrades: machines with older releases, their upgrade, and the rise of the feature level.

It stands in for the leader's periodic check (`cluster/members/upgrades.py`). The real `Consensus` raises
the level, and `invariants.py` checks that no member with an older release receives it.
"""

import random
from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import ChangeKind, MemberChange
from aspenfs.state_machine import levels
from tools.simulator.cluster import SimCluster
from tools.simulator.machine import SimMachine
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import SECOND

_OLD: Final = 0.6  # of the machines, at first


class SimReleases:
    """Assigns releases to machines. With `is_mixed`, some start with an older one; otherwise the level rises
    at once.
    """

    def __init__(self, cluster: SimCluster, rng: random.Random, *, is_mixed: bool = True) -> None:
        self._cluster = cluster
        self._is_mixed = is_mixed
        for machine in cluster.machines.values():
            self.install(machine, rng)
        self._plan()

    def install(self, machine: SimMachine, rng: random.Random) -> None:
        """Chooses the release of a new machine: the newest or, in a mixed cluster, possibly the first."""
        machine.knows_level = levels.FIRST if self._is_mixed and rng.random() < _OLD else levels.KNOWN

    def outdated(self) -> list[SimMachine]:
        machines = self._cluster.machines.values()
        return [machine for machine in machines if machine.knows_level < levels.KNOWN and not machine.gone]

    def upgrade(self, machine: SimMachine) -> None:
        """Installs the newest release on a machine, and kills its process so that it restarts."""
        machine.knows_level = levels.KNOWN
        self._cluster.down(machine.node, power=False)

    def check_change(self, leader: SimProcess, changes: Sequence[MemberChange]) -> None:
        """Raises PeerRefused if a node to be added lacks the cluster's feature level, as
        `MemberManager` does.
        """
        for kind, node in changes:
            is_new = kind != ChangeKind.REMOVE and node not in leader.raft.configuration.members
            if is_new and self._cluster.machines[node].knows_level < leader.engine.level:
                raise errors.PeerRefused(f"node {node} has an older release")

    def _plan(self) -> None:
        self._cluster.scheduler.after(SECOND if self._is_mixed else SECOND // 10, self._raise_levels, "level")

    def _raise_levels(self) -> None:
        for process in self._cluster.processes():
            process.do(self._raise_level, process)
        if all(process.engine.level < levels.KNOWN for process in self._cluster.processes()):
            self._plan()

    def _raise_level(self, process: SimProcess) -> None:
        if process.raft.configuration.members != {process.node}:
            try:
                process.raise_level(lambda node: self._cluster.machines[node].knows_level)
                process.replica.pump()
            except (errors.NotLeader, errors.Busy) as error:
                self._cluster.trace(f"node {process.node} does not raise the level: {error}")
