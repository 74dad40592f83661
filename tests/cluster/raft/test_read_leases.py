"""Read leases of followers: who gets one, what waits for its holder, and how it ends."""

import pytest

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import ChangeKind, ConfigurationChange, MemberChange
from aspenfs.cluster.raft.messages import RESEND_TICKS, Message, MessageType
from aspenfs.cluster.raft.reads import LEASE_NS
from aspenfs.cluster.raft.types import NS_PER_MS, Role, StatePosition
from aspenfs.limits import (
    ELECTION_TICKS,
    READ_LEASE_LATE_TICKS_MAX,
    READ_LEASE_MS,
    READ_LEASE_PAUSE_TICKS,
    READ_PENDING_BYTES_MAX,
    TICK_MS,
)
from tests.cluster.raft.replicas import Replicas

LEASE_TICKS = READ_LEASE_MS // TICK_MS


def led(count: int = 3, learners: tuple[int, ...] = ()) -> Replicas:
    cluster = Replicas(count, learners)
    cluster.elect()
    return cluster


def obtains(cluster: Replicas, node: int = 3) -> bool:
    cluster[node].read(b"z")
    cluster.settle()
    return cluster[node].replica.can_read(b"z")


def holders(cluster: Replicas) -> set[int]:
    return set(cluster[1].raft.as_leader().leases.holders)


def hold_back(cluster: Replicas, kind: MessageType) -> list[Message]:
    """Takes the messages of that kind off the network, into the returned list."""
    taken: list[Message] = []

    def take(message: Message) -> bool:
        if message.type is kind:
            taken.append(message)
        return message.type is kind

    cluster.lost = take
    return taken


def remove(cluster: Replicas, node: int) -> None:
    cluster[1].replica.change_configuration(ConfigurationChange((MemberChange(ChangeKind.REMOVE, node),)))
    cluster[1].replica.pump()


@pytest.fixture
def cluster() -> Replicas:
    """Node 1 leads, node 3 has a lease."""
    cluster = led()
    assert obtains(cluster)
    return cluster


# --- who has a lease ---


def test_a_reader_keeps_its_lease_without_a_gap_and_an_idle_node_loses_it(cluster: Replicas) -> None:
    for _ in range(5 * LEASE_TICKS):
        cluster.tick()
        assert cluster[3].read()
        assert not cluster.sent
    cluster.tick(4 * LEASE_TICKS)
    assert not holders(cluster)
    assert not cluster[3].replica.can_read()


def test_the_first_read_obtains_a_lease_from_a_leader_that_had_none() -> None:
    cluster = led()
    cluster.tick(4 * LEASE_TICKS)
    assert not cluster[1].replica.can_read()
    assert obtains(cluster)


@pytest.mark.parametrize(("gap_ticks", "expected"), [(1, {3}), (5, set())])
def test_reads_without_a_scope_obtain_a_lease_only_if_frequent(gap_ticks: int, expected: set[int]) -> None:
    cluster = led()
    for _ in range(10):
        results = cluster[3].read()
        cluster.tick(gap_ticks)
        assert results
    assert holders(cluster) == expected


def test_no_lease_is_requested_while_a_member_lacks_the_feature() -> None:
    cluster = led()
    cluster[3].supports_read_leases = False
    requests = hold_back(cluster, MessageType.LEASE)
    assert not obtains(cluster)
    assert not requests


@pytest.mark.parametrize("doubting", [1, 3])
def test_there_is_no_lease_while_either_side_doubts_a_clock(cluster: Replicas, doubting: int) -> None:
    cluster[doubting].replica.reads.guard_lease(lambda: False)
    assert cluster[3].replica.can_read() is (doubting == 1)
    cluster.tick(LEASE_TICKS + 1)
    assert not obtains(cluster)
    assert not holders(cluster)


def test_a_lagging_node_gets_no_lease() -> None:
    cluster = led()
    cluster[3].syncs = False
    cluster[1].propose(b"a")
    cluster.tick(3)
    assert not obtains(cluster)
    assert not holders(cluster)


# --- reads and commits ---


def test_a_commit_waits_for_the_holder_and_a_read_for_the_entries_in_its_scope(cluster: Replicas) -> None:
    cluster[3].syncs = False
    cluster[1].propose(b"a")
    cluster.settle()
    assert cluster[1].applied == cluster[2].applied == []
    assert cluster[3].read(b"b")
    scoped, whole = cluster[3].read(b"a"), cluster[3].read()
    assert scoped == whole == list(cluster.sent) == []
    cluster[3].syncs = True
    cluster.settle()
    assert scoped == whole == [cluster[1].revision]
    assert cluster[3].applied == [b"a"]


def test_a_read_asks_the_leader_if_the_pending_entry_is_not_committed_soon(cluster: Replicas) -> None:
    hold_back(cluster, MessageType.APP_RESP)
    cluster[1].propose(b"a")
    cluster.settle()
    results = cluster[3].read()
    cluster.tick()
    assert (results, cluster[3].applied) == ([cluster[1].revision], [])


def test_too_many_pending_bytes_affect_every_scope(cluster: Replicas) -> None:
    cluster[3].syncs = False
    cluster[1].propose(bytes(READ_PENDING_BYTES_MAX), b"a")
    cluster.settle()
    assert not cluster[3].replica.can_read(b"b")
    results, error = cluster[3].read(b"b"), errors.Closed("stopped")
    cluster[3].replica.stop(error)
    assert results == [error]


