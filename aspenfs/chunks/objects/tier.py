"""The object tier of a node: connects the parts of this package, and decides when callers wait for a store.

It implements `backends.ObjectTier` and the replicator's `RemoteTier`. Writers wait only when the
cache is full, and with upload=through in close(2) and fsync(2). Readers wait only for chunks that are not
cached.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.bucket import settings
from aspenfs.chunks.core import references
from aspenfs.chunks.core.locations import LOCATION_AT, Location, location_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.objects import generations, orphan_objects, rows
from aspenfs.chunks.objects.backlog import UploadBacklog
from aspenfs.chunks.objects.bypass import ReplicationBypass
from aspenfs.chunks.objects.cache import IDLE_S, DiskCache, DiskSize
from aspenfs.chunks.objects.catalog import ObjectCatalog
from aspenfs.chunks.objects.collector import ObjectCollector
from aspenfs.chunks.objects.losses import LostChunks
from aspenfs.chunks.objects.reader import UNREAD_S, ObjectReader
from aspenfs.chunks.objects.uploader import ObjectUploader
from aspenfs.chunks.replication.push import Recipients
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.host.loop import recurring
from aspenfs.limits import OBJECT_CHUNKS_MAX, OBJECT_GRACE_S, OBJECT_QUEUE_MAX, OBJECT_WAIT_S
from aspenfs.seams import Clock, PeerRequests
from aspenfs.state_machine.clocks.cluster_time import verdict_of
from aspenfs.state_machine.types import Event, cut, exists, merge

logger = logging.getLogger(__name__)

PERIOD_S: Final = 1.0
SWEEP_S: Final = 6 * 3600.0
_SWEEP_AGAIN_S: Final = 600.0  # after a failure
_UNBORROWED_A_STEP: Final = 16  # chunks, in memory together
_FINISH_S: Final = 3.0  # programs may be waiting
_RECENT_MAX: Final = 8  # fetched chunks that stay in memory for their readers although the disk has them
HEDGE_S: Final = 1.0  # a reader waits so long for the object store before the other nodes' caches are tried


class BucketTier:
    """Owns a node's uploader, reader, cache and collector for object stores. Runs in the loop's thread."""

    def __init__(
        self,
        catalog: ObjectCatalog,
        replicator: ChunkReplicator,
        peers: PeerRequests,
        clock: Clock,
        nursery: trio.Nursery,
        *,
        is_in_use: Callable[[bytes], bool],
        leads: Callable[[], bool],
        sync: Callable[[], Awaitable[None]],
        disk_size: DiskSize,
        directory: Path | None = None,
    ) -> None:
        """Creates the parts, and starts their tasks in `nursery`. `ObjectService` describes the options."""
        self.catalog = catalog
        self._replicator = replicator
        self.cache = DiskCache(catalog, replicator, self._must_stay, sync, disk_size)
        self._clock = clock
        self._is_in_use = is_in_use
        self._leads = leads
        self.uploader = ObjectUploader(catalog, replicator.chunk_store, self._is_wanted, clock.monotonic_ns)
        self.reader = ObjectReader(catalog, replicator.chunk_store, self._keep, nursery)
        self.losses = LostChunks(catalog, directory)
        self._bypass = ReplicationBypass(self.uploader)
        self.backlog = UploadBacklog(catalog, self.uploader, replicator, peers, leads)
        self.collector = ObjectCollector(catalog, replicator, clock, leads)
        self.generations = generations.Generations(catalog, leads)
        self._borrowed: set[bytes] = set()  # written on this node, and located in another cluster's objects
        # By inode: its chunks whose upload `flush` must wait for, in the order of the writes.
        self._unstored: dict[int, dict[bytes, None]] = {}
        self._inodes: dict[bytes, set[int]] = {}  # the inverse
        self._to_sweep: set[int] = set()  # the targets since the last sweep
        self._recent: deque[bytes] = deque()  # the last fetched chunks, see _RECENT_MAX
        self._streamed: deque[tuple[bytes, float]] = deque()  # not written to the disk; with a deadline
        self.waits = 0  # of writers, for a full cache
        self._admits_all = False  # see `admit_writers`
        nursery.start_soon(self.uploader.run)
        nursery.start_soon(recurring.OBJECTS.repeat, IDLE_S, self.cache.step)
        nursery.start_soon(recurring.OBJECTS.repeat, 3 * OBJECT_GRACE_S, self._sweep)
        nursery.start_soon(recurring.OBJECTS.repeat_unbounded, PERIOD_S, self.backlog.step)  # a whole move
        for step in (self.collector.step, self.collector.sample, self.reader.spill):
            nursery.start_soon(recurring.OBJECTS.repeat, PERIOD_S, step)
        nursery.start_soon(recurring.OBJECTS.repeat, PERIOD_S, self._unborrow)
        nursery.start_soon(recurring.OBJECTS.repeat, PERIOD_S, self._keep_stream_ends)
        nursery.start_soon(recurring.OBJECTS.repeat, generations.PERIOD_S, self.generations.step)
        nursery.start_soon(recurring.OBJECTS.repeat, 5 * PERIOD_S, self.reader.probe)
        nursery.start_soon(recurring.OBJECTS.repeat, PERIOD_S, self.losses.step, self.losses.has_work)

    def reset(self) -> None:
        """Restarts the background work after the settings or the whole state have changed."""
        self.cache.measure()
        self.backlog.reset()
        self.collector.reset()
        self._to_sweep.add(self.catalog.target)

    def observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for key, row, previous in events:
            if digest := references.digest_of(key):
                self.backlog.note(digest, row)
                self.collector.note(row, previous)
                if digest in self._inodes:
                    has_moved = location_in(row) != location_in(previous)
                    if has_moved or not self._is_unstored(digest):
                        self._untrack(digest)

    # --- writing ---

    def _is_wanted(self, digest: bytes) -> bool:
        """Whether a chunk should be uploaded: it is referenced, in use by a write, or pinned.

        Pinned chunks count because the nodes can evict them only after their upload.
        """
        is_named = references.count_in(self.catalog.row(digest)) > 0
        return is_named or self._is_in_use(digest) or self._replicator.is_pinned(digest)

    def _must_stay(self, digest: bytes) -> bool:
        return self._is_in_use(digest) or digest in self.uploader or digest in self._borrowed

    def added(self, digest: bytes, data: bytes, is_new: bool) -> None:
        # Even with a location: the writer may be restoring a file whose object was lost.
        if self.catalog.can_upload:
            self.uploader.add(digest, data, again=is_new)
        elif self._is_borrowed(digest) and len(self._borrowed) < OBJECT_QUEUE_MAX:
            self._borrowed.add(digest)

    def recipients(self, digest: bytes) -> Recipients:
        if digest not in self.uploader or self.uploader.failure is not None:
            return "all"
        return "none" if self.writes_through and self._bypass.is_open else "majority"

    async def wait_for_uploads(self, digests: Sequence[bytes]) -> None:
        if self.writes_through:
            await self._bypass.wait(digests)

    def _is_borrowed(self, digest: bytes) -> bool:
        """Whether a chunk lies in an object, while the target is a store that another cluster owns."""
        catalog = self.catalog
        return bool(catalog.target and not catalog.can_upload and catalog.location(digest))

    async def _unborrow(self) -> None:
        """Moves rewritten chunks to the disks from another cluster's objects, which that may delete."""
        catalog = self.catalog
        waiting = iter(list(self._borrowed))
        while batch := list(islice(waiting, _UNBORROWED_A_STEP)):
            await trio.lowlevel.checkpoint()
            same_target = catalog.unchanged(settings.KEY)  # no node evicts a pinned chunk while this holds
            written = [digest for digest in batch if not self._is_in_use(digest)]
            chunks = await self._replicator.copies(list(filter(self._is_borrowed, written)))
            if chunks:
                await self._replicator.replicate(chunks)
                keys = [CHUNK_PREFIX + digest for digest in chunks]
                cuts = [merge(key, cut(LOCATION_AT)) for key in keys]
                result = await catalog.store.txn([same_target, *map(exists, keys)], cuts)
                if not result.succeeded:
                    return
            self._borrowed.difference_update(written)

    async def finish(self) -> None:
        """Does the work that the next daemon could not find in the rows. Call it after the last write."""
        await self.losses.save()
        with trio.move_on_after(_FINISH_S), suppress(errors.ClusterError):
            await self._unborrow()

    async def unlocated(self, digests: Sequence[bytes]) -> Sequence[bytes]:
        located = [digest for digest in digests if self.catalog.location(digest)]
        doubtful = list(filter(self.uploader.may_expire, located))
        lasting = set(located).difference(doubtful)
        if doubtful:
            lasting |= await self.catalog.lasting(doubtful)
        return [digest for digest in digests if digest not in lasting]

    @property
    def takes_replicas(self) -> bool:
        return not (self.cache.is_overfull and self.catalog.can_upload)

    def admit_writers(self) -> None:
        """Ends all waits for room, at a handover. The cache grows only by the writes that are under way."""
        self._admits_all = True

    @property
    def reserve_bytes(self) -> int:
        return self.cache.reserve_bytes

    @property
    def has_reserve(self) -> bool:
        return self.cache.has_reserve

    def must_wait(self) -> bool:
        if self._admits_all:
            return False
        if not self.cache.is_full:
            return self.uploader.is_congested
        # Waiting helps only if chunks can be evicted now, or after uploads that are still to come.
        can_shrink = not self.cache.is_stuck or not self.uploader.is_idle or bool(self.backlog)
        return can_shrink and self.catalog.can_upload

    async def wait_for_room(self) -> None:
        if not self.must_wait():
            return
        self.waits += 1
        uploader = self.uploader
        cache = self.cache
        progress = (cache.evicted_bytes, self.catalog.uploads)
        earlier = uploader.failure
        with trio.move_on_after(OBJECT_WAIT_S):
            while self.must_wait() and not (cache.is_stuck and uploader.was_refused_since(earlier)):
                if cache.is_stuck:
                    uploader.hurry()
                await cache.wait_for_round()
        has_advanced = uploader.is_advancing or progress != (cache.evicted_bytes, self.catalog.uploads)
        if self.must_wait() and not has_advanced:
            cause = uploader.failure or "`aspen status` shows why"
            raise errors.NoSpace(
                f"the cache is full of chunks that the object store has not accepted yet: {cause}"
            )

    async def ensure_durable(self, digests: Sequence[bytes]) -> bool:
        return await self.uploader.ensure_durable(digests)

    @property
    def takes_chunks(self) -> bool:
        return self.catalog.can_upload

    @property
    def writes_through(self) -> bool:
        return self.catalog.buckets.settings.upload == "through" and self.catalog.can_upload

    def track(self, ino: int, digests: Iterable[bytes]) -> None:
        for digest in filter(self._is_unstored, digests):
            self._unstored.setdefault(ino, {})[digest] = None
            self._inodes.setdefault(digest, set()).add(ino)

    def _is_unstored(self, digest: bytes) -> bool:
        row = self.catalog.row(digest)
        is_needed = references.count_in(row) > 0 or self._is_in_use(digest)
        return is_needed and (location_in(row) is None or digest in self.uploader)

    def _untrack(self, digest: bytes) -> None:
        for ino in self._inodes.pop(digest, ()):
            del self._unstored[ino][digest]
            if not self._unstored[ino]:
                del self._unstored[ino]

    async def flush(self, ino: int) -> None:
        digests = list(self._unstored.get(ino, ()))
        for at in range(0, len(digests), OBJECT_CHUNKS_MAX):
            batch = digests[at : at + OBJECT_CHUNKS_MAX]
            await self.uploader.wait_while(self._is_unstored, batch)
            for digest in batch:
                self._untrack(digest)

    # --- reading ---

    def _keep(self, digest: bytes, data: bytes) -> None:
        if not self.cache.is_full:
            self._replicator.fetcher.keep(digest, data)

    async def _keep_stream_ends(self) -> None:
        """Moves the chunks that a long read has left in memory to the disk.

        Otherwise memory would serve each repetition, and the disk would never get them.
        """
        chunk_store = self._replicator.chunk_store
        while self._streamed and self._streamed[0][1] <= trio.current_time():
            digest, _ = self._streamed.popleft()
            if data := chunk_store.recall(digest):
                self._keep(digest, data)
                chunk_store.release(digest)
                await trio.lowlevel.checkpoint()

    async def fetch(self, digest: bytes, ahead: Sequence[bytes]) -> bytes:
        catalog = self.catalog
        while True:
            location = catalog.location(digest)
            try:
                if location is not None:
                    return await self._fetch_located(digest, location, ahead)
                self.reader.read_ahead(ahead)
                on_disks = [other for other in ahead if catalog.location(other) is None]
                return await self._replicator.fetcher.fetch(digest, on_disks)
            except errors.Unavailable:
                with suppress(errors.ClusterError):
                    await catalog.store.barrier()  # the chunk may have moved, and this node's rows lag
                if catalog.location(digest) == location:
                    self.losses.note([digest] if location else ())
                    raise

    def place_of(self, digest: bytes) -> int | None:
        location = self.catalog.location(digest)
        return None if location is None else location.place

    async def fetch_from_nodes(self, digest: bytes) -> bytes:
        with trio.move_on_after(2 * HEDGE_S):
            return await self._replicator.fetcher.fetch(digest)
        raise errors.Unavailable(f"no other node has sent chunk {digest.hex()} in time")

    async def _fetch_located(self, digest: bytes, location: Location, ahead: Sequence[bytes]) -> bytes:
        """Tries the object store briefly, then the other nodes' caches, and then waits for the store."""
        data = None
        if self.reader.failure is None:
            with trio.move_on_after(HEDGE_S), suppress(errors.BucketError):
                data = await self.reader.read(digest, location, ahead)
        if data is None:
            with suppress(errors.Unavailable):
                data = await self.fetch_from_nodes(digest)
        data = data or await self.reader.read(digest, location, ())
        if data is None:
            raise errors.Unavailable(
                f"chunk {digest.hex()} is missing or damaged in {self.catalog.url(location.place)}/"
                f"{rows.name_of(location.object)}: run `aspen check`"
            )
        if self.reader.admission.admits(location.object):
            self._keep(digest, data)
        else:
            self._streamed.append((digest, trio.current_time() + UNREAD_S))
        self._replicator.chunk_store.remember(digest, data)
        self._recent.append(digest)
        if len(self._recent) > _RECENT_MAX:
            self._replicator.chunk_store.release(self._recent.popleft())
        return data

    # --- maintenance ---

    async def _sweep(self) -> float | None:
        """Deletes orphan objects on the leader, also at places that a move has emptied since the last sweep.

        Returns the pause until the next sweep, or None on other nodes and while the clocks disagree.
        """
        if not self._leads():
            return None
        now_ns = verdict_of(self._clock).deletion_ns
        if now_ns is None:
            return None
        await self.collector.review_deferrals()
        places = {*self._to_sweep, *self.catalog.places_in_use()}
        self._to_sweep = {self.catalog.target}
        pause_s = SWEEP_S
        for place in filter(self.catalog.buckets.owns, sorted(places)):
            try:
                await orphan_objects.sweep(self.catalog, place, now_ns)
            except errors.BucketError as error:
                logger.info("objects without a row are left for the next sweep: %s", error)
                recurring.OBJECTS.failed(error)
                pause_s = _SWEEP_AGAIN_S
        return pause_s
