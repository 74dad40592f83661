"""Judges which members reach each other, from this node's links and those that the others report.

A member is *hidden* if another one cannot dial it, as behind NAT. It dials out instead, so only two hidden
members can be *apart*: both run, but they have no connection. A firewall between two hosts does the same.

Not here: the connections (`cluster/peers/links.py`), collecting the reports (`reports.py`).

Two members that are apart get each other's chunks from a third one, the *relay*. It also forwards their key
shares and their recalls (`member.forward` [member, kind, body]). A *recall* asks a member to give up its
delegation of a file. If recalls were not forwarded, that member would seem dead, and its delegations would be
revoked by force. Raft messages are never forwarded.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aspenfs.cluster.peers.network import LinkStates
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

# Two members count as apart after this long without a connection. A shorter gap may only be a stale report.
APART_S: Final = 5
_PORT_ADVICE: Final = (
    'forward a port to one of the two, and set it as "advertise" in its peer.json (for Iroh a UDP port, as '
    "iroh:HOST:PORT)"
)

Pair = tuple[int, int]  # of node ids, the lower one first


class Reach:
    """The links of this node and of the members that it is connected with, by node id."""

    def __init__(self, views: Mapping[int, LinkStates]) -> None:
        self._views = views
        self._running = set(views).union(*(view.connected for view in views.values()))
        self.hidden = set[int]().union(*(view.hidden for view in views.values()))

    def _disconnected_s(self, node: int, peer: int) -> int | None:
        """Returns for how long `node` has had no connection to `peer`, or None if it reports no such gap.

        The report of `node` decides. If it has sent none, that of `peer` does.
        """
        if node in self._views:
            return self._views[node].missed_s.get(peer)
        if peer in self._views:
            return self._views[peer].missed_s.get(node)
        return None

    def _is_disconnected(self, node: int, peer: int, for_s: int) -> bool:
        disconnected_s = self._disconnected_s(node, peer)
        return disconnected_s is not None and disconnected_s >= for_s

    def apart(self) -> list[Pair]:
        """Returns the pairs of members that both run, and have been disconnected for `APART_S` or longer."""
        candidates = {
            _pair(node, peer)
            for node, view in self._views.items()
            for peer in view.missed_s.keys() & self._running
        }
        return sorted(
            (one, other)
            for one, other in candidates
            if self._is_disconnected(one, other, APART_S) and self._is_disconnected(other, one, APART_S)
        )

    def find_relay(self, one: int, other: int) -> int | None:
        """Returns a member that is connected with both, or None if there is none or they are not apart."""
        if _pair(one, other) not in self.apart():
            return None
        return next((node for node, view in self._views.items() if view.connected >= {one, other}), None)

    def obstacle(self, node: int, voters: Sequence[int], name: Callable[[int], str], for_s: int = 0) -> str:
        """Returns why a learner would weaken the cluster as a voter, or "".

        A missing connection counts when it is `for_s` old.
        """
        is_hidden = node in self.hidden
        for voter in voters:
            # The voter's view decides, because one that lags refuses a member that it does not know yet.
            lacks_link = self._is_disconnected(voter, node, for_s) and (is_hidden or voter in self._running)
            # A voter that has not reported its links may be unable to reach a hidden node.
            if lacks_link or (is_hidden and voter not in self._views):
                return f"it has no connection with the voter {name(voter)}"
        if is_hidden and len(voters) % 2:
            # An even number of voters is only useful as a step to the next odd one. That step may never come:
            # if the next member is hidden too, it cannot reach this one, and so cannot become a voter.
            return (
                f"it cannot be dialled, and {len(voters) + 1} voters would survive no more failures than "
                f"{len(voters)}"
            )
        return ""

    def better_leader(self, leader: int, voters: Sequence[int]) -> int | None:
        """Returns a voter that reaches all running members, if the leader is hidden and does not."""
        if leader not in self.hidden or not any(leader in pair for pair in self.apart()):
            return None
        known = (voter for voter in voters if voter in self._views)
        return next(
            (voter for voter in known if self._views[voter].connected >= self._running - {voter}), None
        )


def describe_apart(
    pair: Pair, all_pairs: Sequence[Pair], voters: Sequence[int], leader: int, name: Callable[[int], str]
) -> tuple[ClusterProblem, bool]:
    """Returns what it costs that two members are apart, and whether that is a problem or only a warning."""
    # `first` is the leader if the pair has it, else a voter if it has one.
    first, second = sorted(pair, key=lambda node: (node != leader, node not in voters, name(node)))
    unreached_voters = [voter for voter in voters if _pair(voter, second) in all_pairs]
    advice = f"aspen member demote {name(first)}, or {_PORT_ADVICE}"
    is_problem = True
    if first == leader:
        cost = f"{name(second)} receives no changes and serves no requests while {name(first)} is the leader"
        advice = f"aspen leader transfer to a voter that reaches both, or {_PORT_ADVICE}"
    elif second in voters:
        cost = "they cannot form a quorum together, so the cluster survives fewer failures"
        advice = f"aspen member demote one of them, or {_PORT_ADVICE}"
    elif first in voters and 2 * len(unreached_voters) >= len(voters):
        cost = (
            f"{name(second)} cannot reach a majority of the voters, so it cannot write files of 16 KiB or "
            "more"
        )
    else:
        cost = "files and locks pass between them more slowly, through a third member"
        advice = f"the cluster is otherwise unaffected; to restore the link, {_PORT_ADVICE}"
        is_problem = False
    kind = conditions.MEMBERS_APART if is_problem else conditions.MEMBERS_RELAYED
    return kind(
        f"{name(first)} and {name(second)} cannot reach each other: {cost}",
        advice,
        members=[name(first), name(second)],
    ), is_problem


def _pair(one: int, other: int) -> Pair:
    return min(one, other), max(one, other)
