"""Packs chunks from this node's disk into objects, in the order in which they were written, and uploads them.

An object is uploaded when it is full, when a writer waits for one of its chunks, or after LINGER_S. The queue
is in memory only; after a restart the leader finds the lost entries (`backlog.py`).

A chunk that no row references stays in the bucket only for a *grace period*. Uploading the chunk begins that
period, and so does *renewing* one that is there already.

A chunk that is written anew and was not cached is uploaded even if it has a location. So copying a file from
a backup restores it after its object was lost. If the target belongs to another cluster, the writer instead
moves such a chunk to the disks, about a second later. Both lists are in memory, and a daemon that ends in
order finishes the second one. Otherwise the chunk keeps its old location.
"""

import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.objects.catalog import TRANSIENT_ERRORS, ObjectCatalog
from aspenfs.chunks.replication.push import FRESH_NS
from aspenfs.host.loop import recurring
from aspenfs.limits import (
    CHUNK_FACTS_MAX,
    OBJECT_BYTES,
    OBJECT_CHUNKS_MAX,
    OBJECT_QUEUE_MAX,
    OBJECT_UPLOADS_MAX,
    OBJECT_WAIT_S,
)

logger = logging.getLogger(__name__)

LINGER_S: Final = 1.0
RETRY_S: Final = 1.0  # after a failure; the bucket has retried with its own pauses before
_BUFFERED_BYTES_MAX: Final = OBJECT_UPLOADS_MAX * OBJECT_BYTES  # further queued chunks are read from disk


@dataclass(slots=True)
class _PendingChunk:
    """A chunk that is queued, or part of an upload in flight."""

    length: int
    is_forced: bool = False  # it is uploaded although the target has it
    is_urgent: bool = False  # a writer waits for it
    due_at: float = math.inf  # the end of its LINGER_S
    buffer: bytes = b""  # its data, which saves reading it again; empty if that is only on disk


