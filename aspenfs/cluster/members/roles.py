"""The changes of role that the leader makes by itself, and what the status says about those that it does not.

It promotes a learner that has caught up, unless that would weaken the cluster. And it hands over if it is
hidden and so cannot serve another hidden member. Not here: the rules (`reach.py`), the changes themselves
(`manager.py`).

Before it promotes a learner by itself, it collects fresh reports. No running voter may miss the learner. A
hidden learner must be connected with all voters, and make their number odd: the next member may be hidden too
and stay a learner, and an even number would then last.
"""

import logging
from functools import partial
from typing import NamedTuple

from aspenfs import errors
from aspenfs.cluster.members.manager import MemberManager
from aspenfs.cluster.members.overview import name_of
from aspenfs.cluster.members.reach import APART_S, describe_apart
from aspenfs.cluster.members.reports import MemberReports
from aspenfs.host.loop.shared_timer import poll
from aspenfs.limits import TICK_MS
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

logger = logging.getLogger(__name__)


class ReachStatus(NamedTuple):
    """What the status says about members that do not reach each other."""

    problems: list[ClusterProblem]
    warnings: list[ClusterProblem]
    apart: dict[int, bool]  # the running members that this node cannot reach; True if that is a problem
    stays_learner: str  # why this node is not promoted, or ""


class Roles:
    """Keeps the members' roles fit for their connections. `own` is this node's id."""

    def __init__(self, members: MemberManager, reports: MemberReports, own: int) -> None:
        self._members = members
        self._reports = reports
        self._own = own
        self._name = partial(name_of, members)
        self._logged: dict[int, str] = {}  # by node: the last line that `_log_once` wrote about it

    def _candidates(self) -> list[int]:
        """Returns the learners that are to become voters."""
        learners = self._members.configuration.learners
        table = self._members.table() if learners else {}
        return [node for node in learners if node in table and table[node].promote]

    def _obstacle(self, node: int, for_s: int) -> str:
        voters = self._members.configuration.voters
        return self._reports.reach(self._own).obstacle(node, voters, self._name, for_s)

    def _leads_others(self) -> bool:
        return self._members.leader == self._own and len(self._members.configuration.members) > 1

    async def run(self) -> None:
        """Changes roles while this node leads. Runs for ever."""
        members = self._members
        while True:
            await poll(4 * TICK_MS / 1000, self._leads_others)
            if members.leader != self._own:
                continue
            for node in filter(members.has_caught_up, self._candidates()):
                try:
                    await self._promote(node)
                except errors.AspenError as error:
                    self._log_once(node, f"not promoted yet: {error}")
            heir = self._reports.reach(self._own).better_leader(self._own, members.configuration.voters)
            if heir is not None:
                try:
                    await members.lead(heir)
                    logger.info("node=%d leads now, because it reaches all members", heir)
                except errors.AspenError as error:
                    self._log_once(heir, f"is not the leader yet: {error}")

    async def _promote(self, node: int) -> None:
        """Promotes a learner if fresh reports show no obstacle. Raises Busy with the obstacle."""
        # Fresh reports are not worth collecting while the present ones show a lasting obstacle.
        if not self._obstacle(node, APART_S):
            await self._reports.collect()
        if obstacle := self._obstacle(node, 0):
            raise errors.Busy(obstacle)
        if node in self._candidates():  # still, after the wait
            await self._members.promote(node)
            logger.info("node=%d name=%s promoted", node, self._name(node))

    def _log_once(self, node: int, text: str) -> None:
        if self._logged.get(node) != text:
            self._logged[node] = text
            logger.info("node=%d %s", node, text)

    def describe(self) -> ReachStatus:
        """Returns the members that are apart, and the learners that are not promoted."""
        voters = self._members.configuration.voters
        leader = self._members.leader
        status = ReachStatus([], [], {}, "")
        for pair in (pairs := self._reports.reach(self._own).apart()):
            condition, is_problem = describe_apart(pair, pairs, voters, leader, self._name)
            (status.problems if is_problem else status.warnings).append(condition)
            if self._own in pair:
                status.apart.update(dict.fromkeys(set(pair) - {self._own}, is_problem))
        obstacles = {node: self._obstacle(node, APART_S) for node in self._candidates()}
        status.warnings.extend(
            conditions.LEARNER_NOT_PROMOTED(
                f"{self._name(node)} stays a learner: {obstacle}",
                f"it has all data and serves it. It becomes a voter when that changes; "
                f"aspen member demote {self._name(node)} keeps it a learner, and clears this warning",
                members=[self._name(node)],
            )
            for node, obstacle in obstacles.items()
            if obstacle
        )
        return status._replace(stays_learner=obstacles.get(self._own, ""))
