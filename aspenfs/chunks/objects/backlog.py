"""The leader's uploads of referenced chunks that are in no object store, and that no other node has queued.

Their writer has died or restarted, or they predate the object store. So this is also how chunks move from the
disks to an object store. No progress is stored: the rows show what is left.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.chunks.core.locations import needs_disks
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.objects.catalog import PAGE_PAUSE_S, PAGE_ROWS, ObjectCatalog
from aspenfs.chunks.objects.uploader import ObjectUploader
from aspenfs.chunks.replication import wire
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.limits import OBJECT_BYTES, OBJECT_QUEUE_MAX
from aspenfs.seams import PeerRequests
from aspenfs.state_machine.types import Record

QUEUED: Final = "objects.queued"  # [digest, ...]; the answer: bytes, one for each: 1 if that node uploads it
ADOPT_AFTER_S: Final = 5.0
_ASK_TIMEOUT_S: Final = 2.0
_QUEUED_BYTES_MAX: Final = 2 * OBJECT_BYTES  # a writer that waits for its upload queues behind these


class UploadBacklog:
    """Tracks referenced chunks that are not uploaded, and queues them on the leader. Runs in the loop's
    thread.
    """

    def __init__(
        self,
        catalog: ObjectCatalog,
        uploader: ObjectUploader,
        replicator: ChunkReplicator,
        peers: PeerRequests,
        leads: Callable[[], bool],
    ) -> None:
        self._catalog = catalog
        self._uploader = uploader
        self._replicator = replicator
        self._peers = peers
        self._leads = leads
        self._due_at: dict[bytes, float] = {}  # by digest: when to adopt the chunk, the earliest first
        self._must_search = True
        peers.handle(QUEUED, self._answer)

    def __len__(self) -> int:
        return len(self._due_at)

    def reset(self) -> None:
        """Clears the backlog and schedules a search of all rows, after the settings or the whole state have
        changed.
        """
        self._due_at.clear()
        self._must_search = True

    def note(self, digest: bytes, row: Record | None) -> None:
        """Adds a chunk to the backlog or removes it, according to its current row."""
        if not needs_disks(row) or not self._catalog.can_upload:
            self._due_at.pop(digest, None)
        elif len(self._due_at) < OBJECT_QUEUE_MAX:
            self._due_at.setdefault(digest, trio.current_time() + ADOPT_AFTER_S)
        else:
            self._must_search = True

    @property
    def _is_in_charge(self) -> bool:
        return self._leads() and self._catalog.can_upload

    async def step(self) -> None:
        if self._must_search and self._is_in_charge:
            self._must_search = False
            is_complete = False
            try:
                await self._search()
                is_complete = self._is_in_charge
            finally:
                self._must_search |= not is_complete
        now = trio.current_time()
        while self._is_in_charge:
            due = list(takewhile(lambda digest: self._due_at[digest] <= now, islice(self._due_at, PAGE_ROWS)))
            if not due:
                return
            await self._adopt(due)

    async def _search(self) -> None:
        on_disk = self._replicator.chunk_store.digests()
        async for page in self._catalog.pages(CHUNK_PREFIX):
            if unstored := [key[len(CHUNK_PREFIX) :] for key, row in page if needs_disks(row)]:
                # In the order of the disk first: chunks that were written together then share an object.
                while self._is_in_charge and (batch := list(islice(on_disk, PAGE_ROWS))):
                    await self._adopt(batch)
                await self._adopt(unstored)

    async def _adopt(self, digests: Sequence[bytes]) -> None:
        """Queues those chunks for upload that no node has queued. Each is rechecked until it has a
        location.
        """
        await trio.sleep(PAGE_PAUSE_S)
        for digest in digests:
            row = self._catalog.row(digest)
            self._due_at.pop(digest, None)
            self.note(digest, row)
        unqueued = [
            digest
            for digest in digests
            if digest not in self._uploader and needs_disks(self._catalog.row(digest))
        ]
        for digest in await self._unclaimed(unqueued):
            while self._uploader.queued_bytes > _QUEUED_BYTES_MAX:
                await self._uploader.wait_for_attempt()
            if not self._is_in_charge:
                return
            if self._replicator.has(digest):
                self._uploader.add(digest)
            elif self._replicator.is_clustered:
                self._replicator.damaged(digest)

    async def _unclaimed(self, digests: list[bytes]) -> list[bytes]:
        """Returns those of `digests` that no connected peer has queued for upload."""
        for node in sorted(self._peers.connected()) if digests else ():
            with suppress(errors.AspenError):  # a second upload does no harm
                answer = await self._peers.request(node, QUEUED, digests, timeout_s=_ASK_TIMEOUT_S)
                flags = wire.flags_of(answer, len(digests))
                digests = [digest for digest, flag in zip(digests, flags, strict=True) if not flag]
        return digests

    async def _answer(self, node: int, body: Any) -> bytes:
        uploader = self._uploader
        return bytes(uploader.failure is None and digest in uploader for digest in wire.digests_of(body))
