"""Open files that return a stored message, or the next message of a group."""

import contextlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import MessageDelivery, StoredMessage
from aspenfs.features.topics.tree.layout import TopicPath
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.seams import Clock
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.tree import OpenFile

_RETRY_S: Final = 0.1


class PayloadFile(OpenFile):
    """An open stored message. A large payload is read from its chunks on demand, and never as a whole."""

    direct_io = True

    def __init__(self, topics: Topics, chunks: RefcountedChunks, message: StoredMessage) -> None:
        self._store = topics.store
        self._chunks = chunks
        self._message = message

    @override
    def describe(self) -> tuple[()]:
        return ()  # the inode names the message

    @override
    async def read(self, offset: int, size: int) -> bytes:
        end = min(offset + size, self._message.size)
        if not self._message.upload or offset >= end:
            return self._message.inline[offset:end]
        row = self._store.get(rows.UPLOAD + self._message.upload)
        if row is None:
            raise errors.Stale("the message was removed while it was read")
        digests = list(rows.digests(row.value))
        parts = []
        while offset < end:
            index, start = divmod(offset, CHUNK_BYTES_MAX)
            length = min(end - offset, CHUNK_BYTES_MAX - start)
            parts.append(await self._chunks.read(digests[index], start, length))
            offset += length
        return b"".join(parts)


class NextFile(OpenFile):
    """A group's open file `next`. It returns one delivery: its id on a line, then the payload.

    The first read or poll requests the message, because a signal cannot end an open(2) that waits. The
    request runs in a task of its own, so a read that is interrupted and repeated gets the same delivery.
    `leasing` has the signals of all such requests of the mount. `opener` and `check` are as in `LineFile`.
    """

    direct_io = endless = is_generated = True

    def __init__(
        self,
        topics: Topics,
        chunks: RefcountedChunks,
        place: TopicPath,
        leasing: set[Signal],
        opener: Sequence[int],
        check: Callable[[], None],
    ) -> None:
        if topics.group(place.topic, place.group)[0].is_partitioned:
            raise errors.NotSupported(
                "cannot read a partitioned group through the mount: use `aspen topic consume`"
            )
        self._topics = topics
        self._chunks = chunks
        self._place = place
        self._check = check
        self._delivery: MessageDelivery | None = None
        self._leasing: Signal | None = None  # while the request for a message runs
        self._failure: Exception | None = None
        self._head = b""  # the lines before the payload
        self._position = 0  # of the next read, in those lines and the payload
        self._all_leasing = leasing
        self._opener = opener

    @override
    def describe_privately(self) -> dict[str, Any]:
        return {"opener": self._opener, "delivery": self._delivery, "head": self._head, "at": self._position}

    def resume(self, description: Mapping[str, Any]) -> None:
        self._head = description["head"]
        self._position = description["at"]
        if description["delivery"] is not None:
            receipt, attempt, message, token = description["delivery"]
            self._delivery = MessageDelivery(receipt, attempt, StoredMessage(*message), token)

    async def _head_of(self, delivery: MessageDelivery) -> bytes:
        """Returns the lines before the payload."""
        return f"{delivery.id}\n".encode()

    def _can_lease(self) -> bool:
        self._check()
        self._place.find(self._topics)
        group, lanes = self._topics.group(self._place.topic, self._place.group)
        return group.can_deliver([lane.end for lane in lanes])

    async def _lease(self, done: Signal) -> None:
        try:
            deliveries = await self._topics.receive(self._place.topic, self._place.group)
            self._place.find(self._topics)
            if deliveries:
                self._head = await self._head_of(deliveries[0])
                self._delivery = deliveries[0]
        except Exception as error:  # the reader raises it
            self._failure = error
        finally:
            self._leasing = None
            self._all_leasing.remove(done)
            done.set()

    @override
    async def prepare_read(self) -> bool:
        if self._delivery is None and self._leasing is None and self._can_lease():
            done = self._leasing = self._topics.host.event()
            self._all_leasing.add(done)
            self._failure = None
            self._topics.host.spawn(lambda: self._lease(done))
        if self._leasing is not None:
            await self._leasing.wait()
            if self._failure is not None:
                raise self._failure
        return self._delivery is not None

    @override
    async def wait_readable(self) -> None:
        while True:
            with contextlib.suppress(errors.NoQuorum, errors.NotLeader):  # a worker outlasts an outage
                if await self.prepare_read():
                    return
            timeout_s = _RETRY_S if self._can_lease() else math.inf
            await self._topics.changed(self._place.topic, timeout_s, self._place.group)

    @override
    async def read(self, offset: int, size: int) -> bytes:
        assert self._delivery is not None
        data = self._head[self._position : self._position + size]
        payload = PayloadFile(self._topics, self._chunks, self._delivery.message)
        data += await payload.read(max(self._position - len(self._head), 0), size - len(data))
        self._position += len(data)
        return data


class ReceiveFile(NextFile):
    """A group's open file `receive`, which is like `next` with a line of JSON after the id.

    It is empty if no message comes in time. A delivery that was requested in time is awaited; otherwise it
    would reach nobody and count as failed.
    """

    def __init__(
        self,
        topics: Topics,
        chunks: RefcountedChunks,
        place: TopicPath,
        leasing: set[Signal],
        opener: Sequence[int],
        check: Callable[[], None],
        clock: Clock,
    ) -> None:
        super().__init__(topics, chunks, place, leasing, opener, check)
        self._clock = clock
        self._deadline_ns = clock.monotonic_ns() + place.number * 1_000_000
        self._is_empty = False

    @override
    def describe_privately(self) -> dict[str, Any]:
        return super().describe_privately() | {"deadline_ns": self._deadline_ns, "is_empty": self._is_empty}

    @override
    def resume(self, description: Mapping[str, Any]) -> None:
        super().resume(description)
        self._deadline_ns = description["deadline_ns"]
        self._is_empty = description["is_empty"]

    @override
    async def _head_of(self, delivery: MessageDelivery) -> bytes:
        gap = 0
        with contextlib.suppress(errors.ClusterError):  # a later delivery reports it
            gap = await self._topics.report_gap(self._place.topic, self._place.group)
        return f"{delivery.id}\n{json.dumps(delivery.facts(gap))}\n".encode()

    def _left_s(self) -> float:
        return max(0, self._deadline_ns - self._clock.monotonic_ns()) / 1e9

    @override
    async def prepare_read(self) -> bool:
        if self._is_empty or await super().prepare_read():
            return True
        self._is_empty = self._leasing is None and not self._left_s()
        return self._is_empty

    @override
    async def wait_readable(self) -> None:
        while not await self.prepare_read():
            timeout_s = min(self._left_s(), _RETRY_S if self._can_lease() else math.inf)
            await self._topics.changed(self._place.topic, timeout_s, self._place.group)

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return b"" if self._is_empty else await super().read(offset, size)
