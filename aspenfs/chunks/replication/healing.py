"""Replaces the damaged chunks on this node's disk with copies from other nodes or an object store.

The chunk store records the damage, whether a read, a compaction, `aspen check` or the monthly scrub has met
it. It knows a damaged copy by its digest's prefix, since the digest on the disk may be damaged too. Chunks
that are absent are the job of `repair.py`.
"""

import logging
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.core import references
from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.local.format import DIGEST_BYTES, prefix_of
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.host.loop import recurring

logger = logging.getLogger(__name__)

PERIOD_S: Final = 1.0
RETRY_S: Final = 600.0  # each attempt reads the damaged copy again, which is slow on a failing disk
_PAUSE_S: Final = 0.01  # between two chunks


class ChunkHealer:
    """A background task that ends the damage that the chunk store has recorded."""

    def __init__(self, replicator: ChunkReplicator, garbage: GarbageCandidates) -> None:
        self._replicator = replicator
        self._chunk_store = replicator.chunk_store
        self._garbage = garbage
        # Digest prefix -> the time of the next attempt, from a failed one until the damage has ended.
        self._retry_at: dict[int, float] = {}

    async def run(self) -> None:
        await recurring.CHUNK_HEALING.repeat(PERIOD_S, self._heal_due, self._has_work)

    def _has_work(self) -> bool:
        return bool(self._retry_at or self._chunk_store.damaged_prefixes())

    async def _heal_due(self) -> None:
        damaged = self._chunk_store.damaged_prefixes()
        self._retry_at = {prefix: at for prefix, at in self._retry_at.items() if prefix in damaged}
        for prefix in damaged:
            if prefix in self._retry_at and trio.current_time() < self._retry_at[prefix]:
                continue
            for digest in self._chunk_store.recheck(prefix):
                if not await self._heal(digest or self._digest_with(prefix)):
                    self._retry_at[prefix] = trio.current_time() + RETRY_S
            await trio.sleep(_PAUSE_S)

    def _digest_with(self, prefix: int) -> bytes:
        """Finds the digest of a copy with a damaged header among the reference counts.

        A chunk without one is garbage. It gets the prefix with zeros, by which the store can delete it.
        """
        padded = prefix.to_bytes(8, "big").ljust(DIGEST_BYTES, b"\0")
        for digest, _ in references.rows(self._replicator.store, padded, 1):
            if prefix_of(digest) == prefix:
                return digest
        return padded

    async def _heal(self, digest: bytes) -> bool:
        """Stores a good copy of a chunk, and returns whether there was one and room for it."""
        replicator = self._replicator
        with suppress(errors.Unavailable, errors.BucketError):
            data = await replicator.fetch(digest)
            # A read from an object store may bypass the disk.
            if replicator.has(digest) or replicator.fetcher.keep(digest, data):
                logger.info("chunk=%s was damaged on this disk, and is repaired", digest.hex())
                return True
        if references.count(replicator.store, digest) <= 0:
            self._garbage.add((digest,))
        elif replicator.is_clustered:
            replicator.damaged(digest)  # that fetches it as soon as a node with a copy connects
        return False
