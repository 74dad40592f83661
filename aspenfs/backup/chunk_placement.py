"""Uploads a restored cluster's chunks to an object store, and handles references to the old cluster's
objects.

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
from aspenfs.backup.new_cluster import OfflineApplier
from aspenfs.chunks.bucket import ownership, settings
from aspenfs.chunks.bucket.port import Bucket, BucketAddress
from aspenfs.chunks.bucket.settings import KEY_BYTES, LOCAL, BucketPlace
from aspenfs.chunks.core.locations import LOCATION_AT, location_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.format import seal
from aspenfs.chunks.objects.rows import Manifest
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.limits import OBJECT_BYTES, OBJECT_CHUNKS_MAX, TXN_OPS_MAX
from aspenfs.seams import Entropy
from aspenfs.state_machine import levels
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.types import Record, RowReader, cut, delete, merge, prefix_end


class RestoreDestination(NamedTuple):
    """The prefix in an object store that receives the restored cluster's chunks."""

    address: BucketAddress
    bucket: Bucket


class RestoreUploader:
    """Packs a backup's chunks into objects and uploads them as they are read, so no disk has to hold them.

    Its methods block.
    """

    def __init__(
        self, destination: RestoreDestination, cluster: NodeIdentity, entropy: Entropy, notes: IO[bytes]
    ) -> None:
        """Claims the prefix for the new cluster, or raises BucketError. `notes` is a scratch file for the
        manifests.
        """
        self._bucket = destination.bucket
        self._entropy = entropy
        self._notes = notes
        mark = trio.run(ownership.claim, self._bucket, cluster, entropy)
        # The id depends on the backup's settings, and is not part of an object.
        self._place = BucketPlace(
            0, destination.address, cluster.cluster_id, entropy.random_bytes(KEY_BYTES), mark
        )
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
        self._chunks = {}
        self._size = 0

    def _manifests(self, place: int) -> Iterator[Manifest]:
        self._notes.seek(0)
        return (Manifest(place, *noted) for noted in msgpack.Unpacker(self._notes))

    def register(self, entries: OfflineApplier) -> None:
        """Uploads the remaining chunks, records all objects in the state, and makes the prefix the cluster's
        target.
        """
        if self._chunks:
            self._upload()
        entries.run(entries.engine.level_command(levels.OBJECTS))
        old = settings.read(entries.engine)
        new = replace(old.with_place(replace(self._place, id=old.next_id)), target=old.next_id)
        entries.change(settings.saving(new))
        for manifest in self._manifests(new.target):
            entries.change(rows.registration(manifest))

    def discard(self) -> None:
        """Tries to empty the prefix after a failure, so that the restore can be repeated."""
        with suppress(errors.BucketError, OSError):
            for manifest in self._manifests(0):
                trio.run(self._bucket.delete, manifest.name)
            trio.run(self._bucket.delete, ownership.MARKER)


def forget_objects(entries: OfflineApplier) -> None:
    """Removes every reference to an object store from the state, including the encryption keys."""
    old = settings.read(entries.engine)
    if not old.places:
        return
    for page in _pages(entries.engine, CHUNK_PREFIX):
        entries.change([merge(key, cut(LOCATION_AT)) for key, row in page if location_in(row)])
    for page in _pages(entries.engine, rows.KEYSPACE):
        entries.change([delete(key) for key, _ in page])
    entries.change(settings.saving(replace(old, places={}, target=LOCAL)))


def borrowed_prefixes(state: RowReader, cluster_id: bytes) -> tuple[BucketAddress, ...]:
    """Returns the object store prefixes that the state depends on but that other clusters own."""
    current = settings.read(state)
    borrowed = []
    for place in current.places.values():
        if place.owner == cluster_id:
            continue
        if place.id == current.target or _has_objects(state, place.id):
            borrowed.append(place.address)
    return tuple(borrowed)


def _has_objects(state: RowReader, place: int) -> bool:
    object_count, _ = rows.totals(state, place)
    return object_count > 0


def _pages(engine: Engine, prefix: bytes) -> Iterator[list[tuple[bytes, Record]]]:
    start = prefix
    while page := engine.range(start, prefix_end(prefix), limit=TXN_OPS_MAX):
        yield page
        start = page[-1][0] + b"\0"
