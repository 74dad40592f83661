"""A message of a job under a file lock is published only while its host's locks last."""

import pytest

from aspenfs import errors
from aspenfs.features.topics.core.model import TopicMessage
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import EQUAL, compare_create_revision, delete, put
from aspenfs.vfs.locks.check import guarded
from tests.support.topics.lone_node import alone

SESSION = b"f/session"


@alone
async def test_the_leader_refuses_a_message_whose_session_has_ended(node, topics):
    await node.store.require_level(levels.FENCED_MESSAGES)
    await topics.create("jobs")
    began = await node.store.txn([], [put(SESSION, b"")])
    with guarded(lambda: [compare_create_revision(SESSION, EQUAL, began.revision)]):
        assert topics.may_publish_late()
        await topics.publish("jobs", [TopicMessage(b"in time")])
        await node.store.txn([], [delete(SESSION)])
        with pytest.raises(errors.NoQuorum):
            await topics.publish("jobs", [TopicMessage(b"late")])
    assert [list(place) for place in await topics.publish("jobs", [TopicMessage(b"next")])] == [[0, 1]]
