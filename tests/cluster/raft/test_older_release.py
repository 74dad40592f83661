"""Messages that only release 0.1.0 sends: HELD, and the request for it."""

from aspenfs.cluster.raft.messages import MessageType, from_wire
from tests.cluster.raft.replicas import Replicas


def test_an_append_that_requests_held_is_acknowledged_after_its_sync() -> None:
    cluster = Replicas(2)
    leader, follower = cluster.elect(), cluster[2]
    leader.propose(b"lock")
    follower.replica.receive(cluster.sent.pop()._replace(context=b"held"))
    follower.replica.pump()
    assert not cluster.sent
    follower.sync()
    assert [(one.type, one.index) for one in cluster.sent] == [(MessageType.APP_RESP, leader.raft.last_index)]


def test_held_is_decoded_and_commits_nothing() -> None:
    cluster = Replicas(2)
    leader = cluster.elect()
    results = leader.propose(b"lock")
    leader.sync()
    term, index = leader.raft.term, leader.raft.last_index
    leader.replica.receive(from_wire([16, 1, 2, term, 0, index, 0, [], False, 0, b"", None]))
    leader.replica.pump()
    assert not results
    cluster.settle()
    assert results == [index]
