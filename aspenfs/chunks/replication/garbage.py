"""Finds unreferenced chunks on this node's disk, as candidates for garbage collection.

Normally the log shows that a chunk's reference count has become 0. Each node then deletes its copy, once no
replay of its log needs it and it is not pinned (`chunks/core/collector.py`). This module finds the candidates
that no log entry reveals: chunks pushed by a node that died before referencing them, and chunks that lost
their last reference while this node was away. The collector checks each candidate again.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.core import references
from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.replication.pins import ChunkPins
from aspenfs.host.loop import recurring
from aspenfs.limits import CHUNK_PIN_S
from aspenfs.state_machine.store import Store

logger = logging.getLogger(__name__)

PERIOD_S: Final = 5.0
ROWS: Final = 200  # looked at in one turn of the loop: some 1 ms
PAUSE_S: Final = 0.01


class GarbageSearch:
    """A background task that finds unreferenced chunks. `leads` returns whether this node is the leader."""

    def __init__(
        self,
        store: Store,
        chunk_store: ChunkStore,
        pins: ChunkPins,
        garbage: GarbageCandidates,
        is_shared: Callable[[], bool],
        leads: Callable[[], bool],
    ) -> None:
        self._store = store
        self._chunk_store = chunk_store
        self._pins = pins
        self._garbage = garbage
        self._is_shared = is_shared
        self._leads = leads
        self._led = False
        self._to_sweep = True
        self._walk: Iterator[list[bytes]] | None = None  # of the sweep under way
        # The pins of the previous process are lost, so collect nothing until they would have expired.
        self._sweep_at = trio.current_time() + CHUNK_PIN_S

    def sweep(self) -> None:
        """Schedules a scan of all stored chunks. It starts once the previous process's pins have expired."""
        self._to_sweep = True

    @property
    def may_collect(self) -> bool:
        return not self._is_shared() or trio.current_time() >= self._sweep_at

    def unnamed(self, digest: bytes) -> None:
        """Adds a chunk whose reference count is 0 to the candidates. If there are too many,
        schedules a scan.
        """
        if len(self._garbage.candidates) >= self._garbage.most:
            self._to_sweep = True
        self._garbage.add((digest,))

    async def run(self) -> None:
        while True:
            await trio.sleep(PERIOD_S)
            if self._is_shared():
                try:
                    await self._once()
                    recurring.CHUNK_COLLECTION.succeeded()
                except errors.ClusterError as error:
                    recurring.CHUNK_COLLECTION.failed(error)
                    logger.info("looking for chunks without a name waits: %s", error)
                    self._walk = None
                    self._to_sweep = True

    async def _once(self) -> None:
        for batch in _slices(self._pins.ended()):
            await self._note_unnamed(batch)
        if self._leads() and not self._led:
            # Find rows with a count of 0 that no leader has deleted yet: see `ChunkCollector.find_garbage`.
            self._garbage.request_search()
        self._led = self._leads()
        await self._sweep_on()

    async def _sweep_on(self) -> None:
        """Continues the scan of all chunks, until it ends or the list of candidates is half full."""
        if self._to_sweep and self._walk is None and self.may_collect:
            self._to_sweep = False
            self._walk = _slices(self._chunk_store.digests())
        while self._walk is not None and len(self._garbage.candidates) < self._garbage.most // 2:
            batch = next(self._walk, None)
            if batch is None:
                self._walk = None
            else:
                await self._note_unnamed(batch)

    async def _note_unnamed(self, digests: list[bytes]) -> None:
        for digest in digests:
            with suppress(errors.Corrupt):  # the store reports the damaged row, and its chunk stays
                if references.count(self._store, digest) <= 0 and digest not in self._pins:
                    self.unnamed(digest)
        await trio.sleep(PAUSE_S)


def _slices(digests: Iterable[bytes]) -> Iterator[list[bytes]]:
    batch = []
    for digest in digests:
        batch.append(digest)
        if len(batch) == ROWS:
            yield batch
            batch = []
    if batch:
        yield batch
