"""Garbage collection: deletes chunks that are no longer referenced.

The reference counts decide (`references.py`); `garbage.py` tracks which chunks to examine.
"""

from itertools import islice

from aspenfs.chunks.core.locations import location_in
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX, I64
from aspenfs.state_machine.types import EQUAL, compare_value, delete, prefix_end


class ChunkCollector:
    """Deletes the unreferenced chunks from this node's disk."""

    def __init__(self, chunks: RefcountedChunks) -> None:
        self.chunks = chunks
        self.store = chunks.store

    def find_garbage(self, start: bytes, limit: int) -> bytes | None:
        """Scans up to `limit` reference count rows from `start` (b"" at first) and adds the unreferenced
        chunks to the candidates. Returns the next `start`, or None at the end.

        This finds candidates that the previous daemon left behind, and those that did not fit in memory.
        """
        rows = self.store.range(start or CHUNK_PREFIX, prefix_end(CHUNK_PREFIX), limit=limit)
        self.chunks.unreference(key[len(CHUNK_PREFIX) :] for key, row in rows if not count_in(row))
        return rows[-1][0] + b"\0" if len(rows) == limit else None

    async def collect(self, most: int = 100) -> int:
        """Examines up to `most` candidates and deletes the unreferenced ones. Returns the number deleted.

        A restart replays the log entries above the store's replay floor and needs the chunks that they
        reference. So a chunk is deleted only if its count reached 0 at or below the floor. Its row is deleted
        after the chunk, so that `find_garbage` can find the chunk until then. Chunk deletions are synced
        before the log's own entries.
        """
        chunks = self.chunks
        replicas = self.chunks.replicas
        candidates = self.chunks.garbage.candidates
        if not candidates or not replicas.may_collect:
            return 0
        # Without a quorum this node does not know the current references. There is no other await between the
        # barrier and the deletion.
        await self.store.barrier()
        floor = self.store.replay_floor
        to_delete: dict[bytes, int] = {}
        rows: list[bytes] = []
        for digest in list(islice(candidates, most)):
            noticed = candidates.pop(digest)
            if digest in chunks.pinned or replicas.is_pinned(digest):
                continue  # losing the pin makes it a candidate again
            row = self.store.get(CHUNK_PREFIX + digest)
            if chunks.garbage.is_protected(digest) or (noticed if row is None else row.mod_revision) > floor:
                candidates[digest] = noticed  # behind the others
            elif not count_in(row):
                to_delete[digest] = noticed
                # A row with a location is left to the collection of objects.
                if row is not None and replicas.removes_rows and location_in(row) is None:
                    rows.append(CHUNK_PREFIX + digest)
        try:
            chunks.local.delete(list(to_delete))
            if rows:
                compares = [compare_value(key, EQUAL, I64(0)) for key in rows]
                if not (await self.store.txn(compares, [delete(key) for key in rows])).succeeded:
                    candidates.update(to_delete)
        except BaseException:
            candidates.update(to_delete)
            raise
        return len(to_delete)
