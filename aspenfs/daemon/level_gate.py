"""Holds a node's start until the cluster's feature level is `levels.LOWEST_SERVED`.

The features write the rows of that level without asking. Below it, a member with an older release could come
back and damage them. So until then a node runs only its part in the cluster, which stores nothing that an
older release could not read, and the control methods that end the wait.

Not here: raising the level of several members (`cluster/members/upgrades.py`).
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.cluster.members.overview import WAS_REMOVED, name_of
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.cluster_parts import ClusterParts
from aspenfs.host.installation import releases
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.state_machine.levels import LOWEST_SERVED

log = logging.getLogger(__name__)

# The control methods that work below the level.
METHODS: Final = frozenset({
    "status", "member.list", "member.change", "member.check", "member.find", "leader.transfer",
    "backup", "backup.done", "state.digest", "state.compare",
})  # fmt: skip
_LOOK_S: Final = 0.05
_PATIENCE_S: Final = 3.0  # before a wait is reported: time for the members that run to connect, and to elect
_NO_QUORUM: Final = ClusterProblem(
    f"this node serves nothing until a quorum has confirmed feature level {LOWEST_SERVED}",
    "start the other members with this release; `aspen status` shows which are unreachable",
)


class LevelGate:
    """Waits for the level, and names the members that keep it from rising."""

    def __init__(self, store: NodeStore, cluster: ClusterParts, directory: Path) -> None:
        self._store = store
        self._cluster = cluster
        self._directory = directory

    @property
    def is_open(self) -> bool:
        return self._store.level >= LOWEST_SERVED

    async def wait(self, report: Callable[[str], None]) -> None:
        """Returns when the level is in force. Calls `report` with each new cause of the wait.

        Raises NoSpace if this node is the only member, and cannot raise the level.
        """
        reported = ""
        report_at_s = trio.current_time() + _PATIENCE_S
        while not self.is_open:
            if self._store.is_only_member:  # from the start, or since the others were removed
                await self._raise_level()
                continue
            if trio.current_time() >= report_at_s:
                report_at_s = trio.current_time() + _PATIENCE_S
                text = ": ".join(self._obstacle())
                if text != reported:
                    reported = text
                    log.warning("%s", text)
                    report(text)
            await trio.sleep(_LOOK_S)

    async def _raise_level(self) -> None:
        """Raises a single node's level no further than needed, so that the last release can still open it."""
        level = self._store.level
        try:
            with suppress(errors.NoQuorum):  # a node whose peers have just been removed is not the leader yet
                await self._store.require_level(LOWEST_SERVED)
        except errors.NoSpace:
            raise errors.NoSpace(
                f"the disk of {self._directory} is full, so the feature level cannot rise from {level} to "
                f"{LOWEST_SERVED}, which this release needs: free some space on it, and mount again"
            ) from None

    async def admit(self) -> None:
        """Waits until a method outside `METHODS` may run. Raises UpgradeNeeded if that takes long."""
        with trio.move_on_after(_PATIENCE_S):
            while not self.is_open:  # noqa: ASYNC110 – a new node is about to have the level
                await trio.sleep(_LOOK_S)
            return
        self._store.health.check_sound()
        raise errors.UpgradeNeeded(": ".join(self._obstacle()))

    def _obstacle(self) -> ClusterProblem:
        if self._cluster.was_removed():
            return WAS_REMOVED
        return next(iter(self.problems()), _NO_QUORUM)

    def problems(self) -> list[conditions.Finding]:
        """Returns the condition that names the awaited members, while there are any."""
        awaited = [] if self.is_open else self._awaited()
        if not awaited:
            return []
        members = self._cluster.members
        names = sorted(name_of(members, node) for node in awaited)
        listed = ", ".join(names)
        cause = (
            f"the cluster is at feature level {self._store.level}, and this release serves nothing below "
            f"level {LOWEST_SERVED}, so it waits for {listed}"
        )
        advice = f"start {listed} with this release, or go back to the former release here"
        # A member that has sent a greeting is alive, whatever its release.
        silent = [node for node in awaited if self._cluster.peering.known_level(node) is None]
        if silent != awaited:  # some still run an older release
            advice = f"{releases.BOTH_WAYS}; nothing is lost, and this host can go back to its former release"
        elif self._store.consensus.leader:
            removals = "; ".join(f"aspen member remove {name_of(members, node)}" for node in silent)
            advice += f"; only for a host that is lost for good, run: {removals}"
        else:
            advice += (
                "; only if a majority is lost for good, stop this mount, and run: "
                "aspen recover --force-new-cluster"
            )
        return [conditions.UPGRADE_UNFINISHED(cause, advice, members=names)]

    def _awaited(self) -> list[int]:
        """Returns the other members that are not known to support the level.

        A greeting counts before the member's row, which it cannot correct without a quorum.
        """
        table = self._cluster.members.table()
        awaited = []
        for node in sorted(self._cluster.members.configuration.members - {self._store.node_id}):
            greeted = self._cluster.peering.known_level(node)
            if greeted is None and node not in table:
                continue  # this node is joining, and has not received the rows yet
            if (greeted or table[node].level) < LOWEST_SERVED:
                awaited.append(node)
        return awaited
