"""Raising the feature level of a cluster: which members know which level, and the proposal once all do.

Belongs here: the rule, and the task that follows it. Not here: what levels mean (`kv/levels.py`), keeping
out who knows too little (`peers/network.py`, `peers/admission.py`).

A release that does not know a level stops at the entry that raises it, and at a state that has it. So the
leader proposes the entry only when all members of the configuration, learners too, know the level, and
no change of the configuration is under way (`Leader.propose_to_members`). What a member knows stands in its
row, which it writes itself at its start; the greeting of its running process counts if that says less.

With two or more members the level rises by itself. A node alone keeps its level until something requires
another one: so a host with an older release can still join it.
"""

import logging
from collections.abc import Callable
from typing import Final

import trio

from aspenfs import errors
from aspenfs.kv import levels
from aspenfs.runtime.membership.cluster_view import name_of
from aspenfs.runtime.membership.members import Members
from aspenfs.runtime.store.node_store import NodeStore

logger = logging.getLogger(__name__)

_LOOK_S: Final = 1.0


class Upgrades:
    """`greeted`: as `PeerNetwork.known_level`."""

    def __init__(self, store: NodeStore, members: Members, greeted: Callable[[int], int | None]) -> None:
        self._store, self._members, self._greeted = store, members, greeted
        store.level_checks.append(self.outdated)

    @property
    def level(self) -> int:
        """In force here."""
        return self._store.level

    def _known(self) -> Callable[[int], int]:
        """Tells the highest level that a member knows."""
        table = self._members.table()

        def known(node: int) -> int:
            if node in table:
                listed = table[node].level
            else:  # a node without a network has no row
                listed = levels.KNOWN if node == self._store.node_id else levels.FIRST
            greeted = self._greeted(node)
            return listed if greeted is None else min(listed, greeted)

        return known

    def outdated(self, level: int = levels.KNOWN) -> list[str]:
        """The names of the members that do not know `level`, sorted."""
        known = self._known()
        members = self._members.configuration.members
        return sorted(name_of(self._members, node) for node in members if known(node) < level)

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await trio.sleep(_LOOK_S)
            if self._store.level < levels.KNOWN and not self._store.alone:
                try:
                    await self._update_levels()
                except errors.AspenError as error:
                    logger.debug("level=%d not raised yet: %s", self._store.level, error)

    async def _update_levels(self) -> None:
        row = self._members.table().get(self._store.node_id)
        if row is not None and row.state != "removed" and row.level != levels.KNOWN:
            # A leader of release 0.1.0 writes the row of whom it promotes, without the level.
            await self._members.note_level(levels.KNOWN)
        consensus = self._store.consensus
        if consensus.leading and consensus.raise_level(self._known()):
            consensus.wake()
            logger.info("all members know a higher feature level than %d: it is raised, for good", self.level)
