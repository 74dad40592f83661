"""The leader's garbage collection of registered objects: deletes, repacks, and moves them to the target.

A chunk keeps its location for OBJECT_GRACE_S after its last reference is gone. Every step is a transaction
that compares what it relies on, so a former leader, or one with stale reads, does no harm. No progress is
stored. See `orphan_objects.py` for objects without a row, and `backlog.py` for chunks that are not uploaded.

- A *place* is a prefix in a bucket. The *target* is the place that should hold all chunks; 0 means the nodes'
  own disks.
- A *manifest* lists the chunks of an object. Its *residents* are those whose rows still point at the object.
  An object without residents is *empty*.
- A *hold* is a row that a running backup keeps. While one exists, no chunk expires and no object is deleted.
- A *deferral* is a row that keeps an empty object until some time, since a finished backup may need it.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice, takewhile
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.bucket import settings
from aspenfs.chunks.core.locations import LOCATION_AT, Location, location_in
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX, I64
from aspenfs.chunks.objects import generations, rows
from aspenfs.chunks.objects.catalog import PAGE_PAUSE_S, PAGE_ROWS, TRANSIENT_ERRORS, ObjectCatalog, points_at
from aspenfs.chunks.objects.rows import Manifest
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.limits import OBJECT_GRACE_S, OBJECT_QUEUE_MAX, OBJECT_UPLOADS_MAX
from aspenfs.seams import Clock
from aspenfs.state_machine import types as kv
from aspenfs.state_machine.clocks.cluster_time import verdict_of
from aspenfs.state_machine.types import Compare, Record

logger = logging.getLogger(__name__)

_SEARCH_AGAIN_S: Final = 5.0  # after a move has skipped chunks of a store that cannot be read
_HOLDS: Final = rows.HOLDS, kv.prefix_end(rows.HOLDS)  # the range of the keys of all holds


class ObjectCollector:
    """Deletes, repacks and moves objects while this node leads. All methods belong to the loop's thread."""

    def __init__(
        self, catalog: ObjectCatalog, replicator: ChunkReplicator, clock: Clock, leads: Callable[[], bool]
    ) -> None:
        self._catalog = catalog
        self._store = catalog.store
        self._buckets = catalog.buckets
        self._replicator = replicator
        self._clock = clock
        self._leads = leads
        self._revisions: deque[tuple[float, int]] = deque()  # (time, revision), for OBJECT_GRACE_S
        self._horizon = 0  # a revision that is older than OBJECT_GRACE_S
        self._due_at: dict[bytes, float] = {}  # by the key of a manifest, the earliest first
        self._search_at: float | None = 0.0  # when to examine all objects; 0: at once, None: not planned
        self._confirmed: set[int] = set()  # places whose owner was read for the current batch
        self._undeletable: dict[int, errors.BucketError] = {}  # by place, in the latest batch
        self._unreadable: set[int] = set()  # those of them that are not read either
        # The last object that could not be copied whole, since chunks are missing: the key of its manifest,
        # and the error to report.
        self._lost: tuple[bytes, errors.Unavailable] | None = None
        self._error: errors.AspenError | None = None  # of the latest batch
        self.deleted = self.rewritten = 0  # numbers of objects

    @property
    def failure(self) -> errors.AspenError | None:
        """The error of the latest batch, or else that of an object with missing chunks, or None."""
        return self._error or (self._lost[1] if self._lost else None)

    # --- finding work ---

    def reset(self) -> None:
        """Clears the queue and schedules a search of all objects, as after a change of settings or state."""
        self._due_at.clear()
        self._search_at = 0.0
        self._lost = None
        self._error = None

    def note(self, row: Record | None, previous: Record | None) -> None:
        """Schedules an object for examination if a change of a chunk's row may have left garbage in it."""
        location = location_in(row)
        former = location_in(previous)
        if former is not None and former != location:
            self._examine_later(rows.manifest_key(former.place, former.object))
        if location is not None and count_in(row) <= 0:
            self._examine_later(rows.manifest_key(location.place, location.object))

    def _examine_later(self, key: bytes) -> None:
        due_at = trio.current_time() + OBJECT_GRACE_S * 1.05  # the horizon moves in steps
        if len(self._due_at) < OBJECT_QUEUE_MAX:
            self._due_at.setdefault(key, due_at)
        elif self._search_at is None:
            self._search_at = due_at

    async def sample(self) -> None:
        """Records the current revision, to know later which one is OBJECT_GRACE_S old.

        Every node calls it each second.
        """
        now = trio.current_time()
        self._revisions.append((now, self._store.revision))
        while self._revisions[0][0] <= now - OBJECT_GRACE_S:
            self._horizon = self._revisions.popleft()[1]

    async def step(self) -> None:
        """On the leader, searches all objects if that is due, and then examines the due ones."""
        now = trio.current_time()
        if not self._leads():
            self.reset()
            return
        if self._search_at is not None and self._search_at <= now:
            self._search_at = None
            is_complete = False
            try:
                is_complete = await self._search()
            finally:
                if not is_complete:
                    self._search_at = 0.0
        while due := self._due_keys(now):
            if not await self._examine_all(due):
                return

    def _due_keys(self, now: float) -> list[bytes]:
        first_keys = islice(self._due_at, PAGE_ROWS)
        return list(takewhile(lambda key: self._due_at[key] <= now, first_keys))

    async def _search(self) -> bool:
        """Examines all objects, first those that must move. Returns False if it was interrupted."""
        # False sorts before True, so the target comes last.
        for place in sorted(self._buckets.settings.places, key=lambda place: place == self._catalog.target):
            async for page in self._catalog.pages(rows.manifest_key(place)):
                # An object at the target that is queued already waits for its turn. One elsewhere must move,
                # so it is examined now in any case.
                keys = [key for key, _ in page if place != self._catalog.target or key not in self._due_at]
                if not await self._examine_all(keys):
                    return False
        return True

    async def review_deferrals(self) -> None:
        """Schedules the deletion of the empty objects that no backup needs any more."""
        async for page in self._catalog.pages(rows.DEFERRALS):
            for key, row in page:
                if not self._is_kept(row):
                    self._examine_later(rows.MANIFESTS + key[len(rows.DEFERRALS) :])

    async def _examine_all(self, keys: Sequence[bytes]) -> bool:
        """Examines several objects at a time. Returns False if an error or a lost leadership stopped it."""
        unexamined = deque(keys)
        failures: list[errors.AspenError] = []

        async def work() -> None:
            while unexamined and not failures and self._leads():
                key = unexamined.popleft()
                self._due_at.pop(key, None)
                try:
                    await self._examine(key)
                except TRANSIENT_ERRORS as error:
                    failures.append(error.with_traceback(None))
                    self._examine_later(key)
                await trio.sleep(PAGE_PAUSE_S * OBJECT_UPLOADS_MAX)

        self._confirmed.clear()
        self._undeletable.clear()
        self._unreadable.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(OBJECT_UPLOADS_MAX):
                nursery.start_soon(work)
        failure = next(iter([*failures, *self._undeletable.values()]), None)
        if failure is not None and self._error is None:
            logger.info("the collection of objects waits: %s", failure)
        self._error = failure
        return not unexamined and not failures

    # --- one object ---

    async def _examine(self, key: bytes) -> None:
        """Expires an object's unreferenced chunks, and then moves, repacks or deletes it as needed.

        - An object that is not at the target is moved there.
        - An object at the target is repacked once at most half of its bytes are in use, but not while one of
          its chunks is still waiting to expire.
        - An empty object is deleted.

        Unfinished work is examined again later.
        """
        catalog = self._catalog
        if self._lost is not None and self._lost[0] == key:
            self._lost = None  # `_gather` sets it again if the chunks are still missing
        manifest = catalog.manifest(key)
        if manifest is None:
            return
        await self._expire(manifest)
        residents = catalog.residents(manifest)
        if manifest.place != catalog.target:
            if catalog.target:
                await self._rewrite(manifest, residents)
            else:  # the target is the nodes' disks
                await self._bring_home(manifest, residents)
            residents = catalog.residents(manifest)
        elif residents and all(map(self._is_named, residents)):
            is_mostly_used = 2 * _bytes_of(residents) > _bytes_of(manifest.locations())
            if is_mostly_used or not catalog.can_upload:
                return
            # Unlike after a move, `residents` is not read again. So the old object is not deleted below, but
            # at its next examination, and readers that lag can still use it.
            await self._rewrite(manifest, residents)
        try:
            if not residents and manifest.place not in self._undeletable and await self._delete(manifest):
                return
        except errors.BucketError as error:  # a store that only allows reading must not stop a move
            self._undeletable[manifest.place] = error.with_traceback(None)
        self._examine_later(key)

    def _is_named(self, digest: bytes) -> bool:
        """Whether anything still refers to the chunk: its reference count is above 0."""
        return count_in(self._catalog.row(digest)) > 0

    async def _expire(self, manifest: Manifest) -> None:
        """Deletes the rows of the chunks whose grace period is over."""
        keys = []
        for digest in self._catalog.residents(manifest):
            row = self._catalog.row(digest)
            if row and not count_in(row) and row.mod_revision <= self._horizon:
                keys.append(CHUNK_PREFIX + digest)
        if keys and not self._store.range(*_HOLDS, limit=1):
            compares = [kv.range_empty(*_HOLDS), *map(self._catalog.unchanged, keys)]
            await self._store.txn(compares, [kv.delete(key) for key in keys])

    async def _gather(self, manifest: Manifest, wanted: dict[bytes, Location]) -> dict[bytes, bytes]:
        """Returns the `wanted` chunks in order, as far as this disk, the object or other nodes have them."""
        chunks = await self._replicator.copies(filter(self._replicator.has, wanted))
        if len(chunks) < len(wanted):
            chunks |= await self._read(manifest.place, wanted)
            chunks |= await self._replicator.copies([digest for digest in wanted if digest not in chunks])
        if manifest.place in self._unreadable:
            self._search_at = trio.current_time() + _SEARCH_AGAIN_S
        elif lost_count := sum(digest not in chunks and self._is_named(digest) for digest in wanted):
            cause = f"{lost_count} chunks of {manifest.name} are missing or damaged: run `aspen check`"
            self._lost = manifest.key, errors.Unavailable(cause)
        return {digest: chunks[digest] for digest in wanted if digest in chunks}

    async def _read(self, place: int, wanted: dict[bytes, Location]) -> dict[bytes, bytes]:
        """Reads chunks from an object. Raises BucketError if the target fails.

        If a former place fails, it returns {}: that place may be gone for good, and then the nodes' caches
        have the last copies.
        """
        try:
            return {} if place in self._unreadable else await self._catalog.read(wanted)
        except errors.BucketError as error:
            if place == self._catalog.target:
                raise
            self._undeletable[place] = error.with_traceback(None)
            self._unreadable.add(place)
            return {}

    async def _rewrite(self, manifest: Manifest, residents: dict[bytes, Location]) -> None:
        """Copies the chunks into a new object at the target."""
        while self._catalog.can_upload and (chunks := await self._gather(manifest, residents)):
            if await self._catalog.write(chunks):
                self.rewritten += 1
                return

    async def _bring_home(self, manifest: Manifest, residents: dict[bytes, Location]) -> None:
        """Moves an object's referenced chunks to the disks: replicates them, then removes their locations."""
        same_target = self._catalog.unchanged(settings.KEY)  # no node evicts while this holds
        referenced = {digest: at for digest, at in residents.items() if self._is_named(digest)}
        chunks = await self._gather(manifest, referenced)
        if chunks:
            await self._replicator.replicate(chunks)
            compares = [same_target, *(points_at(digest, manifest.id) for digest in chunks)]
            cuts = [kv.merge(CHUNK_PREFIX + digest, kv.cut(LOCATION_AT)) for digest in chunks]
            await self._store.txn(compares, cuts)

    def _is_kept(self, deferral: Record | None) -> bool:
        """Whether a backup may need an empty object. Backups made after its deferral do not."""
        until_ns = self._buckets.settings.keep_until_ns
        if deferral is not None:
            until_ns = min(until_ns, int.from_bytes(deferral.value, "little"))
        now_ns = verdict_of(self._clock).deletion_ns
        return until_ns > 0 if now_ns is None else now_ns < until_ns

    async def _delete(self, manifest: Manifest) -> bool:
        """Deletes an empty object, or defers that for a backup. Returns False if it must be tried again."""
        store = self._store
        buckets = self._buckets
        is_own = self._buckets.owns(manifest.place)
        if store.range(*_HOLDS, limit=1):
            return False
        compares = [kv.exists(manifest.key), kv.range_empty(*_HOLDS), self._catalog.unchanged(settings.KEY)]
        compares += [self._is_elsewhere(digest, manifest) for digest in manifest.locations()]
        deferral = store.get(manifest.deferral_key)
        if is_own and self._is_kept(deferral):
            defer = kv.put(manifest.deferral_key, I64(buckets.settings.keep_until_ns))
            return deferral is not None or (await store.txn(compares, [defer])).succeeded
        if is_own and manifest.place not in self._confirmed:
            await generations.confirm(self._catalog, manifest.place)
            self._confirmed.add(manifest.place)
        # No row can come to point at an object again. So once this is durable, the object may go.
        # The row is a deferral until the time 0, which no later backup can extend (`_is_kept`).
        result = await store.txn(compares, [kv.put(manifest.deferral_key, I64(0))])
        if not result.succeeded:
            return False
        await store.committed(result.revision)
        if is_own:  # at a foreign or abandoned place, only the rows are removed
            await buckets.bucket(manifest.place).delete(manifest.name)
            self.deleted += 1
        await store.txn([kv.exists(manifest.key)], rows.removal(manifest))
        return True

    def _is_elsewhere(self, digest: bytes, manifest: Manifest) -> Compare:
        """Returns a compare that holds only if the chunk's row does not point at this object."""
        key = CHUNK_PREFIX + digest
        row = self._catalog.row(digest)
        if location_in(row) is not None:
            return points_at(digest, manifest.id, kv.NOT_EQUAL)
        return kv.absent(key) if row is None else kv.compare_value(key, kv.EQUAL, row.value)


def _bytes_of(chunks: dict[bytes, Location]) -> int:
    return sum(location.length for location in chunks.values())
