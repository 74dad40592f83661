"""Keeps an old copy of the state, such as the snapshot of a disk, from deleting objects.

Such a copy has the cluster's id, and no rows for newer objects. So the leader keeps a counter, first in a row
and then in the object `generation`. A state whose row is below that object is outdated.
"""

from collections.abc import Callable
from typing import Final

from aspenfs import errors
from aspenfs.chunks.core.rows import I64
from aspenfs.chunks.objects import rows
from aspenfs.chunks.objects.catalog import ObjectCatalog
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import put

NAME: Final = "generation"
PERIOD_S: Final = 60.0


async def confirm(catalog: ObjectCatalog, place: int) -> int:
    """Checks that this state is recent enough to delete objects at a place. Returns the place's generation.

    Raises BucketRefused if the state is an old copy, another BucketError, or NoQuorum.
    """
    await catalog.buckets.confirm(place)
    try:
        stored = int.from_bytes(await catalog.buckets.bucket(place).get(NAME), "little")
    except errors.NotFound:
        return 0
    await catalog.store.barrier()
    if stored > _recorded(catalog, place):
        url = catalog.url(place)
        raise errors.BucketRefused(
            f"this is an old copy of the state, so it deletes nothing in {url}; unmount it or, if no newer "
            f"state is left, delete {url}/{NAME} and run `aspen check`"
        )
    return stored


def _recorded(catalog: ObjectCatalog, place: int) -> int:
    row = catalog.store.get(rows.GENERATIONS + pack_u64(place))
    return 0 if row is None else int.from_bytes(row.value, "little")


class Generations:
    """Advances the target's generation after objects were added or deleted."""

    def __init__(self, catalog: ObjectCatalog, leads: Callable[[], bool]) -> None:
        self._catalog = catalog
        self._leads = leads
        self._covered = 0  # the revision of the target's totals at the latest success
        self.failure: errors.BucketError | None = None

    async def step(self) -> float | None:
        """Advances the generation if that is due. Returns a shorter pause after a failure, or else None."""
        place = self._catalog.target
        changed = self._revision(rows.TOTALS + pack_u64(place))
        try:
            if self._leads() and self._catalog.can_upload and changed not in (0, self._covered):
                await self._advance(place, changed)
                self._covered = changed
        except errors.BucketError as error:
            self.failure = error.with_traceback(None)
            return PERIOD_S / 30  # so that the failure ends soon after its cause
        self.failure = None
        return None

    async def _advance(self, place: int, changed: int) -> None:
        catalog = self._catalog
        store = self._catalog.store
        key = rows.GENERATIONS + pack_u64(place)
        stored = await confirm(catalog, place)
        if changed > self._revision(key):
            # One above the object and no more: a copy must not overtake the original while its puts fail.
            number = max(_recorded(catalog, place), stored + 1)
            await store.txn([catalog.unchanged(key)], [put(key, I64(number))])
        if (number := _recorded(catalog, place)) > stored:
            await store.committed(store.revision)
            await catalog.buckets.bucket(place).put(NAME, I64(number))

    def _revision(self, key: bytes) -> int:
        row = self._catalog.store.get(key)
        return 0 if row is None else row.mod_revision
