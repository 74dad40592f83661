"""A replica under strain: a full disk, a fetched state, lost and abandoned proposals, a full queue."""

import pytest

from aspenfs import errors
from aspenfs.cluster.raft import proposals
from aspenfs.cluster.raft.messages import HEADER, INCARNATION_SHIFT, RESEND_TICKS, Message, MessageType
from aspenfs.cluster.raft.types import Entry, EntryKind, StatePosition
from aspenfs.limits import PROPOSAL_TIMEOUT_MS, RAFT_APPEND_BYTES_MAX
from tests.cluster.raft.replicas import Replicas

DIVERGED = errors.Diverged("the state is bad")


@pytest.fixture
def cluster() -> Replicas:
    """Two voters, so that each commit needs both; node 1 leads."""
    cluster = Replicas(2)
    cluster.elect()
    return cluster


def kinds(results: list[object]) -> list[type]:
    return [type(result) for result in results]


# --- a full disk ---


@pytest.mark.parametrize("full", [1, 2])
def test_an_entry_commits_only_when_the_full_disk_has_room_again(cluster: Replicas, full: int) -> None:
    cluster[full].disk_full = True
    results = cluster[1].propose(b"a")
    cluster.tick(3)
    assert not results
    cluster[full].disk_full = False
    cluster.rest()
    assert kinds(results) == [int]
    assert cluster[1].applied == cluster[2].applied == [b"a"]


def test_entries_that_waited_for_disk_space_are_not_applied_to_a_suspended_state(cluster: Replicas) -> None:
    leader, follower = cluster[1], cluster[2]
    leader.propose(b"a")
    cluster.lost = lambda message: message.type is MessageType.APP and not message.entries
    cluster.settle()
    cluster.lost = lambda _: False
    follower.disk_full = True
    leader.propose(b"b")  # its append carries the commit of "a"
    cluster.settle()
    assert follower.applied == []
    follower.replica.suspend(DIVERGED)
    follower.disk_full = False
    cluster.rest()
    assert (leader.applied, follower.applied) == ([b"a", b"b"], [])
    follower.replica.resume()
    assert follower.applied == [b"a", b"b"]


def test_the_only_member_is_not_alone_while_a_proposal_waits_for_disk_space() -> None:
    """The owner of a node alone does not tick, so it would neither retry nor expire the proposal."""
    cluster = Replicas(1)
    node = cluster.elect()
    node.disk_full = True
    results = node.propose(b"a")
    alone_while_full = node.replica.alone
    node.disk_full = False
    cluster.tick()
    assert (alone_while_full, node.replica.alone) == (False, True)
    assert kinds(results) == [int]


# --- proposals ---


def test_a_proposal_inside_a_fetched_state_does_not_hold_back_later_ones(cluster: Replicas) -> None:
    """Its entry proves that the leader accepted it, although the PROP_RESP was lost."""
    leader, follower = cluster[1], cluster[2]
    follower.replica.suspend(DIVERGED)
    first = follower.propose(b"a")
    cluster.lost = lambda message: message.type is MessageType.PROP_RESP
    cluster.settle()
    follower.revision, follower.applied = leader.revision, leader.applied.copy()
    follower.replica.resume()
    second = follower.propose(b"b")
    cluster.rest()
    assert kinds(first + second) == [errors.OutcomeUnknown, int]
    assert leader.applied == follower.applied == [b"a", b"b"]


