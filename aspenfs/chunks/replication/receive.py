"""Handles other nodes' requests about chunks: PUT, HAVE and GET.

A chunk is confirmed only once it is verified against its digest, durable, and pinned. A node without space
reports that, and does not count towards the majority.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from aspenfs import errors
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.replication import wire
from aspenfs.chunks.replication.pins import ChunkPins
from aspenfs.chunks.replication.wire import BATCH_BYTES_MAX, CHUNK_OVERHEAD, PutResult
from aspenfs.seams import PeerRequests

logger = logging.getLogger(__name__)


class ChunkReceiver:
    """Handles the PUT, HAVE and GET requests of peers."""

    def __init__(
        self,
        chunk_store: ChunkStore,
        pins: ChunkPins,
        sync: Callable[[], Awaitable[None]],
        has_room: Callable[[bytes], bool],
        damaged: Callable[[bytes], object],
    ) -> None:
        """`has_room` returns whether the chunk with this digest may be stored. `damaged` is called with the
        digest of each local chunk that turns out to be unreadable.
        """
        self._chunk_store = chunk_store
        self._pins = pins
        self._sync = sync
        self._has_room = has_room
        self._damaged = damaged
        self.received_bytes = self.served_bytes = 0

    def serve(self, peers: PeerRequests) -> None:
        peers.handle(wire.PUT, self.put)
        peers.handle(wire.HAVE, self.have)
        peers.handle(wire.GET, self.get)

    async def put(self, node: int, body: Any) -> list[int]:
        verdicts = []
        for digest, data in wire.chunks_of(body):
            verdicts.append(int(self._put(node, digest, data)))
            await trio.lowlevel.checkpoint()  # each one takes some 0.4 ms
        if PutResult.STORED in verdicts:
            await self._sync()
        return verdicts

    def _put(self, node: int, digest: bytes, data: bytes) -> PutResult:
        if digest_of(data) != digest:
            logger.error("node=%d sent bytes that do not match chunk %s", node, digest.hex())
            return PutResult.DAMAGED
        if not self._has_room(digest):
            return PutResult.FULL
        if not self._pins.add(digest):  # pin first, so that collection cannot remove it in between
            return PutResult.BUSY
        try:
            self._chunk_store.add(digest, data)
        except errors.NoSpace:
            return PutResult.FULL
        self.received_bytes += len(data)
        return PutResult.STORED

    async def have(self, node: int, body: Any) -> bytes:
        flags = bytearray()
        for digest in wire.digests_of(body):
            # Verify the data: the requester relies on this copy as if it had just sent it. A chunk from an
            # object store may be in memory only.
            is_here = self._pins.add(digest) and self._read(digest) is not None
            flags.append(is_here and self._chunk_store.has(digest))
            await trio.lowlevel.checkpoint()
        if any(flags):
            await self._sync()  # it may be in the page cache only
        return bytes(flags)

    async def get(self, node: int, body: Any) -> list[bytes | None]:
        answer: list[bytes | None] = []
        size = 0
        for digest in wire.digests_of(body):
            data = self._read(digest)
            size += CHUNK_OVERHEAD + len(data or b"")
            if size > BATCH_BYTES_MAX and answer:
                break
            answer.append(data)
            await trio.lowlevel.checkpoint()
        self.served_bytes += size
        return answer

    def _read(self, digest: bytes) -> bytes | None:
        try:
            return self._chunk_store.read(digest)
        except errors.NotFound:
            return None
        except errors.Corrupt as error:
            logger.warning("a chunk is damaged on this node: %s", error)
            self._damaged(digest)
            return None