def test_a_lease_is_unusable_until_the_index_of_its_grant_is_applied() -> None:
    cluster = led()
    cluster.cut = {3}
    cluster[1].propose(b"a")
    cluster.settle()
    cluster.cut.clear()
    assert not obtains(cluster)
    assert holders(cluster) == {3}
    cluster.tick(2)
    assert cluster[3].replica.can_read()


def test_a_holder_that_is_cut_off_stops_reading_before_commits_go_on(cluster: Replicas) -> None:
    cluster.cut = {3}
    results = cluster[1].propose(b"a")
    cluster.tick(LEASE_TICKS)
    assert not results
    assert not cluster[3].replica.can_read()
    cluster.tick()
    assert results


def test_a_late_holder_is_recalled_and_gets_no_lease_for_a_while(cluster: Replicas) -> None:
    for _ in range(READ_LEASE_LATE_TICKS_MAX):
        assert obtains(cluster)
        cluster[3].syncs = False
        results = cluster[1].propose(b"a")
        cluster.settle()
        cluster.tick(2)
        is_committed = bool(results)
        cluster[3].syncs = True
        cluster.settle()
    assert is_committed
    cluster.tick(READ_LEASE_PAUSE_TICKS - RESEND_TICKS)
    assert not obtains(cluster)
    cluster.tick(RESEND_TICKS)
    assert obtains(cluster)


# --- the end of a lease ---


@pytest.mark.parametrize("why", ["full disk", "quarantine", "snapshot", "stop"])
def test_a_holder_that_cannot_keep_up_delays_no_commit(cluster: Replicas, why: str) -> None:
    holder = cluster[3]
    holder.syncs = False
    if why == "full disk":
        holder.disk_full = True
    elif why == "quarantine":
        holder.replica.suspend(errors.Diverged("the state is bad"))
    elif why == "snapshot":
        position = StatePosition(99, holder.raft.term, cluster.configuration)
        cluster.sent.append(Message(MessageType.SNAP, 3, 1, holder.raft.term, position=position))
    else:
        holder.replica.reads.retire()
    results = cluster[1].propose(b"a")
    cluster.settle()
    assert results
    assert not obtains(cluster)
    assert not holders(cluster)


@pytest.mark.parametrize("meanwhile", ["time", "release", "restart"])
def test_a_delayed_grant_gives_no_lease(meanwhile: str) -> None:
    cluster = led()
    grants = hold_back(cluster, MessageType.LEASE_GRANT)
    assert not obtains(cluster)
    if meanwhile == "time":
        cluster.now_ns += READ_LEASE_MS * NS_PER_MS
    elif meanwhile == "release":
        cluster[3].replica.reads.release_lease()
    else:
        cluster[3].restart()
        cluster.tick(2)
        assert not obtains(cluster)
    cluster[3].replica.receive(grants[0])
    assert not cluster[3].replica.can_read()


def test_a_delayed_release_does_not_end_a_later_lease(cluster: Replicas) -> None:
    releases = hold_back(cluster, MessageType.LEASE_RELEASE)
    cluster[3].replica.reads.release_lease()
    assert obtains(cluster)
    cluster[1].replica.receive(releases[0])
    assert holders(cluster) == {3}


def test_a_removed_holder_stops_reading_and_delays_no_commit(cluster: Replicas) -> None:
    remove(cluster, 3)
    cluster.settle()
    results = cluster[1].propose(b"a")
    cluster.settle()
    assert results
    assert not obtains(cluster)


# --- changes of the leader ---


def test_a_lease_ends_with_the_leaders_own() -> None:
    cluster = led(5)
    cluster.cut = {2, 4, 5}
    cluster.now_ns += LEASE_NS // 2
    assert obtains(cluster)
    cluster.now_ns += LEASE_NS // 2
    assert not obtains(cluster)


def test_a_deposed_leader_does_not_vote_while_its_leases_run(cluster: Replicas) -> None:
    raft = cluster[1].raft
    raft.step(Message(MessageType.APP_RESP, 1, 2, raft.term + 1))
    assert raft.role is Role.FOLLOWER
    request = Message(MessageType.VOTE, 1, 3, raft.term + 1, raft.term, 10**6)
    raft.step(request)
    assert raft.vote != 3
    for _ in range(ELECTION_TICKS):
        raft.tick()
    raft.step(request)
    assert raft.vote == 3


def test_a_transfer_recalls_the_leases_and_takes_no_time(cluster: Replicas) -> None:
    cluster[1].replica.transfer_leader(2)
    cluster[1].replica.pump()
    cluster.settle()
    assert cluster[2].raft.role is Role.LEADER
    assert not cluster[3].replica.can_read()
    assert obtains(cluster)


@pytest.mark.parametrize("how", ["transfer", "removal"])
def test_a_successor_waits_for_a_holder_that_misses_the_recall(cluster: Replicas, how: str) -> None:
    hold_back(cluster, MessageType.LEASE_RECALL)
    if how == "transfer":
        cluster[1].replica.transfer_leader(2)
    else:
        remove(cluster, 1)
    cluster.tick(LEASE_TICKS)
    assert cluster[1].raft.role is Role.LEADER
    cluster.tick()
    assert cluster[2].raft.role is Role.LEADER


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_restarted_only_voter_waits_for_its_learner_or_for_the_end_of_its_lease(is_cut_off: bool) -> None:
    cluster = led(1, learners=(3,))
    assert obtains(cluster)
    cluster.cut = {3} if is_cut_off else set()
    cluster[1].restart()
    assert cluster[1].raft.campaign()
    results = cluster[1].propose(b"a")
    cluster.settle()
    assert cluster[3].replica.can_read() is is_cut_off
    assert bool(results) is not is_cut_off
    cluster.tick(ELECTION_TICKS)
    assert results
