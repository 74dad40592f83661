"""Which release each simulated machine runs, and the feature level that rises with the last upgrade.

Belongs here: older machines among new ones, upgrading one, what the leader's host does once a second
(`runtime/membership/upgrades.py`). Not here: raising the level (`runtime/consensus/driver.py`), and the check
that no older member gets to know of it (`invariants.py`).
"""

import random
from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.cluster.membership import ChangeKind, MemberChange
from aspenfs.kv import levels
from aspenfs.sim.cluster import Cluster
from aspenfs.sim.machine import Machine
from aspenfs.sim.process import Process
from aspenfs.sim.scheduler import SECOND

_OLD: Final = 0.6  # of the machines, at first


class Releases:
    """With `is_mixed`, some machines begin with an older release. Otherwise the level rises at once."""

    def __init__(self, cluster: Cluster, rng: random.Random, *, is_mixed: bool = True) -> None:
        self._cluster, self._is_mixed = cluster, is_mixed
        for machine in cluster.machines.values():
            self.install(machine, rng)
        self._plan()

    def install(self, machine: Machine, rng: random.Random) -> None:
        """On a new machine: the newest release, or an older one."""
        machine.knows_level = levels.FIRST if self._is_mixed and rng.random() < _OLD else levels.KNOWN

    def outdated(self) -> list[Machine]:
        machines = self._cluster.machines.values()
        return [one for one in machines if one.knows_level < levels.KNOWN and not one.gone]

    def upgrade(self, machine: Machine) -> None:
        """Its process ends, and the next one is of the newest release."""
        machine.knows_level = levels.KNOWN
        self._cluster.down(machine.node, power=False)

    def check_change(self, leader: Process, changes: Sequence[MemberChange]) -> None:
        """As `Members` does it, right before the configuration is changed. PeerRefused."""
        for kind, node in changes:
            if kind != ChangeKind.REMOVE and self._cluster.machines[node].knows_level < leader.engine.level:
                raise errors.PeerRefused(f"node {node} has an older release")

    def _plan(self) -> None:
        self._cluster.scheduler.after(SECOND if self._is_mixed else SECOND // 10, self._raise_levels, "level")

    def _raise_levels(self) -> None:
        for process in self._cluster.processes():
            process.do(self._raise_level, process)
        if all(one.engine.level < levels.KNOWN for one in self._cluster.processes()):
            self._plan()

    def _raise_level(self, process: Process) -> None:
        if not process.replica.alone:
            try:
                process.raise_level(lambda node: self._cluster.machines[node].knows_level)
                process.replica.pump()
            except (errors.NotLeader, errors.Busy) as error:
                self._cluster.trace(f"node {process.node} does not raise the level: {error}")
