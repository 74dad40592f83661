"""A node's current settings for object stores, and an open Bucket for each place."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from aspenfs import errors
from aspenfs.chunks.bucket import logins, ownership
from aspenfs.chunks.bucket.port import Bucket, BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.bucket.settings import KEY, BucketPlace, ChunkSettings, Upload, read
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event

Opener = Callable[[BucketPlace], Bucket]


def s3_opener(directory: Path) -> Opener:
    """Returns a function that opens a place as an S3Bucket, with the logins saved in a state directory."""
    return lambda place: S3Bucket(
        place.address, lambda: logins.find(directory, place.address), awaits_role=True
    )


class Buckets:
    """Caches the settings row, and an open Bucket for each place. Call `reload` after the state is
    replaced.
    """

    def __init__(
        self,
        store: Store,
        cluster_id: bytes,
        opener: Opener,
        *,
        upload: Upload | None = None,
        cache_bytes: int | None = None,
    ) -> None:
        """`upload` and `cache_bytes` are this mount's options, which override the cluster's values."""
        self._store = store
        self._cluster_id = cluster_id
        self._opener = opener
        self._upload = upload
        self._cache_bytes = cache_bytes
        self._open: dict[tuple[int, BucketAddress], Bucket] = {}
        self.settings = ChunkSettings()
        self.in_doubt: set[int] = set()  # places whose marker was wrong or refused when it was last read
        self.changed: list[Callable[[], object]] = []  # called synchronously; they must not change the store
        store.observe(self._observe, (KEY[:2],))
        self.reload()

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if any(event.key == KEY for event in events):
            self.reload()

    def reload(self) -> None:
        with suppress(errors.Corrupt):  # the store reports the damage, and replaces the state if it can
            stored = read(self._store)
            self.settings = replace(
                stored,
                upload=self._upload or stored.upload,
                cache_bytes=self._cache_bytes or stored.cache_bytes,
            )
        for callback in self.changed:
            callback()

    def owns(self, place_id: int) -> bool:
        """Whether this cluster may add and delete objects at a place. False for LOCAL."""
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
        """Checks the owner marker of a place, unless the place is abandoned. Raises BucketError."""
        if self.is_abandoned(place_id):
            return
        try:
            await ownership.confirm(self.bucket(place_id), self.settings.places[place_id])
        except errors.BucketRefused:
            self.in_doubt.add(place_id)
            raise
        self.in_doubt.discard(place_id)

    def close(self) -> None:
        """Closes all buckets. Later requests reconnect, with the logins that are saved by then."""
        while self._open:
            _, bucket = self._open.popitem()
            bucket.close()
