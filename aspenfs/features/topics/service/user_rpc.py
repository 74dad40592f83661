"""The methods `topic.*` of the users' socket. Each needs the right to open the matching file in topics/."""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.control.command import Call, Command, Handler
from aspenfs.control.shares import Allowance
from aspenfs.features.topics.core.producers import of_user
from aspenfs.features.topics.tree.layout import TopicPathKind
from aspenfs.features.topics.tree.tree import TopicsTree
from aspenfs.limits import NAME_BYTES_MAX

POLLS_MAX: Final = 256  # of all users; one publish may give each of them a full batch
USER_POLLS_MAX: Final = 64

_FILES: Final = {
    **dict.fromkeys(("list", "download"), TopicPathKind.ROOT),  # only a message names the id of its upload
    **dict.fromkeys(("show", "groups"), TopicPathKind.INFO),
    **dict.fromkeys(("publish", "upload"), TopicPathKind.PUBLISH),
    "read": TopicPathKind.STREAM,
    **dict.fromkeys(("receive", "report_gap", "jobs", "next_jobs"), TopicPathKind.RECEIVE),
    **dict.fromkeys(("ack", "join", "heartbeat", "leave"), TopicPathKind.ACK),
    "nack": TopicPathKind.NACK,
    "extend": TopicPathKind.EXTEND,
}


def with_users(commands: Mapping[str, Command], tree: TopicsTree) -> dict[str, Command]:
    """Returns `commands` with the handlers for the users' socket. Those that administer topics get none."""
    opened = dict(commands)
    polls = Allowance("waits for messages", USER_POLLS_MAX, POLLS_MAX)
    for name, kind in _FILES.items():
        command = commands[f"topic.{name}"]
        opened[f"topic.{name}"] = command._replace(for_users=_checked(command, tree, kind, polls))
    return opened


def _checked(command: Command, tree: TopicsTree, kind: TopicPathKind, polls: Allowance) -> Handler:
    async def handle(call: Call) -> Any:
        params = dict(call.params)
        topic = ""
        if kind is not TopicPathKind.ROOT:
            topic = params.get("topic", "")
            if type(topic) is not str:
                raise errors.InvalidArgument("the names of topics and groups must be strings")
            if not 0 < len(topic) <= NAME_BYTES_MAX:
                raise errors.NotFound(f"no topic {topic!r:.40}")
        if type(producer := params.get("producer")) is bytes and producer:
            # Under another's name, a high number would turn that producer's messages into duplicates.
            params["producer"] = of_user(call.uid, producer)
        group = "" if kind is TopicPathKind.STREAM else str(params.get("group", ""))[:NAME_BYTES_MAX]

        def check() -> None:
            tree.require_open(call.user, topic, kind, group)

        async def send(item: Any) -> None:
            check()
            await call.item(item)

        await tree.topics.store.barrier()
        await call.wait_room()
        check()
        if not command.lasting:
            return await command.handler(call.changed(params, send))
        polls.take(call.uid, 1)
        try:
            result = await command.handler(call.changed(params, send))
        finally:
            polls.give_back(call.uid, 1)
        check()  # the topic or its lists may have changed during the wait
        return result

    return handle
