"""The store of a leader whose follower is played by the test."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs.cluster.raft.configuration_changes import ChangeKind, ConfigurationChange, MemberChange
from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.cluster.store.node_store import NodeStore
from tests.support.cluster.driver import open_store


def propose(store: NodeStore, kind: ChangeKind, node: int) -> None:
    store.consensus.replica.change_configuration(ConfigurationChange((MemberChange(kind, node),)))
    store.consensus.wake()
    store.pipeline.sync_now()


def acknowledge(store: NodeStore) -> None:
    consensus = store.consensus
    store.pipeline.sync_now()
    consensus.receive(2, [Message(MessageType.APP_RESP, 1, 2, consensus.term, index=consensus.last_index)])


@pytest.fixture
def store(tmp_path: Path) -> Iterator[NodeStore]:
    """Voters 1 and 2, and the learner 3. None has a row."""
    with closing(open_store(tmp_path)) as store:
        trio.run(store.checkpoint)  # a leader changes no members before an entry of its term is committed
        store.pipeline.sync_now()
        propose(store, ChangeKind.ADD_LEARNER, 3)
        propose(store, ChangeKind.ADD_VOTER, 2)
        acknowledge(store)
        assert store.consensus.configuration[:3] == ((1, 2), (), (3,))
        yield store
