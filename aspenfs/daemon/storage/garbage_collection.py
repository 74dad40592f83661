"""Deletes unreferenced chunks and compacts the chunk store, in small steps between requests."""

from collections.abc import Callable
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.host.loop import recurring
from aspenfs.limits import CHUNK_SEGMENT_BYTES, MIB

PERIOD_S: Final = 2.0
COLLECTIONS_MAX: Final = 20  # of a hundred chunks, each time
SEARCH_ROWS: Final = 200  # in one turn of the loop, some 1 ms
SEARCH_PAUSE_S: Final = 0.01
LIVE_SHARE_MAX: Final = 0.5  # of a segment that is compacted, so that no more is copied than is freed
TIGHT_LIVE_SHARE_MAX: Final = 0.9  # the same on a disk that is nearly full
_SPARE_BYTES: Final = 4 * MIB  # for the state, while a segment is copied


class GarbageCollection:
    """The background task that collects unreferenced chunks.

    `on_compaction` is called after each compaction: with the NoSpace error if the disk was full, otherwise
    with None. `room` returns the bytes that a compaction can use if the disk is nearly full, and otherwise 0.
    """

    def __init__(
        self,
        chunks: RefcountedChunks,
        chunk_store: ChunkStore,
        on_compaction: Callable[[errors.NoSpace | None], object],
        room: Callable[[], int] = lambda: 0,
    ) -> None:
        self.garbage = chunks.garbage
        self.chunk_store = chunk_store
        self.on_compaction = on_compaction
        self._collector = ChunkCollector(chunks)
        self._room = room
        self._must_compact = True
        self._compacted_share = LIVE_SHARE_MAX
        self._next_row: bytes | None = b""  # of the search for candidates under way; None: there is none

    async def run(self) -> None:
        """Searches for garbage and collects it, until cancelled. Raises SyncFailed, after which the node must
        stop.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recurring.CHUNK_COLLECTION.repeat, PERIOD_S, self._collect)
            nursery.start_soon(recurring.CHUNK_COLLECTION.repeat, PERIOD_S, self._search)

    async def _search(self) -> float | None:
        """Scans the next rows for unreferenced chunks that are not on the in-memory list of candidates.

        Returns the pause before the next step, or None if no scan is in progress.
        """
        if self._next_row is None and self.garbage.overlooked and not self.garbage.candidates:
            self.garbage.begin_search()
            self._next_row = b""
        if self._next_row is not None:
            self._next_row = self._collector.find_garbage(self._next_row, SEARCH_ROWS)
        return None if self._next_row is None else SEARCH_PAUSE_S

    async def _collect(self) -> None:
        """Deletes some unreferenced chunks, and then compacts if that may free space."""
        for _ in range(COLLECTIONS_MAX if self.garbage.candidates else 0):
            if not await self._collector.collect():
                break
            self._must_compact = True
            await trio.lowlevel.checkpoint()
        # On a nearly full disk, fuller segments are compacted too, if their live chunks fit into the room.
        fitting = (self._room() - _SPARE_BYTES) / CHUNK_SEGMENT_BYTES
        live_share_max = max(LIVE_SHARE_MAX, min(fitting, TIGHT_LIVE_SHARE_MAX))
        # Where writers are refused, the growing segment never fills up, and would keep its deleted chunks.
        if fitting >= 1 and self.chunk_store.finish_sparse_segment(live_share_max):
            await trio.to_thread.run_sync(self.chunk_store.sync)
            self._must_compact = True
        if self._must_compact or live_share_max > self._compacted_share:
            await self._compact(live_share_max)

    async def _compact(self, live_share_max: float) -> None:
        """Gives the space of deleted chunks back to the disk."""
        try:
            for step in self.chunk_store.collect(live_share_max=live_share_max):
                if step.needs_sync:
                    await trio.to_thread.run_sync(self.chunk_store.sync)
                await trio.lowlevel.checkpoint()
        except errors.Busy:  # the cache of an object store is compacting
            return
        except errors.NoSpace as error:
            self.on_compaction(error)
            raise
        self.on_compaction(None)
        self._must_compact = False
        self._compacted_share = live_share_max
