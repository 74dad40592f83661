"""Uses the local chunk store as a cache: evicts chunks that are in an object store, a segment at a time.

The least recently read or written segment goes first. So eviction needs no memory per chunk, and seldom
copies. docs/dev/design/chunks.md explains why a pinned chunk may be evicted.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.objects.catalog import ObjectCatalog
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.limits import (
    CHUNK_SEGMENT_BYTES,
    FILE_BYTES_MAX,
    HEADROOM_BYTES,
    HEADROOM_PARTS,
    MIB,
    OBJECT_CHUNKS_MAX,
)

IDLE_S: Final = 0.25
BUSY_S: Final = 0.05
_UNSYNCED_BYTES: Final = 32 * MIB  # no commit syncs cached copies, and a start after a crash has to read them
_MARGIN_BYTES_MAX: Final = 1024 * MIB  # eviction begins a quarter below the limit, or this much
_SQUEEZED_BYTES: Final = 16 * MIB  # a disk that is short of space shrinks the cache to no less
_SEGMENTS_MIN: Final = 16  # in a full cache
_REST_S: Final = 0.01  # a segment with nothing to evict is skipped for this times the number of segments

DiskSize = Callable[[], tuple[int, int]]  # all bytes and free bytes of the state directory's file system


class DiskCache:
    """Keeps the local chunk store within its size limit by evicting uploaded chunks. Runs in the loop's
    thread.
    """

    def __init__(
        self,
        catalog: ObjectCatalog,
        replicator: ChunkReplicator,
        is_in_use: Callable[[bytes], bool],
        sync: Callable[[], Awaitable[None]],
        disk_size: DiskSize,
    ) -> None:
        """`is_in_use` returns whether a write on this node still needs a chunk."""
        self._catalog = catalog
        self._chunks = replicator.chunk_store
        self._pins = replicator.pins
        self._is_in_use = is_in_use
        self._sync = sync
        self._disk_size = disk_size
        self._resting: dict[int, float] = {}  # segment -> when it is examined again
        self._round_ended = trio.Event()
        self._least_bytes = self._seen_bytes = self._synced_bytes = self._chunks.total_bytes
        self.is_stuck = False  # the latest round found nothing that can be evicted now or soon
        self.limit_bytes = self._low_bytes = self._ceiling_bytes = self.evicted_bytes = 0
        self.measure()

    @property
    def is_full(self) -> bool:
        return self._chunks.total_bytes > self._ceiling_bytes and bool(self._catalog.target)

    @property
    def reserve_bytes(self) -> int:
        """Half of the way from `is_full` to `is_overfull`. Without a target the cache has no limit."""
        return (self.limit_bytes - self._low_bytes) // 4 if self._catalog.target else FILE_BYTES_MAX

    @property
    def has_reserve(self) -> bool:
        return self._chunks.total_bytes <= self._ceiling_bytes + self.reserve_bytes

    @property
    def evictable_bytes(self) -> int:
        """How much the cache would shrink on a disk that is short of space, once all is uploaded."""
        return max(0, self._chunks.total_bytes - _SQUEEZED_BYTES)

    @property
    def is_overfull(self) -> bool:
        """Whether the cache is too full to accept chunks from other nodes.

        This limit is above that of `is_full`, so with equal caches a writer stops before its peers refuse
        chunks.
        """
        return self._chunks.total_bytes > self._ceiling_bytes + (self.limit_bytes - self._low_bytes) // 2

    def measure(self) -> None:
        """Derives the thresholds from the settings and the free space.

        Eviction runs above `_low_bytes`, and the cache `is_full` above `_ceiling_bytes`. That is normally
        `limit_bytes`. `_least_bytes` is the smallest size since the cluster has had a target.
        """
        used = self._chunks.total_bytes
        disk, free = self._disk_size()
        if not self._catalog.target:
            self._least_bytes = used
            self._chunks.resize_segments(CHUNK_SEGMENT_BYTES)
            return
        possible = max(_SQUEEZED_BYTES, used + free - min(disk // HEADROOM_PARTS, HEADROOM_BYTES))
        self.limit_bytes = limit = min(self._catalog.buckets.settings.cache_bytes or disk // 4, possible)
        margin = min(limit // 4, _MARGIN_BYTES_MAX)
        self._low_bytes = limit - margin
        # A move to an object store begins far above the limit. Writers go on as long as the disk's use falls.
        self._least_bytes = min(self._least_bytes, used)
        self._ceiling_bytes = min(max(limit, self._least_bytes + margin), possible)
        self._chunks.resize_segments(min(CHUNK_SEGMENT_BYTES, limit // _SEGMENTS_MIN))

    async def step(self) -> float:
        """Runs one round of eviction. Returns the seconds until the next round."""
        try:
            return await self._round()
        finally:
            self._round_ended.set()
            self._round_ended = trio.Event()

    async def wait_for_round(self) -> None:
        await self._round_ended.wait()

    async def _round(self) -> float:
        self.measure()
        used = self._chunks.total_bytes
        has_changed = used != self._seen_bytes
        self._seen_bytes = used
        if self._catalog.target and used > self._low_bytes:
            try:
                await self._shrink()
            except errors.Busy:  # the collection of garbage is compacting
                return BUSY_S
            has_changed |= not self.is_stuck
        elif not has_changed or abs(used - self._synced_bytes) > _UNSYNCED_BYTES:
            self._synced_bytes = used
            await self._sync()
        return BUSY_S if has_changed else IDLE_S

    async def _shrink(self) -> None:
        await self._sync()  # seals the full segments
        await self._compact()
        goal = self.evicted_bytes + min(self._chunks.total_bytes - self._low_bytes, _MARGIN_BYTES_MAX)
        segments = self._chunks.coldest_segments()
        now = trio.current_time()
        self._resting = {segment: until for segment, until in self._resting.items() if until > now}
        has_hope = False
        for segment in segments:
            if self.evicted_bytes >= goal:
                break
            if segment in self._resting:
                continue
            if await self._evict_segment(segment):
                has_hope = True
                self.is_stuck = False
            else:
                self._resting[segment] = now + _REST_S * len(segments)
        else:
            self.is_stuck = not has_hope
        await self._compact()

    async def _evict_segment(self, segment: int) -> bool:
        """Evicts the evictable chunks of a segment. Returns whether it had any that can be evicted now or
        soon.
        """
        digests = self._chunks.digests(segment)
        has_located = False
        while batch := list(islice(digests, OBJECT_CHUNKS_MAX)):
            located = list(filter(self._is_spare, batch))
            has_located |= bool(located)
            if ready := [digest for digest in located if self._is_durable(digest)]:
                await self._evict(ready)
            await trio.lowlevel.checkpoint()
        return has_located

    def _is_spare(self, digest: bytes) -> bool:
        """Whether a chunk may be evicted: a usable object store has it, and no write needs the local copy."""
        location = self._catalog.location(digest)
        buckets = self._catalog.buckets
        if location is None or self._is_in_use(digest):
            return False
        if location.place in buckets.in_doubt or buckets.is_abandoned(location.place):
            return False
        return self._catalog.can_upload or digest not in self._pins  # see `BucketTier._unborrow`

    def _is_durable(self, digest: bytes) -> bool:
        """Whether the row with the chunk's location is durable in the state, so that no replay needs the
        local copy.
        """
        row = self._catalog.row(digest)
        return row is not None and row.mod_revision <= self._catalog.store.replay_floor

    async def _evict(self, digests: list[bytes]) -> None:
        """Deletes the local copies of the chunks that the object store will keep for longer than any pin
        lasts.
        """
        catalog = self._catalog
        with self._pins.recording() as pinned_since:
            lasting = await catalog.lasting(digests)
        for digest in lasting - pinned_since if catalog.target else ():
            if self._is_spare(digest) and (location := catalog.location(digest)):
                self._chunks.delete([digest])
                self.evicted_bytes += location.length

    async def _compact(self) -> None:
        with suppress(errors.NoSpace):  # eviction must go on: an emptied segment is freed without copying
            for step in self._chunks.collect():
                if step.needs_sync:
                    await self._sync()
                await trio.lowlevel.checkpoint()
