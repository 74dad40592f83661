"""Checks the object stores against the rows, for `aspen check`, while the cluster runs.

Each object is requested by name, so a stale listing cannot make it look missing. The chunks of a missing or
damaged object are uploaded again if any node still has them.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from aspenfs import errors
from aspenfs.chunks.bucket.port import ListedObject
from aspenfs.chunks.core.locations import location_in
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.objects import orphan_objects, rows
from aspenfs.chunks.objects.catalog import TRANSIENT_ERRORS, ObjectCatalog, Page
from aspenfs.chunks.objects.rows import Manifest
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.limits import OBJECT_UPLOADS_MAX


class ObjectProblem(NamedTuple):
    """A problem with the object at the URL `where`. `lost` lists referenced chunks of which no copy was
    found.
    """

    where: str
    text: str
    is_mended: bool = False
    lost: tuple[bytes, ...] = ()


Report = Callable[[ObjectProblem], Awaitable[object]]


class ObjectCheck:
    """One check of all objects. With `read` it verifies every chunk; otherwise it reads each object's last
    byte.
    """

    def __init__(
        self, catalog: ObjectCatalog, replicator: ChunkReplicator, report: Report, *, read: bool
    ) -> None:
        self._catalog = catalog
        self._replicator = replicator
        self._report = report
        self._read = read

    async def run(self, progress: Callable[[int, int], None] = lambda *_: None) -> int:
        """Checks all objects, and returns their number. Raises BucketError or NoQuorum.

        `progress` gets the number of checked objects and that of all, before each page of them.
        """
        catalog = self._catalog
        total = sum([len(page) async for page in catalog.pages(rows.MANIFESTS)])
        count = 0
        async for page in catalog.pages(rows.MANIFESTS):
            progress(count, total)
            count += len(page)
            for manifest, bad in await self._probe_all(page):
                await self._mend(manifest, bad)
        unlisted = set()
        async for page in catalog.pages(CHUNK_PREFIX):
            used = {(at.place, at.object) for _, row in page if (at := location_in(row))}
            unlisted |= {
                address for address in used if catalog.store.get(rows.manifest_key(*address)) is None
            }
        for place, object_id in sorted(unlisted):
            text = "is in use and has no row; the leader restores the row from the object within a day"
            await self._report(ObjectProblem(self._url(place, rows.name_of(object_id)), text))
        for place in catalog.places_in_use():
            if catalog.buckets.owns(place):
                await orphan_objects.find(catalog, place, partial(self._report_foreign, place))
        return count

    def _url(self, place: int, name: str) -> str:
        return f"{self._catalog.url(place)}/{name}"

    async def _probe_all(self, page: Page) -> list[tuple[Manifest, set[bytes]]]:
        unprobed = deque(Manifest.of_row(*row) for row in page)
        flawed: list[tuple[Manifest, set[bytes]]] = []
        failures: list[errors.AspenError] = []

        async def work() -> None:
            try:
                while unprobed and not failures:
                    manifest = unprobed.popleft()
                    if bad := await self._probe(manifest):
                        flawed.append((manifest, bad))
            except TRANSIENT_ERRORS as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(OBJECT_UPLOADS_MAX):
                nursery.start_soon(work)
        if failures:
            raise failures[0]
        return flawed

    async def _probe(self, manifest: Manifest) -> set[bytes]:
        """Returns the digests of the chunks that cannot be read from an object."""
        await trio.lowlevel.checkpoint()
        residents = self._catalog.residents(manifest)
        if not residents:
            return set()
        if self._read or self._catalog.buckets.is_abandoned(manifest.place):
            return residents.keys() - await self._catalog.read(residents)
        try:
            await self._catalog.buckets.bucket(manifest.place).get(manifest.name, manifest.size - 1, 1)
        except errors.NotFound, errors.OutOfRange:
            return set(residents)
        return set()

    async def _mend(self, manifest: Manifest, bad: set[bytes]) -> None:
        """Uploads again those unreadable chunks that are referenced and that a node has, and reports it."""
        catalog = self._catalog
        await catalog.store.barrier()  # the leader may have collected the object
        named = [
            digest
            for digest in catalog.residents(manifest)
            if digest in bad and count_in(catalog.row(digest)) > 0
        ]
        if not named:
            return
        copies = await self._replicator.copies(named)
        lost = tuple(digest for digest in named if digest not in copies)
        is_uploaded = bool(copies) and await catalog.write(copies)
        text = f"{len(named)} chunks are missing or damaged"
        if lost:
            text += f", and no reachable node has {len(lost)} of them: restore their files from a backup"
        await self._report(
            ObjectProblem(self._url(manifest.place, manifest.name), text, is_uploaded and not lost, lost)
        )

    async def _report_foreign(self, place: int, page: list[ListedObject]) -> None:
        """Reports the objects in `page` that this cluster did not write.

        Its own orphan objects are normal: any crash leaves some, and the leader deletes them.
        """
        for listed in page:
            with suppress(errors.NotFound):
                if await orphan_objects.identify(self._catalog, place, listed) is None:
                    text = "was not written by this cluster, which will never delete it"
                    await self._report(ObjectProblem(self._url(place, listed.name), text))
