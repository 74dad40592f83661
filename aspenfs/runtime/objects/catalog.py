"""Objects together with their rows: the steps that uploads, reads, collection and checks share.

An object is stored first and registered afterwards, so no row ever points at bytes that are not there. Not
here: when any of these steps is taken.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.filesystem.layout import BLOB_PREFIX
from aspenfs.filesystem.locations import LOCATION_AT, Location, location_in
from aspenfs.filesystem.references import count_in
from aspenfs.kv.store import Store
from aspenfs.kv.types import (
    EQUAL,
    Compare,
    Record,
    add,
    compare_field,
    compare_mod_revision,
    merge,
    prefix_end,
)
from aspenfs.limits import OBJECT_CHUNKS_MAX, SMALL_CHUNK_BYTES
from aspenfs.runtime.bucket import settings
from aspenfs.runtime.bucket.buckets import Buckets
from aspenfs.runtime.objects import format as fmt
from aspenfs.runtime.objects import rows
from aspenfs.runtime.objects.rows import ID_BYTES, TAG_BYTES, Manifest
from aspenfs.seams import Entropy

PAGE_ROWS: Final = 200  # read in one turn of the loop: some 1 ms
PAGE_PAUSE_S: Final = 0.002

# Errors after which background work is tried again. A failed sync and a closed store are not among them.
PASSING: Final = (errors.BucketError, errors.ClusterError, errors.StoreError, errors.NoSpace, errors.Corrupt)

InThread = Callable[..., Awaitable[Any]]
Page = list[tuple[bytes, Record]]


def points_at(digest: bytes, object_id: bytes, operator: int = EQUAL) -> Compare:
    """Compares the object of a chunk's location, by 64 bits of its id. False without a location."""
    number = int.from_bytes(object_id[:8], "little", signed=True)
    return compare_field(BLOB_PREFIX + digest, LOCATION_AT, operator, number)


class Catalog:
    """All methods belong to the loop's thread; bulk encryption and hashing run in others."""

    def __init__(self, store: Store, buckets: Buckets, entropy: Entropy, in_thread: InThread) -> None:
        self._in_thread = in_thread
        self.store, self.buckets, self._entropy = store, buckets, entropy
        self.uploads = self.uploaded_bytes = self.downloads = self.downloaded_bytes = 0

    # --- rows ---

    @property
    def target(self) -> int:
        """The place where chunks belong; 0 for the disks."""
        return self.buckets.settings.target

    @property
    def can_upload(self) -> bool:
        return self.buckets.owns(self.target)

    def places_in_use(self) -> list[int]:
        places = self.buckets.settings.places
        return [place for place in places if place == self.target or rows.totals(self.store, place)[0]]

    def row(self, digest: bytes) -> Record | None:
        return self.store.get(BLOB_PREFIX + digest)

    def location(self, digest: bytes) -> Location | None:
        return location_in(self.store.get(BLOB_PREFIX + digest))

    def is_at_target(self, digest: bytes) -> bool:
        location = self.location(digest)
        return location is not None and location.place == self.target

    def manifest(self, key: bytes) -> Manifest | None:
        row = self.store.get(key)
        return None if row is None else Manifest.of_row(key, row)

    def residents(self, manifest: Manifest) -> dict[bytes, Location]:
        """The chunks of an object whose rows still point at it."""
        return {digest: at for digest, at in manifest.locations().items() if self.location(digest) == at}

    def unchanged(self, key: bytes) -> Compare:
        """Holds until the row is written, created or deleted."""
        row = self.store.get(key)
        return compare_mod_revision(key, EQUAL, 0 if row is None else row.mod_revision)

    def pages(self, prefix: bytes) -> AsyncIterator[Page]:
        """All rows with a prefix, with a pause before each page."""
        return _Pages(self.store, prefix)

    async def renew(self, digests: Sequence[bytes]) -> bool:
        """Restarts the grace period of up to OBJECT_CHUNKS_MAX chunks. False if a location has changed."""
        compares = [points_at(digest, at.object) for digest in digests if (at := self.location(digest))]
        touches = [merge(BLOB_PREFIX + digest, add(0, 0)) for digest in digests]
        return len(compares) == len(digests) and (await self.store.txn(compares, touches)).succeeded

    async def lasting(self, digests: Sequence[bytes]) -> set[bytes]:
        """Those of the chunks whose location cannot expire within OBJECT_GRACE_S. NoQuorum."""
        unnamed = [digest for digest in digests if count_in(self.row(digest)) <= 0][:OBJECT_CHUNKS_MAX]
        renewed = set(unnamed) if unnamed and await self.renew(unnamed) else set()
        await self.store.barrier()
        current = ((digest, self.row(digest)) for digest in digests)
        return {one for one, row in current if location_in(row) and (count_in(row) > 0 or one in renewed)}

    # --- objects ---

    def url(self, place: int) -> str:
        return self.buckets.settings.places[place].address.url

    def key(self, place: int) -> bytes:
        return self.buckets.settings.places[place].key

    async def write(self, chunks: dict[bytes, bytes]) -> bool:
        """Stores the chunks as one object at the target, and registers it. Empties `chunks`, to free them.

        False if the target, its address or the fence has changed. BucketError, and errors of a transaction.
        """
        await self.store.barrier()  # without a majority, each attempt would leave a stray
        if not self.can_upload:
            return False
        place, fence = self.target, self.unchanged(rows.FENCE)
        bucket, address = self.buckets.bucket(place), self.buckets.settings.places[place].address
        if place in self.buckets.in_doubt:  # the address may lead to another store by now
            await self.buckets.confirm(place)
        manifest = Manifest.of_chunks(place, self._entropy.random_bytes(ID_BYTES), chunks.items())
        seal = partial(fmt.seal, self.key(place), manifest, chunks.values())
        # A small object is sealed in less time than a thread takes to start.
        body = seal() if manifest.size < SMALL_CHUNK_BYTES else await self._in_thread(seal)
        chunks.clear()
        try:
            await bucket.put(manifest.name, body)
        finally:
            del body  # an error may keep this frame for a long time
        self.uploads += 1
        self.uploaded_bytes += manifest.size
        if place == self.target and address == self.buckets.settings.places[place].address:
            compares = [fence, self.unchanged(settings.KEY)]
            if (await self.store.txn(compares, rows.registration(manifest))).succeeded:
                return True
        await bucket.delete(manifest.name)
        return False

    async def read(self, wanted: Mapping[bytes, Location]) -> dict[bytes, bytes]:
        """Verified chunks of one object, by one request. Omits missing and damaged ones. BucketError."""
        first, last = min(wanted.values()), max(wanted.values())
        if self.buckets.is_abandoned(first.place):
            return {}
        key, size = self.key(first.place), last.offset + last.length + TAG_BYTES - first.offset
        bucket, consume = self.buckets.bucket(first.place), partial(fmt.open_chunks, key, wanted)
        try:
            chunks = await bucket.stream(rows.name_of(first.object), first.offset, size, consume)
        except (errors.NotFound, errors.OutOfRange):
            return {}
        self.downloads += 1
        self.downloaded_bytes += size
        return chunks


class _Pages:
    """A class, because an asynchronous generator that is left early would have to be closed."""

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store, self._start, self._end = store, prefix, prefix_end(prefix)

    def __aiter__(self) -> "_Pages":
        return self

    async def __anext__(self) -> Page:
        await trio.sleep(PAGE_PAUSE_S)
        page = self._store.range(self._start, self._end, limit=PAGE_ROWS)
        if not page:
            raise StopAsyncIteration
        self._start = page[-1][0] + b"\0"
        return page
