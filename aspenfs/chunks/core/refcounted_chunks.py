"""Stores and reads chunks for a feature, and updates their reference counts in the feature's transactions.

It implements the chunk interface of `features/forge/core/ports.py`.
"""

from collections.abc import Mapping, Sequence

from aspenfs import errors
from aspenfs.chunks.core import references
from aspenfs.chunks.core.references import References
from aspenfs.features.files.core.volume import Volume
from aspenfs.kv.types import Compare, Operation, TxnResult


class RefcountedChunks:
    def __init__(self, volume: Volume) -> None:
        self._volume = volume

    def put(self, data: bytes) -> bytes:
        volume = self._volume
        digest = volume.chunk_store.put(data)
        volume.pinned[digest] = volume.pinned.get(digest, 0) + 1
        return digest

    def release(self, digests: Sequence[bytes]) -> None:
        pinned = self._volume.pinned
        for digest in digests:
            if pinned[digest] == 1:
                del pinned[digest]
            else:
                pinned[digest] -= 1
        self._volume.unreference(digests)  # cheap to look at again, costly to forget

    async def read(self, digest: bytes, offset: int, size: int) -> bytes:
        volume = self._volume
        if volume.chunk_store.has(digest):
            try:
                return bytes(volume.chunk_store.get(digest, offset, size))
            except errors.Corrupt:
                if not volume.replicas.is_clustered and volume.replicas.objects is None:
                    raise
        return (await volume.replicas.fetch(digest))[offset : offset + size]

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], named: Mapping[bytes, int]
    ) -> TxnResult:
        volume, counts = self._volume, References()
        objects = volume.replicas.objects
        if objects is not None and (new := [one for one in named if named[one] > 0 and one in volume.pinned]):
            await objects.wait_for_room()
            if objects.writes_through:
                await objects.secure(new)
        for digest, delta in named.items():
            counts.change(digest, delta)
        operations = [*then, *counts.operations()]
        if volume.replicas.is_clustered:
            compares = [*compares, *references.guards(volume.store, operations)]
        # Without an origin: other users' inodes of the same directory are out of date, too.
        result = await volume.store.txn(compares, operations)
        if result.succeeded:
            volume.unreference(counts.lost())
        return result

    async def yield_to_loop(self) -> None:
        await self._volume.yield_to_loop()
