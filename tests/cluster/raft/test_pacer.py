"""A busy leader defers the appends that no caller waits for, and no others."""

import pytest

from aspenfs.cluster.raft.configuration_changes import ChangeKind, ConfigurationChange, MemberChange
from aspenfs.cluster.raft.messages import MessageType
from aspenfs.cluster.raft.types import Role
from aspenfs.limits import ELECTION_TICKS, RAFT_BUSY_COMMITS, TICK_MS
from tests.cluster.raft.replicas import Replicas


def commits(cluster: Replicas, node: int = 1, count: int = 1) -> bool:
    results = []
    for _ in range(count):
        results.append(cluster[node].propose(b"a"))
        cluster.settle()
    return all(results)


def busy(count: int = 3, learners: tuple[int, ...] = ()) -> Replicas:
    cluster = Replicas(count, learners)
    leader = cluster.elect()
    assert commits(cluster, count=RAFT_BUSY_COMMITS)
    cluster.tick()
    assert leader.replica.is_deferring
    leader.appends.clear()
    return cluster


def end_period(cluster: Replicas) -> None:
    cluster[1].replica.send_deferred()
    cluster.settle()


def is_applied_everywhere(cluster: Replicas) -> bool:
    return {node.revision for node in cluster.nodes.values()} == {cluster[1].raft.last_index}


