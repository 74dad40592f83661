"""Tracks how many entries each member is behind the leader's log, for display on any node.

Only the leader has these figures. The other nodes poll it, so that `aspen status` and `cluster/members` show
them on every node without waiting. They are normally at most two intervals old.

    member.lags   nil   ->   array of (node id, entries behind)     of a leader; NotLeader elsewhere
"""

import logging
from collections.abc import Mapping
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.cluster.consensus.driver import Consensus
from aspenfs.cluster.raft.types import NodeId
from aspenfs.host.loop.shared_timer import poll
from aspenfs.seams import PeerRequests

logger = logging.getLogger(__name__)

KIND: Final = "member.lags"
_INTERVAL_S: Final = 1.0
_REPORT_AGE_S_MAX: Final = 5.0  # an older report of the leader is not shown


class ReplicationLag:
    """Tracks how many entries each member is behind the leader."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self._reported: Mapping[int, int] = {}
        self._reported_at = float("-inf")

    def of(self, node: int) -> int | None:
        """Returns how many entries `node` is behind the leader, or None if that is unknown."""
        if self._consensus.leading:
            return self._own().get(node)
        if trio.current_time() - self._reported_at > _REPORT_AGE_S_MAX:
            return None
        return self._reported.get(node)

    def _own(self) -> dict[int, int]:
        """Computes the lags on the leader. A member that has not answered yet is left out."""
        consensus = self._consensus
        matches = {node: view.match for node, view in consensus.progress().items() if view.match}
        lags = {node: max(0, consensus.last_index - match) for node, match in matches.items()}
        return {**lags, consensus.node_id: 0}

    async def answer(self, sender: NodeId, body: Any) -> list[tuple[int, int]]:
        """Answers `member.lags`."""
        if not self._consensus.leading:
            raise errors.NotLeader(leader=self._consensus.leader)
        return list(self._own().items())

    async def run(self, requests: PeerRequests) -> None:
        """Polls the leader until cancelled."""
        while True:
            await poll(_INTERVAL_S, lambda: not self._consensus.leading)
            consensus = self._consensus
            if consensus.leading or not consensus.leader:
                continue
            try:
                reported = await requests.request(NodeId(consensus.leader), KIND, None, timeout_s=_INTERVAL_S)
            except errors.AspenError as error:
                logger.debug("leader=%d does not tell: %s", consensus.leader, error)
                continue
            match reported:
                case tuple() if all(type(pair) is tuple and len(pair) == 2 for pair in reported):
                    self._reported = dict(reported)
                    self._reported_at = trio.current_time()
