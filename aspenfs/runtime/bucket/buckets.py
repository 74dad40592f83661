"""A node's current settings for object stores, and an open Bucket for each place."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.kv.types import Event
from aspenfs.runtime.bucket import logins, ownership
from aspenfs.runtime.bucket.port import Address, Bucket
from aspenfs.runtime.bucket.retrying import S3Bucket
from aspenfs.runtime.bucket.settings import KEY, Place, Settings, Upload, read

Opener = Callable[[Place], Bucket]


def s3_opener(directory: Path) -> Opener:
    """Opens places with the logins that are saved in a state directory."""
    return lambda place: S3Bucket(
        place.address, lambda: logins.find(directory, place.address), awaits_role=True
    )


class Buckets:
    """Follows the settings row. Call `reload` when the whole state has been replaced."""

    def __init__(self, store: Store, cluster_id: bytes, opener: Opener, *, upload: Upload | None = None,
                 cache_bytes: int | None = None) -> None:  # fmt: skip
        """`upload` and `cache_bytes` are this mount's options, which override the cluster's values."""
        self._store, self._cluster_id, self._opener = store, cluster_id, opener
        self._upload, self._cache_bytes = upload, cache_bytes
        self._open: dict[tuple[int, Address], Bucket] = {}
        self.settings = Settings()
        self.in_doubt: set[int] = set()  # places whose marker was wrong or refused when it was last read
        self.changed: list[Callable[[], object]] = []  # called synchronously; they must not change the store
        store.observe(self._observe, (KEY[:2],))
        self.reload()

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if any(event.key == KEY for event in events):
            self.reload()

    def reload(self) -> None:
        with suppress(errors.Corrupt):  # the store reports the damage, and replaces the state if it can
            found = read(self._store)
            self.settings = replace(
                found, upload=self._upload or found.upload, cache_bytes=self._cache_bytes or found.cache_bytes
            )
        for callback in self.changed:
            callback()

    def owns(self, place_id: int) -> bool:
        """Whether this cluster may add and delete objects there. False for LOCAL."""
        place = self.settings.places.get(place_id)
        return place is not None and place.owner == self._cluster_id and not place.is_abandoned

    def is_abandoned(self, place_id: int) -> bool:
        return self.settings.places[place_id].is_abandoned

    def bucket(self, place_id: int) -> Bucket:
        place = self.settings.places[place_id]
        key = (place_id, place.address)
        if key not in self._open:
            self._open[key] = self._opener(place)
        return self._open[key]

    async def confirm(self, place_id: int) -> None:
        """Checks the marker of a place, unless it is abandoned. BucketError."""
        if self.is_abandoned(place_id):
            return
        try:
            await ownership.confirm(self.bucket(place_id), self.settings.places[place_id])
        except errors.BucketRefused:
            self.in_doubt.add(place_id)
            raise
        self.in_doubt.discard(place_id)

    def close(self) -> None:
        """Later requests connect again, with the logins that are saved by then."""
        while self._open:
            self._open.popitem()[1].close()
