"""Deleting chunks that nothing names any more.

The counts of references decide (`references.py`); which chunks to look at is noted in `garbage.py`.
"""

from itertools import islice

from aspenfs.filesystem.layout import BLOB_PREFIX, I64
from aspenfs.filesystem.locations import location_in
from aspenfs.filesystem.references import count_in
from aspenfs.filesystem.volume import Volume
from aspenfs.kv.types import EQUAL, compare_value, delete, prefix_end


class Collector:
    """Collects the garbage of one volume."""

    def __init__(self, volume: Volume) -> None:
        self.volume, self.store, self.blobs = volume, volume.store, volume.blobs

    def find_garbage(self, start: bytes, limit: int) -> bytes | None:
        """Searches `limit` rows of chunks from `start` (at first b"") for candidates: those that the last
        process on this node left behind, and those that found no room in memory. Where to go on; None at the
        end."""
        rows = self.store.range(start or BLOB_PREFIX, prefix_end(BLOB_PREFIX), limit=limit)
        self.volume.unreference(key[len(BLOB_PREFIX) :] for key, row in rows if not count_in(row))
        return rows[-1][0] + b"\0" if len(rows) == limit else None

    async def collect(self, most: int = 100) -> int:
        """Looks at up to `most` candidates, and deletes those that nothing names; how many it deleted.

        The next start evaluates the entries above the store's replay floor again, and needs the bytes that
        they name. So a chunk is deleted only if its count became 0 at or below the floor. Its row is deleted
        after it: until then `find_garbage` finds the chunk. Deletions of bytes are synced before the log's
        own entries.
        """
        volume, replicas, candidates = self.volume, self.volume.replicas, self.volume.garbage.candidates
        if not candidates or not replicas.may_collect:
            return 0
        # Without a quorum this node does not know what is named by now. There is no other await between the
        # barrier and the deletion.
        await self.store.barrier()
        floor = self.store.replay_floor
        to_delete: dict[bytes, int] = {}
        rows: list[bytes] = []
        for digest in list(islice(candidates, most)):
            noticed = candidates.pop(digest)
            if digest in volume.pinned or replicas.is_pinned(digest):
                continue  # losing the pin makes it a candidate again
            row = self.store.get(BLOB_PREFIX + digest)
            if volume.garbage.is_protected(digest) or (noticed if row is None else row.mod_revision) > floor:
                candidates[digest] = noticed  # behind the others
            elif not count_in(row):
                to_delete[digest] = noticed
                # A row with a location is left to the collection of objects.
                if row is not None and replicas.removes_rows and location_in(row) is None:
                    rows.append(BLOB_PREFIX + digest)
        try:
            self.blobs.delete(list(to_delete))
            if rows:
                compares = [compare_value(key, EQUAL, I64(0)) for key in rows]
                if not (await volume.txn(compares, [delete(key) for key in rows])).succeeded:
                    candidates.update(to_delete)
        except BaseException:
            candidates.update(to_delete)
            raise
        return len(to_delete)
