"""Judges which members reach each other, from this node's links and those that the others report.

A member is *hidden* if another one cannot dial it, as behind NAT. It dials out instead, so only two hidden
members can be *apart*: both run, but they have no connection. A firewall between two hosts does the same.

Not here: the connections (`cluster/peers/links.py`), collecting the reports (`reports.py`).

Between two members that are apart, chunks come from a third one. A third one also forwards their recalls and
shares for unsealing (`member.forward` [member, kind, body]). Otherwise a recall would take a holder on a slow
line for dead, and force it. Raft messages are never forwarded.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aspenfs.cluster.peers.network import LinkStates
from aspenfs.host import conditions
from aspenfs.host.problem import ClusterProblem

APART_S: Final = 5  # longer than a report is out of date
_MEND: Final = (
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

    def _missed_s(self, one: int, other: int) -> list[int]:
        """Returns for how many seconds `one` has had no connection to `other`, and then the reverse.

        -1 means that the connection is not missing. A member without a report is left out of the list.
        """
        ends = ((one, other), (other, one))
        return [self._views[node].missed_s.get(peer, -1) for node, peer in ends if node in self._views]

    def apart(self) -> list[Pair]:
        """Returns the pairs of members that both run, and have missed each other for a while."""
        missed = {
            _pair(node, peer)
            for node, view in self._views.items()
            for peer in view.missed_s.keys() & self._running
        }
        return sorted(pair for pair in missed if min(self._missed_s(*pair)) >= APART_S)

    def between(self, one: int, other: int) -> int | None:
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
            missed_s = next(iter(self._missed_s(voter, node)), -1)
            is_missed = missed_s >= for_s and (is_hidden or voter in self._running)
            # A voter of release 0.2.0 reports no links. It only dials, so it cannot reach a hidden node.
            if is_missed or (is_hidden and voter not in self._views):
                return f"it has no connection with the voter {name(voter)}"
        if is_hidden and len(voters) % 2:
            # The next member may be hidden too, and then the number stays even.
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
    missed = [voter for voter in voters if _pair(voter, second) in all_pairs]
    advice = f"aspen member demote {name(first)}, or {_MEND}"
    is_problem = True
    if first == leader:
        cost = f"{name(second)} receives no changes and serves no requests while {name(first)} is the leader"
        advice = f"aspen leader transfer to a voter that reaches both, or {_MEND}"
    elif second in voters:
        cost = "they cannot form a quorum together, so the cluster survives fewer failures"
        advice = f"aspen member demote one of them, or {_MEND}"
    elif first in voters and 2 * len(missed) >= len(voters):
        cost = (
            f"{name(second)} cannot reach a majority of the voters, so it cannot write files of 16 KiB or "
            "more"
        )
    else:
        cost = "files and locks pass between them more slowly, through a third member"
        advice = f"the cluster is otherwise unaffected; to restore the link, {_MEND}"
        is_problem = False
    kind = conditions.MEMBERS_APART if is_problem else conditions.MEMBERS_RELAYED
    return kind(
        f"{name(first)} and {name(second)} cannot reach each other: {cost}",
        advice,
        members=[name(first), name(second)],
    ), is_problem


def _pair(one: int, other: int) -> Pair:
    return min(one, other), max(one, other)