@pytest.mark.parametrize(("count", "learners"), [(1, (2,)), (2, ()), (3, ()), (3, (4,)), (4, ()), (5, ())])
def test_a_commit_takes_one_append_to_each_voter_of_a_bare_majority(
    count: int, learners: tuple[int, ...]
) -> None:
    cluster = busy(count, learners)
    assert commits(cluster, count=10)
    assert list(cluster[1].appends.values()) == [10] * (count // 2)
    cluster[1].appends.clear()
    end_period(cluster)
    assert is_applied_everywhere(cluster)
    assert set(cluster[1].appends.values()) == {1}


def test_a_calm_tick_ends_the_deferral() -> None:
    cluster = busy()
    assert commits(cluster, count=RAFT_BUSY_COMMITS - 1)
    cluster.tick()
    assert is_applied_everywhere(cluster)
    assert commits(cluster)
    assert is_applied_everywhere(cluster)


@pytest.mark.parametrize("proposer", [2, 3])
def test_a_proposer_forms_the_majority_and_gets_its_commits_for_two_periods(proposer: int) -> None:
    cluster = busy()
    assert commits(cluster, proposer, 10)
    assert cluster[1].appends.keys() == {proposer}
    for is_notified in (True, False):
        end_period(cluster)
        assert commits(cluster)
        assert (cluster[proposer].revision == cluster[1].revision) is is_notified


@pytest.mark.parametrize("reader", [2, 3])
def test_a_reader_does_not_wait_for_the_period(reader: int) -> None:
    cluster = busy()
    assert commits(cluster)
    read = cluster[reader].read()
    cluster.settle()
    assert read == [cluster[1].revision]


def test_nothing_is_deferred_to_the_holder_of_a_lease() -> None:
    cluster = busy()
    cluster[3].read(b"a")
    for _ in range(3):
        end_period(cluster)
    assert commits(cluster)
    assert cluster[3].replica.can_read(b"a")


def test_a_silent_voter_delays_one_commit_by_one_period() -> None:
    cluster = busy()
    assert commits(cluster)
    cluster.cut = set(cluster[1].appends)
    assert not commits(cluster)
    end_period(cluster)
    assert cluster[1].revision == cluster[1].raft.last_index
    assert commits(cluster, count=10)


def test_a_transfer_is_not_deferred() -> None:
    cluster = busy()
    assert commits(cluster)
    cluster[1].replica.transfer_leader(3)
    cluster[1].replica.pump()
    cluster.settle()
    assert cluster[3].raft.role is Role.LEADER
    assert not cluster[1].replica.is_deferring


def test_a_removed_member_receives_its_removal() -> None:
    cluster = busy()
    cluster[1].replica.change_configuration(ConfigurationChange((MemberChange(ChangeKind.REMOVE, 3),)))
    cluster[1].replica.pump()
    cluster.settle()
    assert not cluster[3].raft.is_member


def test_the_answer_to_a_proposal_leaves_with_its_append() -> None:
    cluster = busy()
    cluster[1].propose(b"a")
    cluster[2].propose(b"b")
    proposal = cluster.sent.pop()
    cluster.sent.clear()
    cluster[1].replica.receive(proposal)
    cluster[1].replica.pump()
    assert MessageType.PROP_RESP not in [one.type for one in cluster.sent]
    cluster[1].sync()
    assert [one.type for one in cluster.sent if one.to == 2] == [MessageType.PROP_RESP, MessageType.APP]


@pytest.mark.parametrize(
    ("count", "round_trip_ns", "calm_ticks", "is_held"),
    [(3, 100, 0, True), (2, 100, 0, False), (3, 1_000, 0, False), (3, 100, 1, False)],
)
def test_proposals_wait_for_a_large_quick_commit_of_a_busy_leader(
    count: int, round_trip_ns: int, calm_ticks: int, is_held: bool
) -> None:
    cluster = busy()
    cluster.tick(calm_ticks)
    leader = cluster[1]
    for _ in range(2):
        cluster.settle()
        leader.propose(*[b"a"] * count)
        cluster.now_ns += 100
        leader.sync()
        cluster.now_ns += round_trip_ns
    last = leader.raft.last_index
    results = leader.propose(b"b")
    assert (leader.raft.last_index == last) is is_held
    cluster.settle()
    assert results == [last + 1]


@pytest.mark.parametrize("end", ["sync", "commit", "read", "proposal"])
def test_a_follower_applies_a_lone_entry_after_the_sync_of_the_next_unless_it_is_needed(end: str) -> None:
    cluster = busy()
    assert commits(cluster)
    (follower,) = (cluster[node] for node in cluster[1].appends)
    committed, follower.syncs = cluster[1].revision, False
    assert not commits(cluster)
    assert (follower.raft.commit, follower.revision) == (committed, committed - 1)
    if end == "sync":
        follower.syncs = True
        follower.sync()
    elif end == "commit":
        end_period(cluster)
        end_period(cluster)
    elif end == "read":
        follower.read()
    else:
        follower.propose(b"b")
    assert follower.revision == committed


def after_slow_entry(count: int, pause_ticks: int) -> Replicas:
    cluster = busy(count)
    for node in cluster.nodes.values():

        def apply_slowly(entry, context, node=node, apply=node.apply):
            if entry.data.endswith(b"slow"):
                node.replica.before_long_entry()
                cluster.now_ns += pause_ticks * TICK_MS * 1_000_000
            return apply(entry, context)

        node.apply = apply_slowly
    cluster[1].propose(b"slow")
    cluster.settle()
    cluster.cut = {1}  # either side may be the one that is still evaluating
    return cluster


@pytest.mark.parametrize("count", [3, 5])
def test_a_leader_that_is_gone_has_a_successor_within_two_seconds(count: int) -> None:
    cluster = busy(count)
    cluster.cut = {1}
    cluster.tick(2_000 // TICK_MS)
    assert [one.node_id != 1 for one in cluster.nodes.values() if one.raft.role is Role.LEADER] == [True]


def test_a_very_slow_entry_delays_a_failover_by_a_few_seconds_at_most() -> None:
    cluster = after_slow_entry(3, 10_000 // TICK_MS)
    cluster.tick(4_000 // TICK_MS + 3 * ELECTION_TICKS)
    assert Role.LEADER in (cluster[2].raft.role, cluster[3].raft.role)


@pytest.mark.parametrize("count", [3, 5])
def test_a_slow_entry_causes_no_election_and_only_delays_a_failover(count: int) -> None:
    cluster = after_slow_entry(count, ELECTION_TICKS)
    for leaders in ([True], [False]):
        cluster.tick(3 * ELECTION_TICKS)
        assert [one.node_id == 1 for one in cluster.nodes.values() if one.raft.role is Role.LEADER] == leaders
