"""Changes of members that do not go through. Node 1 is a real store that leads; the test plays node 2.

The store does not tick and time is virtual, so leadership changes only by the test's messages.
"""

import logging
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.cluster.members import manager
from aspenfs.cluster.members.manager import Act, MemberManager
from aspenfs.cluster.members.peer_service import DeferredPeers
from aspenfs.cluster.raft.configuration_changes import ChangeKind
from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.host.state_directory.refusals import REMOVED
from aspenfs.state_machine import levels
from tests.cluster.store.lone_leader import acknowledge, propose
from tests.cluster.store.lone_leader import store as store
from tests.support.cluster.chunk_cluster import run


def depose(store: NodeStore) -> None:
    store.consensus.receive(2, [Message(MessageType.HEARTBEAT, 1, 2, store.consensus.term + 1)])


def test_a_change_without_a_majority_is_sent_and_times_out(store: NodeStore) -> None:
    store.consensus.connect(network := Mock())
    with pytest.raises(errors.NoQuorum, match="not reached a quorum yet"):
        run(lambda: MemberManager(store, store.consensus).demote(2))
    assert [call[0] for call in network.mock_calls[-2:]] == ["send", "flush"]


def test_a_change_waits_for_the_one_before(store: NodeStore) -> None:
    async def main() -> None:
        propose(store, ChangeKind.ADD_LEARNER, 4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(MemberManager(store, store.consensus).remove, 3)
            for _ in range(2):
                await trio.sleep(1)
                acknowledge(store)

    run(main)
    assert store.consensus.configuration.learners == (4,)


@pytest.mark.parametrize(("act", "node"), [("promote", 3), ("demote", 2), ("remove", 3)])
@pytest.mark.parametrize("fate", ["undecided", "overwritten", "committed"])
def test_a_change_succeeds_only_if_the_next_leader_commits_it(
    store: NodeStore, act: Act, node: int, fate: str
) -> None:
    consensus = store.consensus
    term, before = consensus.term, consensus.configuration

    async def take_over() -> None:
        await wait_all_tasks_blocked()
        kept = consensus.last_index - (fate == "overwritten")
        commit = 0 if fate == "undecided" else kept + 1
        first = Entry(term + 1, kept + 1, EntryKind.NORMAL, b"")
        consensus.receive(2, [Message(MessageType.APP, 1, 2, term + 1, term, kept, commit, [first])])
        store.pipeline.sync_now()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_over)
            await getattr(MemberManager(store, consensus), act)(node)

    if fate == "committed":
        run(main)
    else:
        with pytest.RaisesGroup(errors.NotLeader):
            run(main)
    assert (consensus.configuration != before) == (fate == "committed")


def test_a_learner_that_lags_is_not_promoted(store: NodeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "LEARNER_LAG_MAX", 1)
    with pytest.raises(errors.Busy, match="not caught up"):
        run(lambda: MemberManager(store, store.consensus).promote(3))


def test_a_leader_whose_voters_are_silent_is_not_removed(store: NodeStore) -> None:
    while store.consensus.progress()[2].active:
        store.consensus.replica.tick()
    with pytest.raises(errors.Busy, match="no other voter"):
        run(lambda: MemberManager(store, store.consensus, Mock(connected=lambda: {2})).remove(1))


def test_a_failed_handover_is_logged_and_lets_the_node_stop(
    store: NodeStore, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    run(MemberManager(store, store.consensus).step_down)
    assert "not handed over" in caplog.text


def test_a_follower_without_a_network_changes_nothing(store: NodeStore) -> None:
    depose(store)
    with pytest.raises(errors.NotLeader, match="try again"):
        run(lambda: MemberManager(store, store.consensus).change("promote", 3))
    with pytest.raises(errors.PeerUnreachable, match="no cluster network"):
        run(lambda: MemberManager(store, store.consensus, DeferredPeers()).change("promote", 3))


def test_only_the_removal_of_this_node_is_repeated_after_a_lost_connection(store: NodeStore) -> None:
    depose(store)
    request, lost = AsyncMock(), errors.PeerUnreachable("lost")
    follower = MemberManager(store, store.consensus, Mock(request=request))
    request.side_effect = [lost, lost, errors.PeerUnreachable("removed", REMOVED, 1)]
    with pytest.raises(errors.PeerUnreachable, match="lost"):
        run(lambda: follower.change("remove", 3))
    run(lambda: follower.change("remove", 1))
    request.side_effect = lost
    with pytest.raises(errors.PeerUnreachable, match="lost"):
        run(lambda: follower.change("remove", 1))


def test_a_feature_fails_if_its_level_is_not_raised_in_time(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "barrier", AsyncMock())  # the majority is lost right after it
    with pytest.raises(errors.NoQuorum, match="not in force yet"):
        run(lambda: store.require_level(levels.KNOWN))
