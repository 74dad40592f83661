"""topics/ without a kernel: its limits, and open files whose topic changes."""

import os
from unittest.mock import AsyncMock, Mock, patch

import pytest

from aspenfs import errors
from aspenfs.features.access.core.decision import unrestricted
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import INLINE_BYTES_MAX, TopicMessage
from aspenfs.features.topics.tree.tree import TopicPathKind, TopicsTree
from aspenfs.host.local_user import LocalUser, MountView
from aspenfs.vfs.locks.check import guarded
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Usage
from tests.support.topics.lone_node import Node, alone
from tests.support.trees.subject import Mounted, User

EXCHANGE = 2


async def mounted(node: Node) -> Mounted:
    """With the topic t and its group g."""
    at = Mounted(TopicsTree(node.topics, Mock(clock=node.clock, uid=0, gid=0, mount=Mount())))
    await at.mkdir(b"t")
    await at.mkdir(b"t/groups/g")
    return at


@alone
async def test_a_refused_call_changes_nothing(node: Node, topics: Topics) -> None:
    at = await mounted(node)
    await at.create(b"t/tmp/a", b"draft")
    revision = node.store.revision
    for call, error in (
        (lambda: at.mkdir(b"other", user=User(1000, 1000)), errors.AccessDenied),
        (lambda: at.rename(b"t/tmp/a", b"t/new/a", EXCHANGE), errors.InvalidArgument),
        (lambda: at.names(b"t/publish"), errors.NotADirectory),
        (lambda: at.tree.getattr(1 << 40), errors.Stale),
        (lambda: at.open(b"t/stream", os.O_RDONLY), errors.Overloaded),
    ):
        with patch("aspenfs.features.topics.tree.stream_file.STREAMS_MAX", 0), pytest.raises(error):
            await call()
    assert node.store.revision == revision


@alone
async def test_open_files_end_when_their_user_is_denied(node: Node, topics: Topics) -> None:
    subject, user = unrestricted(7, 7), User(7, 7)
    tree = TopicsTree(topics, Mock(clock=node.clock, uid=0, gid=0, mount=Mount()), lambda *_: subject)
    await topics.create("t", publishers=["all"], consumers=["all"])
    await topics.create_group("t", "g")
    at = Mounted(tree)
    inodes = [(await at.stat(b"t/" + name)).ino for name in (b"publish", b"stream", b"groups/g/next")]
    publish, stream, next_ = [await tree.open(ino, os.O_RDONLY, user) for ino in inodes]
    await publish.write(0, b"m\n")
    inherited = tree.reopen(inodes[0], publish.describe())
    subject = subject._replace(
        acl=Acl([AclPolicy.parse("p", 'path "topics/t/*" { capabilities = ["deny"] }')])
    )
    for use in (lambda: inherited.write(0, b"m\n"), lambda: stream.read(0, 1), next_.prepare_read):
        with pytest.raises(errors.AccessDenied, match="a policy denies"):
            await use()


@alone
async def test_a_deleted_topic_has_an_empty_directory_and_stale_messages(node: Node, topics: Topics) -> None:
    at = await mounted(node)
    await topics.publish("t", [TopicMessage(bytes(INLINE_BYTES_MAX + 1))])
    file, directory = await at.open(b"t/0/0", os.O_RDONLY), await at.stat(b"t")
    await topics.delete("t")
    await node.after(1000)
    assert at.tree.list_names(directory.ino, None, 9) == ([], None)
    with pytest.raises(errors.Stale):
        await file.read(0, 1)


@alone
async def test_a_failed_lease_fails_one_read_of_next(node: Node, topics: Topics) -> None:
    file = await (await mounted(node)).open(b"t/groups/g/next", os.O_RDONLY)
    await topics.publish("t", [TopicMessage(b"a")])
    with patch.object(topics, "receive", side_effect=errors.NoQuorum()), pytest.raises(errors.NoQuorum):
        await file.prepare_read()
    assert await file.prepare_read()


@alone
async def test_a_stream_refuses_a_seek_to_what_it_has_dropped(node: Node, topics: Topics) -> None:
    file = await (await mounted(node)).open(b"t/stream", os.O_RDONLY)
    await topics.publish("t", [TopicMessage(b"line")])
    with patch("aspenfs.features.topics.tree.stream_file._BEHIND_BYTES", 0):
        assert await file.read(0, 2) + await file.read(2, 2)
    with pytest.raises(errors.Stale):
        await file.read(0, 2)


@alone
async def test_a_mount_of_topics_alone_shows_the_space_of_the_disk(node: Node, topics: Topics) -> None:
    usage = Usage(4096, 100, 50, 0, 0)
    assert (
        await TopicsTree(
            topics, Mock(clock=node.clock, usage=lambda: usage, mount=Mock(ino_offset=0))
        ).statfs()
        == usage
    )


@alone
async def test_a_user_outside_the_publishers_has_no_way_to_publish(node: Node, topics: Topics) -> None:
    resources = Mock(clock=node.clock, uid=0, gid=0, mount=Mount(), users=MountView())
    at = Mounted(TopicsTree(topics, resources))
    user = User(7, 7)
    await topics.create("t")
    await at.create(b"t/tmp/a", b"draft")
    with pytest.raises(errors.AccessDenied):
        await at.tree.open((await at.stat(b"t/publish")).ino, os.O_WRONLY, user)
    with pytest.raises(errors.AccessDenied):
        await at.create(b"t/tmp/b", user=user)
    with pytest.raises(errors.AccessDenied):
        await at.tree.rename(*await at.place(b"t/tmp/a"), *await at.place(b"t/new/a"), 0, user)
    with pytest.raises(errors.AccessDenied, match="publish"):
        at.tree.require_open(LocalUser.of(7, 7), "t", TopicPathKind.PUBLISH)


@alone
async def test_messages_and_uploads_are_refused_inside_the_headroom(node: Node, topics: Topics) -> None:
    await topics.create("t")
    headroom = Mock(admit=AsyncMock(side_effect=errors.NoSpace("headroom")), has_room=lambda: False)
    with patch.object(topics._chunks, "headroom", headroom):
        with pytest.raises(errors.NoSpace):
            await topics.publish("t", [TopicMessage(b"m")])
        with pytest.raises(errors.NoSpace):
            await topics.upload("t", b"m")


@alone
async def test_a_job_that_has_lost_its_lock_cannot_begin_a_line(node: Node, topics: Topics) -> None:
    at = await mounted(node)
    publish = await at.tree.open((await at.stat(b"t/publish")).ino, os.O_WRONLY, User())
    with guarded(Mock(side_effect=errors.LockLost)), pytest.raises(errors.LockLost):
        await publish.write(0, b"half")