def test_an_abandoned_proposal_may_still_be_applied(cluster: Replicas) -> None:
    leader = cluster[1]
    leader.syncs = False
    results = leader.propose(b"a")
    cluster.now_ns += PROPOSAL_TIMEOUT_MS * 1_000_000
    cluster.tick()
    leader.syncs = True
    cluster.settle()
    assert (leader.applied, kinds(results), leader.replica.proposed_bytes) == ([b"a"], [errors.NoQuorum], 0)


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_patient_caller_gets_the_true_outcome_of_an_overdue_proposal(
    cluster: Replicas, is_lost: bool
) -> None:
    follower, sent, withheld = cluster[2], list[object](), list[object]()
    for data, results in [(b"a", sent), (b"b", withheld)]:
        follower.replica.propose(data, None, results.append, patience=lambda: True)
        follower.replica.pump()
    cluster.now_ns += PROPOSAL_TIMEOUT_MS * 1_000_000
    follower.replica.tick()
    cluster.sent.clear()
    assert (sent, kinds(withheld)) == ([], [errors.NoQuorum])
    if is_lost:
        cluster[1].replica.transfer_leader(2)
    cluster.rest()
    assert (kinds(sent), follower.applied) == (([errors.NoQuorum], []) if is_lost else ([int], [b"a"]))


def test_a_stop_fails_each_waiting_caller_once(cluster: Replicas) -> None:
    follower, error = cluster[2], errors.Closed("stopped")
    sent, withheld, read = follower.propose(b"a"), follower.propose(b"b"), list[object]()
    follower.replica.read(read.append)
    follower.replica.stop(error)
    assert sent == withheld == read == [error]
    assert follower.replica.proposed_bytes == follower.replica.proposals.abandoned_count == 0


def test_a_gap_is_resent_at_once_in_order_and_in_bounded_messages(cluster: Replicas) -> None:
    leader, follower = cluster[1], cluster[2]
    large, small = bytes(RAFT_APPEND_BYTES_MAX), [b"%d" % number for number in range(300)]
    follower.propose(large)
    cluster.sent.clear()
    follower.propose(*small)  # too many to withhold
    leader.replica.receive(cluster.sent.pop())
    follower.replica.receive(cluster.sent.pop())
    assert [len(message.entries) for message in cluster.sent] == [1, len(small)]
    cluster.settle()
    assert leader.applied == [large, *small]


def test_a_large_proposal_gets_time_for_a_slow_link_before_it_is_resent(cluster: Replicas) -> None:
    results = cluster[2].propose(bytes(RAFT_APPEND_BYTES_MAX))
    cluster.sent.clear()
    cluster.tick(10 * RESEND_TICKS)
    assert not results
    cluster.tick(15 * RESEND_TICKS)
    assert kinds(results) == [int]


def test_a_proposal_in_the_name_of_another_node_is_dropped(cluster: Replicas) -> None:
    term, number = cluster[1].raft.term, 1 << INCARNATION_SHIFT | 1
    entry = Entry(term, number, EntryKind.PROPOSAL, HEADER.pack(1, number) + b"a")
    cluster.sent.append(Message(MessageType.PROP, 1, 2, term, entries=[entry]))
    cluster.settle()
    assert cluster[1].applied == []


def test_a_full_queue_does_not_grow_and_loses_nothing(
    cluster: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals, "PROPOSALS_BYTES_MAX", 1)
    leader = cluster[1]
    leader.syncs = False
    leader.propose(b"written")
    leader.propose(b"queued")
    size = leader.replica.queue.size_bytes
    leader.propose(b"own")
    cluster[2].propose(b"foreign")
    cluster.settle()
    assert leader.replica.queue.size_bytes == size
    leader.syncs = True
    cluster.tick(2 * RESEND_TICKS)
    assert leader.applied == [b"written", b"queued", b"own", b"foreign"]


# --- state transfers ---


def test_entries_are_accepted_again_after_a_failed_fetch(cluster: Replicas) -> None:
    follower, term = cluster[2], cluster[1].raft.term
    position = StatePosition(99, term, cluster.configuration)
    cluster.sent.append(Message(MessageType.SNAP, 2, 1, term, position=position))
    results = cluster[1].propose(b"a")
    cluster.settle()
    assert (follower.replica.installing, results) == (position, [])
    follower.replica.state_transfer_failed()
    cluster.rest()
    assert (follower.replica.installing, follower.applied) == (None, [b"a"])
