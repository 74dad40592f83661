"""Files that show a fixed text, a stored message, or the next message of a group."""

import contextlib
import math
from typing import Final

from aspenfs import errors
from aspenfs.events.topics import rows
from aspenfs.events.topics.model import Delivery, Stored
from aspenfs.events.topics.ports import Chunks
from aspenfs.events.topics.service import Topics
from aspenfs.kv.watch import Signal
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.vfs.tree import OpenFile
from aspenfs.views.topics.places import Place

_RETRY_S: Final = 0.1


class Text(OpenFile):
    direct_io = True

    def __init__(self, content: bytes) -> None:
        self._content = content

    async def read(self, offset: int, size: int) -> bytes:
        return self._content[offset : offset + size]


class Payload(OpenFile):
    """A large payload is read from its chunks, so an open file holds none of it."""

    direct_io = True

    def __init__(self, topics: Topics, chunks: Chunks, message: Stored) -> None:
        self._store, self._chunks, self._message = topics.store, chunks, message

    async def read(self, offset: int, size: int) -> bytes:
        end = min(offset + size, self._message.size)
        if not self._message.upload or offset >= end:
            return self._message.inline[offset:end]
        row = self._store.get(rows.UPLOAD + self._message.upload)
        if row is None:
            raise errors.Stale("the message was removed while it was read")
        digests, parts = list(rows.digests(row.value)), []
        while offset < end:
            index, start = divmod(offset, CHUNK_BYTES_MAX)
            length = min(end - offset, CHUNK_BYTES_MAX - start)
            parts.append(await self._chunks.read(digests[index], start, length))
            offset += length
        return b"".join(parts)


class Next(OpenFile):
    """One delivery: its id on a line, then the payload.

    The first read or poll takes the lease, because a signal cannot end an open(2) that waits. The request
    runs in a task of its own, so a read that is interrupted and repeated gets the same lease.
    """

    direct_io = endless = True

    def __init__(self, topics: Topics, chunks: Chunks, place: Place) -> None:
        if topics.group(place.topic, place.group)[0].is_partitioned:
            raise errors.NotSupported("a partitioned group needs members: use `aspen topic consume`")
        self._topics, self._chunks, self._place = topics, chunks, place
        self._delivery: Delivery | None = None
        self._leasing: Signal | None = None
        self._failure: Exception | None = None
        self._position = 0

    def _can_lease(self) -> bool:
        self._place.find(self._topics)
        group, lanes = self._topics.group(self._place.topic, self._place.group)
        return group.can_lease([lane.end for lane in lanes])

    async def _lease(self, done: Signal) -> None:
        try:
            found = await self._topics.receive(self._place.topic, self._place.group)
            self._place.find(self._topics)
            self._delivery = found[0] if found else None
        except Exception as error:  # the reader raises it
            self._failure = error
        finally:
            self._leasing = None
            done.set()

    async def prepare_read(self) -> bool:
        if self._delivery is None and self._leasing is None and self._can_lease():
            done = self._leasing = self._topics.host.event()
            self._failure = None
            self._topics.host.spawn(lambda: self._lease(done))
        if self._leasing is not None:
            await self._leasing.wait()
            if self._failure is not None:
                raise self._failure
        return self._delivery is not None

    async def wait_readable(self) -> None:
        while True:
            with contextlib.suppress(errors.NoQuorum, errors.NotLeader):  # a worker outlasts an outage
                if await self.prepare_read():
                    return
            timeout_s = _RETRY_S if self._can_lease() else math.inf
            await self._topics.changed(self._place.topic, timeout_s, self._place.group)

    async def read(self, offset: int, size: int) -> bytes:
        assert self._delivery is not None
        head = f"{self._delivery.id}\n".encode()
        data = head[self._position : self._position + size]
        payload = Payload(self._topics, self._chunks, self._delivery.message)
        data += await payload.read(max(self._position - len(head), 0), size - len(data))
        self._position += len(data)
        return data
