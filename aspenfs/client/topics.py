"""Publishes to a topic, reads it, and receives from it as a member of a group, with retries.

Messages have their wire form (`features/topics/service/rpc.py`). `Topic` in `api.py` is the public face.
"""

import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from aspenfs import errors
from aspenfs.client.connection import ControlResponse, Reconnecting, retried
from aspenfs.limits import CHUNK_BYTES_MAX, TOPIC_BATCH_MESSAGES_MAX, TOPIC_INLINE_BYTES_MAX

Received = dict[str, Any]  # a message as the control socket has it
_ENDLESS: Final = 1 << 62  # beyond every offset
_RENEW_S_MAX: Final = 10.0


class TopicConnection(Reconnecting, Protocol):
    """A `ControlClient`, or what stands in for one on a host without a node."""

    def call(self, method: str, **params: Any) -> ControlResponse: ...

    def number_messages(self, count: int) -> tuple[bytes, int]: ...


class TopicClient:
    """A client for one topic that retries requests while the cluster has no leader or the daemon restarts.

    `waits` is that of `retried`. `note` gets a sentence about each outage and each loss
    of messages.
    """

    wait_ms_max = 1_000

    def __init__(
        self,
        client: TopicConnection,
        topic: str,
        waits: Callable[[], bool] = lambda: False,
        *,
        note: Callable[[str], object] = lambda _: None,
    ) -> None:
        self._client = client
        self.topic = topic
        self._waits = waits
        self.note = note
        self.wait_ms = int(min(self.wait_ms_max, client.timeout_s * 500))  # for messages, in one request

    def call(self, method: str, **params: Any) -> ControlResponse:
        return self._call(method, topic=self.topic, **params)

    def _call(self, method: str, **params: Any) -> ControlResponse:
        return retried(
            self._client,
            partial(self._client.call, f"topic.{method}", **params),
            waits=self._waits,
            on_outage=lambda error: self.note(f"{error}; trying again"),
        )

    def check_exists(self) -> None:
        """Raises NotFound if there is no such topic."""
        self.call("show")

    def publish(
        self, messages: Iterable[Mapping[str, Any]], producer: bytes, sequence: int, delay_ms: int = 0
    ) -> Any:
        """Publishes messages in one request, after uploading the large payloads. The topic recognises a
        repetition by `producer` and `sequence`.
        """
        wire = list(map(self._uploaded, messages))
        delay = {"delay_ms": delay_ms} if delay_ms else {}  # the field rules out the daemon's quick path
        return self.call("publish", messages=wire, producer=producer, sequence=sequence, **delay).result

    def _uploaded(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        payload = message["payload"]
        upload = b""
        if len(payload) <= TOPIC_INLINE_BYTES_MAX:
            return message
        for offset in range(0, len(payload), CHUNK_BYTES_MAX):
            data = payload[offset : offset + CHUNK_BYTES_MAX]
            upload = self.call("upload", data=data, upload=upload, offset=offset).result
        return {**message, "payload": b"", "upload": upload}

    def payload(self, message: Received) -> bytes:
        """Returns a message's payload, and downloads a large one. Raises NotFound if retention has removed
        it.
        """
        if not message["upload"]:
            return bytes(message["payload"])
        return b"".join(self._call("download", upload=message["upload"]).items)

    def read(
        self,
        shown: Received,
        offsets: list[int | None],
        *,
        follow: bool,
        count: int = 0,
        after_batch: Callable[[], None] = lambda: None,
    ) -> Iterator[Received]:
        """Yields a topic's messages from `offsets` on, one offset for each partition; None skips that
        partition.

        It stops at the ends in `shown`, the result of `topic.show`, unless `follow` is set, and after `count`
        messages unless that is 0.
        """
        ends = [_ENDLESS if follow else partition["end"] for partition in shown["partitions"]]
        left = count or _ENDLESS
        wait_ms = self.wait_ms if follow else 0
        while left:
            offsets = [None if at is None or at >= end else at for at, end in zip(offsets, ends, strict=True)]
            limit = min(left, TOPIC_BATCH_MESSAGES_MAX)
            messages = self.call("read", offsets=offsets, limit=limit, wait_ms=wait_ms, id=shown["id"]).result
            if not messages and not follow:
                for partition, (at, end) in enumerate(zip(offsets, ends, strict=True)):
                    if at is not None:
                        self._note_removed(partition, at, end)
                return
            for message in messages:
                partition = message["partition"]
                offset = message["offset"]
                if offset != offsets[partition]:
                    self._note_removed(partition, offsets[partition], offset)
                offsets[partition] = offset + 1
                yield message
            left -= len(messages)
            after_batch()

    def _note_removed(self, partition: int, first: int, end: int) -> None:
        self.note(f"partition {partition}: retention removed {first} to {end - 1}")

    def open_group(self, group: str) -> dict[str, Any]:
        """Returns the description of a group, which it creates if it is missing.

        In a queue it creates only the first group: a mistyped name would run all jobs again, and keep them.
        """
        topic = self.call("show").result
        if group not in topic["groups"]:
            if topic.get("queue") and topic["groups"]:
                raise errors.NotFound(
                    f"the queue {self.topic} has no group {group!r}, only {', '.join(topic['groups'])}: "
                    f"`aspen topic group create {self.topic} {shlex.quote(group)}` adds one"
                )
            try:
                with suppress(errors.AlreadyExists):
                    self.call("create_group", group=group)
            except errors.AccessDenied:
                raise errors.AccessDenied(
                    f"topic {self.topic} has no group {group!r}, and only root and the daemon's user can "
                    f"create one: `aspen topic group create {self.topic} {shlex.quote(group)}`"
                ) from None
        return dict(self.call("groups", group=group).items[0])


def member_name() -> str:
    host = re.sub("[^A-Za-z0-9-]", "_", os.uname().nodename)
    return f"{host}-{os.getpid()}-{os.urandom(2).hex()}"  # containers share names and pids


def renewal_period_s(described: Mapping[str, Any]) -> float:
    """Returns the time between two calls of `GroupConsumer.renew` for a group."""
    return float(min(described["timeout_ms"] / 3000, _RENEW_S_MAX))


class GroupConsumer:
    """One consumer of a group. `name` is its member name in a partitioned group, and empty in a competing
    one.
    """

    def __init__(self, topic: str, group: str, name: str) -> None:
        self._topic = topic
        self._group = group
        self._name = name
        self._member = 0
        self.held: list[str] = []  # ids; replaced, never changed, because the renewing thread reads it

    def receive(self, link: TopicClient, limit: int, wait_ms: int) -> list[Received]:
        """Returns the next messages, which count as held until `let_go`. Joins the group if necessary."""
        group = self._group
        if self._name and not self._member:
            self._member = link.call("join", group=group, name=self._name).result
        try:
            answer = link.call("receive", group=group, limit=limit, wait_ms=wait_ms, member=self._member)
        except errors.Stale:
            self._member = 0
            if self._name in link.call("groups", group=group).items[0]["members"]:
                raise errors.Stale(
                    f"another consumer has joined as {self._name}: give each consumer its own --name"
                ) from None
            link.note(f"the session of {self._name} has expired; joining again")
            return []
        if answer.result:
            self.note_gap(link)
        elif answer.items:  # by HTTP, the first message has the count
            self._note_removed(link, answer.items[0].get("gap", 0))
        self.held = [message["id"] for message in answer.items]
        return answer.items

    def let_go(self) -> None:
        self.held = []

    def note_gap(self, link: TopicClient) -> None:
        with suppress(errors.NotSupported):  # by a login
            self._note_removed(link, link.call("report_gap", group=self._group).result)

    def _note_removed(self, link: TopicClient, count: int) -> None:
        if count:
            link.note(
                f"gap: retention removed {count} of the messages of {self._topic} before group "
                f"{self._group} had handled them; `aspen topic set` keeps more"
            )

    def renew(self, client: TopicConnection) -> None:
        """Renews the session, or the ack deadlines of the held messages. Another thread calls it."""
        if member := self._member:
            with suppress(errors.Stale):
                client.call("topic.heartbeat", topic=self._topic, group=self._group, member=member)
        elif held := self.held:
            client.call("topic.extend", topic=self._topic, group=self._group, ids=held)

    def leave(self, client: TopicConnection) -> None:
        member = self._member
        self._member = 0
        self.held = []
        if member:
            with suppress(errors.AspenError):  # its session ends by itself
                client.call("topic.leave", topic=self._topic, group=self._group, member=member)
