"""Finds and deletes orphan objects: their upload failed, or its node died or lost its majority meanwhile.

A listing only yields candidates, so a stale or incomplete one can delay a deletion but never cause one. The
fence row, not a clock, ensures that a candidate is never registered afterwards.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.chunks.bucket.port import ListedObject
from aspenfs.chunks.objects import format as fmt
from aspenfs.chunks.objects import generations, rows
from aspenfs.chunks.objects.catalog import ObjectCatalog
from aspenfs.chunks.objects.rows import Manifest
from aspenfs.state_machine.types import put

AGE_NS: Final = 600 * 10**9  # a younger object is probably about to be registered


async def find(
    catalog: ObjectCatalog, place: int, take: Callable[[list[ListedObject]], Awaitable[None]]
) -> None:
    """Lists a place, and passes the names that have no row to `take`, a page at a time."""
    bucket = catalog.buckets.bucket(place)
    after = ""
    while page := await bucket.list(rows.NAMES, after):
        after = page[-1].name
        await take([listed for listed in page if not _has_row(catalog, listed.name)])


async def identify(catalog: ObjectCatalog, place: int, listed: ListedObject) -> Manifest | None:
    """Reads the manifest inside an object. Returns None unless this cluster wrote it. Raises NotFound."""
    object_id = rows.id_of(listed.name)
    if object_id is None:
        return None
    key = catalog.key(place)
    length = min(listed.size, fmt.TABLE_END_MAX) or None
    data = await catalog.buckets.bucket(place).get(listed.name, 0, length)
    table = fmt.open_table(key, object_id, data) if data else b""  # an upload was cut off before its body
    return None if table is None else Manifest(place, object_id, table)


async def sweep(catalog: ObjectCatalog, place: int, now_ns: int) -> None:
    """Deletes the orphan objects of a place that this cluster owns. Raises BucketError, or a transaction's
    error.
    """
    store = catalog.store
    bucket = catalog.buckets.bucket(place)

    async def delete(page: list[ListedObject]) -> None:
        is_fenced = False
        for listed in page:
            try:
                is_old = listed.modified_ns < now_ns - AGE_NS
                manifest = await identify(catalog, place, listed) if is_old else None
            except errors.NotFound:
                continue
            if manifest is None:
                continue
            if not is_fenced:
                await generations.confirm(catalog, place)
                await store.committed((await store.txn([], [put(rows.FENCE, b"")])).revision)
                is_fenced = True
            if _has_row(catalog, listed.name):
                continue
            if catalog.residents(manifest):  # the row was damaged, and `aspen check --repair` gave it up
                await store.txn([], [put(manifest.key, manifest.table)])
            else:
                await bucket.delete(listed.name)

    await find(catalog, place, delete)


def _has_row(catalog: ObjectCatalog, name: str) -> bool:
    """Whether any place has a manifest for this object. Two places may be one prefix under different
    addresses.
    """
    object_id = rows.id_of(name)
    places = catalog.buckets.settings.places
    return object_id is not None and any(
        catalog.manifest(rows.manifest_key(place, object_id)) for place in places
    )
