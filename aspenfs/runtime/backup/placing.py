"""Where the chunks of a restored cluster go, and what becomes of the old cluster's objects.

A complete backup has every chunk, so the new cluster forgets the old objects. A thin backup refers to them,
and the new cluster only reads them: their places keep the old cluster's id as the owner.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import IO, NamedTuple

import msgpack
import trio

from aspenfs import errors
from aspenfs.filesystem.layout import BLOB_PREFIX
from aspenfs.filesystem.locations import LOCATION_AT, location_in
from aspenfs.kv import levels
from aspenfs.kv.engine import Engine
from aspenfs.kv.types import Record, RowReader, cut, delete, merge, prefix_end
from aspenfs.limits import OBJECT_BYTES, OBJECT_CHUNKS_MAX, TXN_OPS_MAX
from aspenfs.runtime.backup.refounding import Entries
from aspenfs.runtime.bucket import ownership, settings
from aspenfs.runtime.bucket.port import Address, Bucket
from aspenfs.runtime.bucket.settings import KEY_BYTES, LOCAL, Place
from aspenfs.runtime.machine.identity import Identity
from aspenfs.runtime.objects import rows
from aspenfs.runtime.objects.format import seal
from aspenfs.runtime.objects.rows import Manifest
from aspenfs.seams import Entropy


class Destination(NamedTuple):
    """The new cluster's own prefix."""

    address: Address
    bucket: Bucket


class Uploads:
    """Packs the chunks of a backup into objects as they are read, so no disk has to hold them. Blocks."""

    def __init__(
        self, destination: Destination, cluster: Identity, entropy: Entropy, notes: IO[bytes]
    ) -> None:
        """Claims the prefix. `notes` is a scratch file for the manifests. BucketError."""
        self._bucket, self._entropy, self._notes = destination.bucket, entropy, notes
        mark = trio.run(ownership.claim, self._bucket, cluster, entropy)
        # The id depends on the backup's settings, and is not part of an object.
        self._place = Place(0, destination.address, cluster.cluster_id, entropy.random_bytes(KEY_BYTES), mark)
        self._chunks: dict[bytes, bytes] = {}
        self._size = 0

    def add(self, digest: bytes, data: bytes) -> None:
        self._chunks[digest] = data
        self._size += len(data)
        if self._size >= OBJECT_BYTES or len(self._chunks) == OBJECT_CHUNKS_MAX:
            self._upload()

    def _upload(self) -> None:
        manifest = Manifest.of_chunks(0, self._entropy.random_bytes(rows.ID_BYTES), self._chunks.items())
        self._notes.write(msgpack.packb((manifest.id, manifest.table)))
        trio.run(self._bucket.put, manifest.name, seal(self._place.key, manifest, self._chunks.values()))
        self._chunks, self._size = {}, 0

    def _manifests(self, place: int) -> Iterator[Manifest]:
        self._notes.seek(0)
        return (Manifest(place, *noted) for noted in msgpack.Unpacker(self._notes))

    def register(self, entries: Entries) -> None:
        """Uploads the rest, records all objects, and makes the prefix the cluster's target."""
        if self._chunks:
            self._upload()
        entries.run(entries.engine.level_command(levels.OBJECTS))
        old = settings.read(entries.engine)
        new = replace(old.with_place(replace(self._place, id=old.next_id)), target=old.next_id)
        entries.change(settings.saving(new))
        for manifest in self._manifests(new.target):
            entries.change(rows.registration(manifest))

    def discard(self) -> None:
        """Empties the prefix after a failure, if the store allows it, so that the command can be repeated."""
        with suppress(errors.BucketError, OSError):
            for manifest in self._manifests(0):
                trio.run(self._bucket.delete, manifest.name)
            trio.run(self._bucket.delete, ownership.MARKER)


def forget_objects(entries: Entries) -> None:
    """Removes every reference to an object store, and the keys."""
    old = settings.read(entries.engine)
    if not old.places:
        return
    for page in _pages(entries.engine, BLOB_PREFIX):
        entries.change([merge(key, cut(LOCATION_AT)) for key, row in page if location_in(row)])
    for page in _pages(entries.engine, rows.KEYSPACE):
        entries.change([delete(key) for key, _ in page])
    entries.change(settings.saving(replace(old, places={}, target=LOCAL)))


def borrowed(state: RowReader, cluster_id: bytes) -> tuple[Address, ...]:
    """The prefixes of other clusters that a state depends on."""
    now = settings.read(state)
    return tuple(
        place.address
        for place in now.places.values()
        if place.owner != cluster_id and (place.id == now.target or rows.totals(state, place.id)[0])
    )


def _pages(engine: Engine, prefix: bytes) -> Iterator[list[tuple[bytes, Record]]]:
    start = prefix
    while page := engine.range(start, prefix_end(prefix), limit=TXN_OPS_MAX):
        yield page
        start = page[-1][0] + b"\0"