class ObjectUploader:
    """The queue of chunks to upload, and the task that uploads them. Methods belong to the loop's thread."""

    def __init__(
        self,
        catalog: ObjectCatalog,
        chunk_store: ChunkStore,
        is_wanted: Callable[[bytes], bool],
        now_ns: Callable[[], int],
    ) -> None:
        """`is_wanted` returns whether a chunk is referenced, or may still become so."""
        self._catalog = catalog
        self._chunks = chunk_store
        self._is_wanted = is_wanted
        self._now = now_ns
        self._queue: OrderedDict[bytes, _PendingChunk] = OrderedDict()  # by digest, the oldest first
        self._in_flight: set[bytes] = set()  # taken from the queue, until their upload has ended
        self._grace_began_ns: OrderedDict[bytes, int] = OrderedDict()  # by digest, the oldest first
        self._urgent_count = 0  # of the chunks in the queue
        self._buffered_bytes = 0
        self._wake = trio.Event()
        self._attempt_ended = trio.Event()  # set and replaced at the end of each upload
        self._succeeded_at = -math.inf
        self._busy_since = -math.inf
        self._in_flight_bytes = 0
        self.queued_bytes = 0
        self.failures = 0
        self.failure: errors.AspenError | None = None  # of the latest upload

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._queue or digest in self._in_flight

    @property
    def is_idle(self) -> bool:
        return not self._queue and not self._in_flight

    @property
    def waiting_bytes(self) -> int:
        return self.queued_bytes + self._in_flight_bytes

    @property
    def stalled_s(self) -> float:
        """The seconds for which chunks have been waiting without a successful upload."""
        return 0.0 if self.is_idle else trio.current_time() - max(self._busy_since, self._succeeded_at)

    @property
    def is_congested(self) -> bool:
        return len(self._queue) >= OBJECT_QUEUE_MAX

    @property
    def is_advancing(self) -> bool:
        """Whether an upload is making progress. On a slow link, one takes longer than OBJECT_WAIT_S."""
        catalog = self._catalog
        return (
            self.failure is None and catalog.can_upload and catalog.buckets.bucket(catalog.target).is_sending
        )

    def add(self, digest: bytes, data: bytes | None = None, *, again: bool = False) -> None:
        """Queues a local chunk, unless the queue is full. With `again`, even if the target has it."""
        if digest in self or self.is_congested:
            return
        is_at_target = self._catalog.is_at_target(digest)
        if is_at_target and not again:
            return
        length = self._chunks.length(digest) if data is None else len(data)
        chunk = _PendingChunk(length, is_forced=is_at_target)
        if data is not None and self._buffered_bytes + len(data) <= _BUFFERED_BYTES_MAX:
            chunk.buffer = data
            self._buffered_bytes += len(data)
        self._enqueue(digest, chunk)

    def _enqueue(self, digest: bytes, chunk: _PendingChunk) -> None:
        if self.is_idle:
            self._busy_since = trio.current_time()
        chunk.due_at = trio.current_time() + LINGER_S
        self._queue[digest] = chunk
        self.queued_bytes += chunk.length
        if len(self._queue) == 1 or self._is_due():  # with an empty queue, `run` has set no timer
            self._wake.set()

    # --- waiting ---

    async def ensure_durable(self, digests: Sequence[bytes]) -> bool:
        """Waits until the chunks are at the target, and will stay long enough to be referenced.

        It returns and raises like `wait_while`.
        """
        return await self.wait_while(self.may_expire, digests)

    async def wait_while(self, is_lacking: Callable[[bytes], bool], digests: Sequence[bytes]) -> bool:
        """Uploads or renews chunks until `is_lacking` is false for all.

        Returns False if the target takes no uploads.
        Raises BucketFull or BucketRefused after the next attempt, and any other failure after OBJECT_WAIT_S
        in which no upload has succeeded or advanced.
        """
        began = trio.current_time()
        earlier = self.failure
        while lacking := list(filter(is_lacking, digests)):
            if not self._catalog.can_upload:
                return False
            if any(digest in self for digest in lacking):  # they wait their turn, so any progress counts
                began = trio.current_time() if self.is_advancing else max(began, self._succeeded_at)
            if self.was_refused_since(earlier) or trio.current_time() > began + OBJECT_WAIT_S:
                timeout = errors.BucketUnavailable(
                    f"{len(lacking)} chunks are not uploaded after {OBJECT_WAIT_S} s"
                )
                raise (self.failure or timeout).with_traceback(None)
            to_renew: list[bytes] = []
            for digest in lacking:
                if digest in self or not self._catalog.is_at_target(digest):
                    self._prioritize(digest)
                elif len(to_renew) < OBJECT_CHUNKS_MAX:
                    to_renew.append(digest)
            if to_renew and await self._catalog.renew(to_renew):
                self._restart_grace(to_renew)
            else:
                with trio.move_on_after(RETRY_S):
                    await self.wait_for_attempt()
        return True

    async def wait_for_attempt(self) -> None:
        """Waits until the next upload ends, successfully or not."""
        await self._attempt_ended.wait()

    def was_refused_since(self, earlier: errors.AspenError | None) -> bool:
        """Whether an upload after the failure `earlier` has failed in a way that waiting will not cure."""
        failure = self.failure
        return failure is not earlier and isinstance(failure, (errors.BucketFull, errors.BucketRefused))

    def hurry(self) -> None:
        """Uploads the queued chunks now, without waiting for LINGER_S."""
        if self._queue:
            self._prioritize(next(reversed(self._queue)))

    def _prioritize(self, digest: bytes) -> None:
        """Makes a chunk's upload urgent, and queues the chunk if necessary."""
        if digest not in self and self._chunks.has(digest):
            self._enqueue(digest, _PendingChunk(self._chunks.length(digest)))
        chunk = self._queue.get(digest)  # None if it is in flight, or not on this disk
        if chunk is not None and not chunk.is_urgent:
            chunk.is_urgent = True
            self._urgent_count += 1
            self._wake.set()

    def may_expire(self, digest: bytes) -> bool:
        """Whether a chunk may expire soon, because this node has not uploaded or renewed it lately."""
        began_ns = self._grace_began_ns.get(digest)
        return began_ns is None or self._now() - began_ns > FRESH_NS

    def _restart_grace(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            self._grace_began_ns[digest] = self._now()
            self._grace_began_ns.move_to_end(digest)
        while len(self._grace_began_ns) > CHUNK_FACTS_MAX:
            self._grace_began_ns.popitem(last=False)

    # --- sending ---

    async def run(self) -> None:
        slots = trio.Semaphore(OBJECT_UPLOADS_MAX)
        async with trio.open_nursery() as nursery:
            while True:
                await slots.acquire()
                while not self._is_due():
                    self._wake = trio.Event()
                    with trio.move_on_at(self._due_at()):
                        await self._wake.wait()
                nursery.start_soon(self._upload, self._dequeue_batch(), slots)

    def _due_at(self) -> float:
        return next(iter(self._queue.values())).due_at if self._queue else math.inf

    def _is_due(self) -> bool:
        is_full = self.queued_bytes >= OBJECT_BYTES or len(self._queue) >= OBJECT_CHUNKS_MAX
        return is_full or self._urgent_count > 0 or trio.current_time() >= self._due_at()

    def _dequeue_batch(self) -> dict[bytes, _PendingChunk]:
        """Takes the chunks for the next object from the queue, and returns them by digest."""
        batch: dict[bytes, _PendingChunk] = {}
        size = 0
        while self._queue and size < OBJECT_BYTES and len(batch) < OBJECT_CHUNKS_MAX:
            digest, chunk = self._queue.popitem(last=False)
            batch[digest] = chunk
            size += chunk.length
            if chunk.is_urgent:
                self._urgent_count -= 1
        self.queued_bytes -= size
        self._in_flight_bytes += size
        self._in_flight.update(batch)
        return batch

    async def _upload(self, batch: dict[bytes, _PendingChunk], slots: trio.Semaphore) -> None:
        """Uploads one object. If that fails, its chunks return to the front of the queue."""
        is_done = False
        chunks = {}
        try:
            chunks = await self._load(batch)
            digests = list(chunks)  # `write` empties the dict
            is_done = not chunks or await self._catalog.write(chunks)
            if is_done and digests:
                self._restart_grace(digests)
                self._succeeded_at = trio.current_time()
                self.failure = None
                recurring.UPLOADS.succeeded("chunks")
        except TRANSIENT_ERRORS as error:
            chunks.clear()  # the error may keep this frame
            if self.failure is None:
                logger.info("uploads wait: %s", error)
            self.failure = error.with_traceback(None)
            self.failures += 1
            recurring.UPLOADS.failed(error, "chunks", has_condition=True)
            await trio.sleep(RETRY_S)
        if not is_done:
            for digest, chunk in reversed(batch.items()):
                chunk.is_urgent = False  # a writer that still waits prioritizes it again
                self._enqueue(digest, chunk)
                self._queue.move_to_end(digest, last=False)
        self._in_flight.difference_update(batch)  # only now, or `_enqueue` would take it for idle
        self._in_flight_bytes -= sum(chunk.length for chunk in batch.values())
        if self.is_idle:  # nothing is left to retry, so no later success would clear the failure
            self.failure = None
            recurring.UPLOADS.keep_only()
        slots.release()
        self._attempt_ended.set()
        self._attempt_ended = trio.Event()

    async def _load(self, batch: dict[bytes, _PendingChunk]) -> dict[bytes, bytes]:
        """Returns the data of the chunks in `batch` that still need uploading and are readable."""
        catalog = self._catalog
        chunks = {}
        for digest, chunk in batch.items():
            data = chunk.buffer
            chunk.buffer = b""
            self._buffered_bytes -= len(data)
            if not catalog.can_upload or (catalog.is_at_target(digest) and not chunk.is_forced):
                continue
            if chunk.is_urgent or self._is_wanted(digest):
                if not data:  # reading the disk blocks the loop, so other tasks run first
                    await trio.lowlevel.checkpoint()
                try:
                    chunks[digest] = data or self._chunks.read(digest)
                except (errors.NotFound, errors.StorageError) as error:
                    logger.info("chunk=%s is not uploaded from this disk: %s", digest.hex(), error)
        return chunks
