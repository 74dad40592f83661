"""Reads chunks from objects, for waiting readers and for read-ahead.

Adjacent chunks share a ranged request, and all readers of a chunk share its request. A prefetched chunk stays
in memory until it is read. That read misses the disk, which advances the reader's read-ahead window
(`features/files/core/read_ahead.py`).
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.core.locations import Location
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.objects.catalog import ObjectCatalog
from aspenfs.chunks.objects.rows import manifest_key
from aspenfs.limits import (
    KIB,
    OBJECT_AHEAD_BYTES,
    OBJECT_QUEUE_MAX,
    OBJECT_RANGE_BYTES,
    OBJECT_READS_MAX,
    SMALL_CHUNK_BYTES,
)

UNREAD_S: Final = 5.0  # a prefetched chunk that stays unread this long is moved to the disk
_UNREAD_BYTES_MAX: Final = OBJECT_AHEAD_BYTES * 3 // 2
_REQUESTED_MAX: Final = 4_096  # chunks; beyond it nothing is read ahead
_GAP_BYTES_MAX: Final = 128 * KIB  # reading across such a gap is cheaper than another request
_OBJECTS_REMEMBERED: Final = 16


class _Request:
    """One ranged read of an object, shared by all readers of the `wanted` chunks."""

    def __init__(self, wanted: dict[bytes, Location]) -> None:
        self.wanted = wanted
        self.done = trio.Event()
        self.chunks: dict[bytes, bytes] = {}
        self.error: errors.BucketError | None = None


class CacheAdmission:
    """Keeps the objects of a long sequential read out of the disk cache until they are requested again.

    Such a read is often the only one, as by a backup, and would evict chunks that are in use.
    """

    def __init__(self, objects_max: int = OBJECT_QUEUE_MAX) -> None:
        self._objects_max = objects_max
        self._is_admitted: OrderedDict[bytes, bool] = OrderedDict()  # by the objects of long reads

    def note_request(self, object_id: bytes, *, is_long_read: bool) -> None:
        known = self._is_admitted
        if object_id in known:
            known[object_id] = True
        elif is_long_read and len(known) < self._objects_max:
            known[object_id] = False
        elif is_long_read:
            # The list is full, so this object is admitted. Otherwise repeated reads of more objects than the
            # list holds would cache none of them.
            known.popitem(last=False)

    def admits(self, object_id: bytes) -> bool:
        return self._is_admitted.get(object_id, True)


class ObjectReader:
    """Downloads and prefetches chunks from object stores. All methods belong to the loop's thread."""

    def __init__(
        self,
        catalog: ObjectCatalog,
        chunk_store: ChunkStore,
        keep: Callable[[bytes, bytes], object],
        nursery: trio.Nursery,
    ) -> None:
        """`keep` stores a chunk on the disk if there is room."""
        self._catalog = catalog
        self._chunks = chunk_store
        self._keep = keep
        self._nursery = nursery
        self._requests: dict[bytes, _Request] = {}  # by the digest of each chunk that is on its way
        # By digest: the data and time of arrival of each chunk that has been fetched but not read.
        self._unread: OrderedDict[bytes, tuple[bytes, float]] = OrderedDict()
        self._unread_bytes = 0
        self._missed: dict[bytes, Location] = {}  # by object: the latest chunk that a reader waited for
        self.admission = CacheAdmission()
        self._background = trio.CapacityLimiter(OBJECT_READS_MAX)
        self.failure: errors.BucketError | None = None  # of the latest request
        self._failed = b""  # a chunk of that request

    async def read(self, digest: bytes, location: Location, ahead: Sequence[bytes]) -> bytes | None:
        """Returns the chunk at `location`, or None if it is missing or damaged, and prefetches `ahead`.

        Raises BucketError. The request continues if the caller is cancelled.
        """
        data = self._take(digest) or self._chunks.recall(digest)
        if data is None and digest not in self._requests:
            self._start({digest: location}, is_ahead=False, is_long_read=False)
            ahead = [*ahead, *self._neighbours(location)]
        self.read_ahead([other for other in ahead if other != digest])
        if data is not None:
            return data
        request = self._requests[digest]
        await request.done.wait()
        if request.error is not None:
            raise request.error.with_traceback(None)
        self._take(digest)
        return request.chunks.get(digest)

    def read_ahead(self, digests: Sequence[bytes]) -> None:
        """Starts to fetch those of these chunks that are in an object, and neither here nor on their way."""
        digests = digests[: max(0, _REQUESTED_MAX - len(self._requests))]
        located = {digest: at for digest in digests if (at := self._catalog.location(digest))}
        is_long_read = sum(at.length for at in located.values()) >= OBJECT_RANGE_BYTES
        if is_long_read:
            last = next(reversed(located.values()))
            located |= self._rest_of_object(last)
        missing = ((digest, at) for digest, at in located.items() if not self._is_near(digest))
        for run in _runs(missing):
            self._start(run, is_ahead=True, is_long_read=is_long_read)

    def _is_near(self, digest: bytes) -> bool:
        is_in_memory = digest in self._unread or self._chunks.recall(digest) is not None
        return is_in_memory or digest in self._requests or self._chunks.has(digest)

    def _rest_of_object(self, last: Location) -> dict[bytes, Location]:
        """Returns the chunks after `last` in its object.

        A long read fetches each object by one request, because a part may cost the store as much as the
        whole.
        """
        manifest = self._catalog.manifest(manifest_key(last.place, last.object))
        residents = self._catalog.residents(manifest) if manifest else {}
        return {digest: at for digest, at in residents.items() if at.offset > last.offset}

    def _neighbours(self, location: Location) -> list[bytes]:
        """Returns the chunks that are likely to be read next, after a second cache miss in the same object.

        Small files that were written together are read together, in any order. Readers of git packs and of
        messages give no read-ahead hints, but miss one chunk after another.
        """
        before = self._missed.pop(location.object, None)
        self._missed[location.object] = location
        if len(self._missed) > _OBJECTS_REMEMBERED:
            del self._missed[next(iter(self._missed))]
        if before is None:
            return []
        manifest = self._catalog.manifest(manifest_key(before.place, before.object))
        if not manifest:
            return []
        is_sequential = _follows(before, location)
        is_small = location.length < SMALL_CHUNK_BYTES
        neighbours = []
        for digest, other in manifest.locations().items():
            comes_later = is_sequential and other.offset > location.offset
            is_small_too = is_small and other.length < SMALL_CHUNK_BYTES
            if comes_later or is_small_too:
                neighbours.append(digest)
        return neighbours

    def _start(self, wanted: dict[bytes, Location], *, is_ahead: bool, is_long_read: bool) -> None:
        self.admission.note_request(next(iter(wanted.values())).object, is_long_read=is_long_read)
        request = _Request(wanted)
        self._requests.update(dict.fromkeys(wanted, request))
        self._nursery.start_soon(self._perform, request, is_ahead)

    async def _perform(self, request: _Request, is_ahead: bool) -> None:
        earlier = self.failure
        try:
            async with self._background if is_ahead else nullcontext():
                if self.failure is not None and self.failure is not earlier:
                    # A request has failed while this one was queued. Trying would add another timeout.
                    raise self.failure
                request.chunks = await self._catalog.read(request.wanted)
            self.failure = None
        except errors.BucketError as error:
            request.error = self.failure = error.with_traceback(None)
            self._failed = next(iter(request.wanted))
        for digest in request.wanted:
            del self._requests[digest]
        for digest, data in request.chunks.items():
            self._unread[digest] = data, trio.current_time()
            self._unread_bytes += len(data)
        request.done.set()
        await self.spill()

    async def probe(self) -> None:
        """Repeats the last failed read, and clears `failure` once it succeeds."""
        if self.failure is not None:
            with suppress(errors.BucketError):
                if location := self._catalog.location(self._failed):
                    await self._catalog.read({self._failed: location})
                self.failure = None

    def _take(self, digest: bytes) -> bytes | None:
        data, _ = self._unread.pop(digest, (b"", 0))
        self._unread_bytes -= len(data)
        return data or None

    async def spill(self) -> None:
        """Moves prefetched chunks to the disk if they stay unread too long, or take too much memory."""
        while self._unread:
            digest, (data, arrived) = next(iter(self._unread.items()))
            if self._unread_bytes <= _UNREAD_BYTES_MAX and trio.current_time() < arrived + UNREAD_S:
                return
            self._take(digest)
            self._keep(digest, data)
            await trio.lowlevel.checkpoint()


def _follows(before: Location, after: Location) -> bool:
    gap_bytes = after.offset - (before.offset + before.length)
    return before.object == after.object and 0 <= gap_bytes <= _GAP_BYTES_MAX


def _runs(chunks: Iterable[tuple[bytes, Location]]) -> Iterator[dict[bytes, Location]]:
    """Groups consecutive chunks that one request can read."""
    run: list[tuple[bytes, Location]] = []
    for digest, at in chunks:
        if run:
            _, first = run[0]
            _, last = run[-1]
            if not _follows(last, at) or at.offset - first.offset >= OBJECT_RANGE_BYTES:
                yield dict(run)
                run = []
        run.append((digest, at))
    if run:
        yield dict(run)
