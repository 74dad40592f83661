"""Objects without a row: their uploader died, or lost its majority, before it registered them.

A listing only proposes candidates, so one that is late or incomplete delays a deletion and causes none. The
fence makes sure that a candidate is never registered afterwards; no clock is trusted for that.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.kv.types import put
from aspenfs.runtime.bucket.port import Listed
from aspenfs.runtime.objects import format as fmt
from aspenfs.runtime.objects import generations, rows
from aspenfs.runtime.objects.catalog import Catalog
from aspenfs.runtime.objects.rows import Manifest

AGE_NS: Final = 600 * 10**9  # a younger object is probably about to be registered


async def find(catalog: Catalog, place: int, take: Callable[[list[Listed]], Awaitable[None]]) -> None:
    """Lists a place, and passes the names that have no row to `take`, a page at a time."""
    bucket, after = catalog.buckets.bucket(place), ""
    while page := await bucket.list(rows.NAMES, after):
        after = page[-1].name
        await take([listed for listed in page if not _has_row(catalog, listed.name)])


async def identify(catalog: Catalog, place: int, listed: Listed) -> Manifest | None:
    """The manifest inside an object; None unless this cluster wrote the object. NotFound."""
    object_id = rows.id_of(listed.name)
    if object_id is None or not listed.size:
        return None
    key = catalog.key(place)
    data = await catalog.buckets.bucket(place).get(listed.name, 0, min(listed.size, fmt.TABLE_END_MAX))
    table = fmt.open_table(key, object_id, data)
    return None if table is None else Manifest(place, object_id, table)


async def sweep(catalog: Catalog, place: int, now_ns: int) -> None:
    """Deletes the strays of a place that this cluster owns. BucketError, and the errors of a transaction."""
    store, bucket = catalog.store, catalog.buckets.bucket(place)

    async def delete(page: list[Listed]) -> None:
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


def _has_row(catalog: Catalog, name: str) -> bool:
    """At any place: two places may be the same prefix under different addresses."""
    object_id, places = rows.id_of(name), catalog.buckets.settings.places
    return object_id is not None and any(
        catalog.manifest(rows.manifest_key(one, object_id)) for one in places
    )
