"""Packs chunks from this node's disk into objects, in the order in which they were written, and uploads them.

An object is uploaded when it is full, when a writer waits for one of its chunks, or after LINGER_S. The queue
is in memory only; after a restart the leader finds the lost entries (`backlog.py`).

A chunk that is written anew and was not cached is uploaded even if it has a location. So copying a file from
a backup restores it after its object was lost. If the target belongs to another cluster, the writer instead
moves such a chunk to the disks, about a second later. Both lists are in memory, and a daemon that ends in
order finishes the second one. Otherwise the chunk keeps its old location.
"""

import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.objects.catalog import TRANSIENT_ERRORS, ObjectCatalog
from aspenfs.chunks.replication.push import FRESH_NS
from aspenfs.host import recurring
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
_HELD_BYTES_MAX: Final = OBJECT_UPLOADS_MAX * OBJECT_BYTES  # of queued chunks in memory; others are on disk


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
        self._queue: OrderedDict[bytes, tuple[int, float]] = OrderedDict()  # length, when it is due
        self._urgent: set[bytes] = set()  # queued, and waited for
        self._sending: set[bytes] = set()  # taken from the queue, until their upload has ended
        self._again: set[bytes] = set()  # to be uploaded although the target has them
        self._held: dict[bytes, bytes] = {}  # the data of queued chunks, which saves reading it again
        self._held_bytes = 0
        self._secured_ns: OrderedDict[bytes, int] = OrderedDict()  # when a chunk's grace period began
        self._wake = trio.Event()
        self._ended = trio.Event()  # set and replaced at the end of each upload
        self._succeeded_at = self._busy_since = -math.inf
        self.queued_bytes = self._sending_bytes = 0
        self.failures = 0
        self.failure: errors.AspenError | None = None  # of the latest upload

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._queue or digest in self._sending

    @property
    def is_idle(self) -> bool:
        return not self._queue and not self._sending

    @property
    def waiting_bytes(self) -> int:
        return self.queued_bytes + self._sending_bytes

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
        if self._catalog.is_at_target(digest):
            if not again:
                return
            self._again.add(digest)
        self._enqueue(digest, self._chunks.length(digest) if data is None else len(data))
        if data is not None and self._held_bytes + len(data) <= _HELD_BYTES_MAX:
            self._held[digest] = data
            self._held_bytes += len(data)

    def _enqueue(self, digest: bytes, length: int) -> None:
        if self.is_idle:
            self._busy_since = trio.current_time()
        self._queue[digest] = length, trio.current_time() + LINGER_S
        self.queued_bytes += length
        if len(self._queue) == 1 or self._is_due():
            self._wake.set()

    # --- waiting ---

    async def secure(self, digests: Sequence[bytes]) -> bool:
        """Waits until the chunks are at the target, and will stay long enough to be referenced.

        It returns and raises like `wait_while`.
        """
        return await self.wait_while(self.is_insecure, digests)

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
                late = errors.BucketUnavailable(
                    f"{len(lacking)} chunks are not uploaded after {OBJECT_WAIT_S} s"
                )
                raise (self.failure or late).with_traceback(None)
            # This hurries the uploads. The chunks that the target has already need only a renewal.
            stored = [digest for digest in lacking if not self._demand(digest)][:OBJECT_CHUNKS_MAX]
            if stored and await self._catalog.renew(stored):
                self._note_secured(stored)
            else:
                with trio.move_on_after(RETRY_S):
                    await self.wait_for_attempt()
        return True

    async def wait_for_attempt(self) -> None:
        """Waits until the next upload ends, successfully or not."""
        await self._ended.wait()

    def was_refused_since(self, earlier: errors.AspenError | None) -> bool:
        """Whether an upload after the failure `earlier` has failed in a way that waiting will not cure."""
        failure = self.failure
        return failure is not earlier and isinstance(failure, (errors.BucketFull, errors.BucketRefused))

    def hurry(self) -> None:
        """Uploads the queued chunks now, without waiting for LINGER_S."""
        if self._queue:
            self._demand(next(reversed(self._queue)))

    def _demand(self, digest: bytes) -> bool:
        """Makes a chunk's upload urgent, if this disk has it. Returns False if the target has it already."""
        if digest in self._sending or digest in self._urgent:
            return True
        if digest not in self._queue:
            if self._catalog.is_at_target(digest):
                return False
            if self._chunks.has(digest):
                self._enqueue(digest, self._chunks.length(digest))
        if digest in self._queue:
            self._urgent.add(digest)
            self._wake.set()
        return True

    def is_insecure(self, digest: bytes) -> bool:
        """Whether a chunk may expire soon, because this node has not uploaded or renewed it lately."""
        return digest not in self._secured_ns or self._now() - self._secured_ns[digest] > FRESH_NS

    def _note_secured(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            self._secured_ns[digest] = self._now()
            self._secured_ns.move_to_end(digest)
        while len(self._secured_ns) > CHUNK_FACTS_MAX:
            self._secured_ns.popitem(last=False)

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
                batch, urgent = self._take()
                nursery.start_soon(self._send, batch, urgent, slots)

    def _due_at(self) -> float:
        return next(iter(self._queue.values()))[1] if self._queue else math.inf

    def _is_due(self) -> bool:
        is_full = self.queued_bytes >= OBJECT_BYTES or len(self._queue) >= OBJECT_CHUNKS_MAX
        return is_full or bool(self._urgent) or trio.current_time() >= self._due_at()

    def _take(self) -> tuple[dict[bytes, int], set[bytes]]:
        """Dequeues the chunks for the next object. Returns their lengths by digest, and the urgent ones."""
        batch: dict[bytes, int] = {}
        size = 0
        while self._queue and size < OBJECT_BYTES and len(batch) < OBJECT_CHUNKS_MAX:
            digest, (length, _) = self._queue.popitem(last=False)
            batch[digest] = length
            size += length
        self.queued_bytes -= size
        self._sending_bytes += size
        self._sending.update(batch)
        urgent = self._urgent.intersection(batch)
        self._urgent -= urgent
        return batch, urgent

    async def _send(self, batch: dict[bytes, int], urgent: set[bytes], slots: trio.Semaphore) -> None:
        """Uploads one object. If that fails, its chunks return to the front of the queue."""
        is_done = False
        chunks = {}
        try:
            chunks = await self._load(batch, urgent)
            digests = list(chunks)  # `write` empties the dict
            is_done = not chunks or await self._catalog.write(chunks)
            if is_done and digests:
                self._note_secured(digests)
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
        if is_done:
            self._again.difference_update(batch)
        else:
            for digest in reversed(batch):
                self._enqueue(digest, batch[digest])
                self._queue.move_to_end(digest, last=False)
        self._sending.difference_update(batch)  # only now, or `_enqueue` would take it for idle
        self._sending_bytes -= sum(batch.values())
        if self.is_idle:
            self.failure = None
            recurring.UPLOADS.keep_only()
        slots.release()
        self._ended.set()
        self._ended = trio.Event()

    async def _load(self, batch: dict[bytes, int], urgent: set[bytes]) -> dict[bytes, bytes]:
        """Returns the data of the chunks in `batch` that still need uploading and are readable."""
        catalog = self._catalog
        chunks = {}
        for digest in batch:
            data = self._held.pop(digest, b"")
            self._held_bytes -= len(data)
            if not catalog.can_upload or (catalog.is_at_target(digest) and digest not in self._again):
                continue
            if digest in urgent or self._is_wanted(digest):
                if not data:
                    await trio.lowlevel.checkpoint()
                try:
                    chunks[digest] = data or self._chunks.read(digest)
                except (errors.NotFound, errors.StorageError) as error:
                    logger.info("chunk=%s is not uploaded from this disk: %s", digest.hex(), error)
        return chunks
