"""Reads and writes objects together with their rows, for uploads, reads, collection and checks.

An object is stored first and registered afterwards, so no row ever points at missing bytes.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.chunks.bucket import settings
from aspenfs.chunks.bucket.buckets import Buckets
from aspenfs.chunks.core.locations import LOCATION_AT, Location, location_in
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.objects import format as fmt
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.rows import ID_BYTES, TAG_BYTES, Manifest
from aspenfs.limits import OBJECT_CHUNKS_MAX, SMALL_CHUNK_BYTES
from aspenfs.seams import Entropy
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Record,
    add,
    compare_field,
    compare_mod_revision,
    merge,
    prefix_end,
)

PAGE_ROWS: Final = 200  # read in one turn of the loop: some 1 ms
PAGE_PAUSE_S: Final = 0.002

# Errors after which background work is tried again. A failed sync and a closed store are not among them.
TRANSIENT_ERRORS: Final = (
    errors.BucketError,
    errors.ClusterError,
    errors.StoreError,
    errors.NoSpace,
    errors.Corrupt,
)

InThread = Callable[..., Awaitable[Any]]
Page = list[tuple[bytes, Record]]


def points_at(digest: bytes, object_id: bytes, operator: int = EQUAL) -> Compare:
    """Returns a compare of the id of a chunk's object with `object_id`, by their first 64 bits.

    The compare fails if the chunk has no location.
    """
    number = int.from_bytes(object_id[:8], "little", signed=True)
    return compare_field(CHUNK_PREFIX + digest, LOCATION_AT, operator, number)


class ObjectCatalog:
    """Access to the objects and to the rows that describe them.

    All methods belong to the loop's thread; bulk encryption and hashing run in worker threads.
    """

    def __init__(self, store: Store, buckets: Buckets, entropy: Entropy, in_thread: InThread) -> None:
        self._in_thread = in_thread
        self.store = store
        self.buckets = buckets
        self._entropy = entropy
        self.uploads = self.uploaded_bytes = self.downloads = self.downloaded_bytes = 0

    # --- rows ---

    @property
    def target(self) -> int:
        """The id of the place (bucket prefix) that should hold all chunks, or 0 for the nodes' disks."""
        return self.buckets.settings.target

    @property
    def can_upload(self) -> bool:
        return self.buckets.owns(self.target)

    def places_in_use(self) -> list[int]:
        places = self.buckets.settings.places
        return [place for place in places if place == self.target or rows.totals(self.store, place)[0]]

    def row(self, digest: bytes) -> Record | None:
        return self.store.get(CHUNK_PREFIX + digest)

    def location(self, digest: bytes) -> Location | None:
        return location_in(self.store.get(CHUNK_PREFIX + digest))

    def is_at_target(self, digest: bytes) -> bool:
        location = self.location(digest)
        return location is not None and location.place == self.target

    def manifest(self, key: bytes) -> Manifest | None:
        row = self.store.get(key)
        return None if row is None else Manifest.of_row(key, row)

    def residents(self, manifest: Manifest) -> dict[bytes, Location]:
        """Returns the chunks of an object whose rows still point at it, with their locations."""
        return {digest: at for digest, at in manifest.locations().items() if self.location(digest) == at}

    def unchanged(self, key: bytes) -> Compare:
        """Returns a compare that holds until the row of `key` is written, created or deleted."""
        row = self.store.get(key)
        return compare_mod_revision(key, EQUAL, 0 if row is None else row.mod_revision)

    def pages(self, prefix: bytes) -> AsyncIterator[Page]:
        """Iterates over the rows with a prefix, a page at a time, with a pause before each page."""
        return _Pages(self.store, prefix)

    async def renew(self, digests: Sequence[bytes]) -> bool:
        """Restarts the grace period of up to OBJECT_CHUNKS_MAX chunks, by raising their rows' mod revision.

        Returns False if a location has changed.
        """
        compares = [points_at(digest, at.object) for digest in digests if (at := self.location(digest))]
        touches = [merge(CHUNK_PREFIX + digest, add(0, 0)) for digest in digests]
        return len(compares) == len(digests) and (await self.store.txn(compares, touches)).succeeded

    async def lasting(self, digests: Sequence[bytes]) -> set[bytes]:
        """Returns the chunks that stay in the object store for at least OBJECT_GRACE_S. Raises NoQuorum.

        It renews the grace period of unreferenced chunks.
        """
        unnamed = [digest for digest in digests if count_in(self.row(digest)) <= 0][:OBJECT_CHUNKS_MAX]
        renewed = set(unnamed) if unnamed and await self.renew(unnamed) else set()
        await self.store.barrier()
        lasting = set()
        for digest in digests:
            row = self.row(digest)
            if location_in(row) and (count_in(row) > 0 or digest in renewed):
                lasting.add(digest)
        return lasting

    # --- objects ---

    def url(self, place: int) -> str:
        return self.buckets.settings.places[place].address.url

    def key(self, place: int) -> bytes:
        return self.buckets.settings.places[place].key

    async def write(self, chunks: dict[bytes, bytes]) -> bool:
        """Uploads the chunks as one object to the target, and registers it.

        It empties `chunks` to free their memory. Returns False if the target, its address or the fence has
        changed. Raises BucketError, or a transaction's error.
        """
        await self.store.barrier()  # without a majority, each attempt would leave an orphan object
        if not self.can_upload:
            return False
        place = self.target
        fence = self.unchanged(rows.FENCE)
        bucket = self.buckets.bucket(place)
        address = self.buckets.settings.places[place].address
        if place in self.buckets.in_doubt:  # the address may lead to another store by now
            await self.buckets.confirm(place)
        manifest = Manifest.of_chunks(place, self._entropy.random_bytes(ID_BYTES), chunks.items())
        key = self.key(place)

        def rename(sent: bytes | bytearray) -> tuple[str, bytearray]:
            nonlocal manifest
            former = manifest
            manifest = manifest._replace(id=self._entropy.random_bytes(ID_BYTES))
            return manifest.name, fmt.reseal(key, former, sent, manifest.id)

        seal = partial(fmt.seal, key, manifest, chunks.values())
        # A small object is sealed in less time than a thread takes to start.
        body = seal() if manifest.size < SMALL_CHUNK_BYTES else await self._in_thread(seal)
        chunks.clear()
        try:
            await bucket.put(manifest.name, body, rename=rename)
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
        """Reads and verifies chunks of one object by one request, omitting missing and damaged ones.

        Raises BucketError.
        """
        first = min(wanted.values())
        last = max(wanted.values())
        if self.buckets.is_abandoned(first.place):
            return {}
        key = self.key(first.place)
        size = last.offset + last.length + TAG_BYTES - first.offset
        bucket = self.buckets.bucket(first.place)
        consume = partial(fmt.open_chunks, key, wanted)
        try:
            chunks = await bucket.stream(rows.name_of(first.object), first.offset, size, consume)
        except errors.NotFound, errors.OutOfRange:
            return {}
        self.downloads += 1
        self.downloaded_bytes += size
        return chunks


class _Pages:
    """An async iterator over pages of rows. Unlike an async generator, it can be left without closing it."""

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store = store
        self._start = prefix
        self._end = prefix_end(prefix)

    def __aiter__(self) -> _Pages:
        return self

    async def __anext__(self) -> Page:
        await trio.sleep(PAGE_PAUSE_S)
        page = self._store.range(self._start, self._end, limit=PAGE_ROWS)
        if not page:
            raise StopAsyncIteration
        self._start = page[-1][0] + b"\0"
        return page
