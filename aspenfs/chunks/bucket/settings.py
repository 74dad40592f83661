"""The row `c/chunks`: where the cluster keeps its chunks, and the keys that encrypt them there.

    c/chunks  ->  msgpack map with the fields of `ChunkSettings`; `places` is a list of maps

The row is not encrypted, because files must be readable while the secrets are sealed. It contains no
credentials (`logins.py`). Without the row, all chunks are on the nodes' disks.

A place's key protects against the store's operator, not against someone who has a host's disk or a backup.
Moving to another prefix encrypts everything with a new key. Credentials are not in the row: every backup
would contain the means to delete the bucket.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import msgpack

from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    RowLookup,
    absent,
    compare_mod_revision,
    put,
)

KEY: Final = b"c/chunks"
COPY: Final = b"o/s"  # a second copy, usually on another page: losing the keys loses all objects
LOCAL: Final = 0  # as a target: the disks of the nodes
KEY_BYTES: Final = 32

Upload = Literal["behind", "through"]


@dataclass(frozen=True, slots=True)
class BucketPlace:
    """A prefix in an object store that has held chunks. It stays in the settings, so that its key is never
    lost.
    """

    id: int  # from 1
    address: BucketAddress
    owner: bytes  # the id of the only cluster that may add and delete objects
    key: bytes = field(repr=False)
    mark: str = ""  # random, also in the marker object: identifies the prefix under any address
    is_abandoned: bool = False  # its objects count as lost, and it gets no requests


@dataclass(frozen=True, slots=True)
class ChunkSettings:
    places: Mapping[int, BucketPlace] = field(default_factory=dict)
    target: int = LOCAL  # the place that all chunks move to
    upload: Upload = "behind"
    cache_bytes: int | None = None  # of each node; None: a quarter of its disk
    keep_until_ns: int = 0  # no object is deleted before this wall-clock time, because a backup needs them

    def marked(self, mark: str) -> BucketPlace | None:
        return next((place for place in self.places.values() if place.mark == mark), None)

    @property
    def next_id(self) -> int:
        return max(self.places, default=LOCAL) + 1

    def with_place(self, place: BucketPlace) -> ChunkSettings:
        return replace(self, places={**self.places, place.id: place})


def pack(settings: ChunkSettings) -> bytes:
    places = [
        {
            "id": place.id,
            "owner": place.owner,
            "key": place.key,
            "mark": place.mark,
            **place.address._asdict(),
        }
        | {"abandoned": place.is_abandoned}
        for place in settings.places.values()
    ]
    fields = {
        "places": places,
        "target": settings.target,
        "upload": settings.upload,
        "cache_bytes": settings.cache_bytes,
        "keep_until_ns": settings.keep_until_ns,
    }
    return bytes(msgpack.packb(fields))


def unpack(value: bytes) -> ChunkSettings:
    """Decodes the settings row, ignoring unknown fields."""
    row = msgpack.unpackb(value)
    places = {}
    for place in row["places"]:
        address = BucketAddress(*(place[name] for name in BucketAddress._fields))
        places[place["id"]] = BucketPlace(
            place["id"], address, place["owner"], place["key"], place["mark"], place.get("abandoned", False)
        )
    return ChunkSettings(places, row["target"], row["upload"], row["cache_bytes"], row["keep_until_ns"])


def read(rows: RowLookup) -> ChunkSettings:
    row = rows.get(KEY)
    return ChunkSettings() if row is None else unpack(row.value)


def saving(settings: ChunkSettings) -> list[Operation]:
    return [put(key, pack(settings)) for key in (KEY, COPY)]


def unchanged(rows: RowLookup) -> Compare:
    """Returns a compare that holds until the settings change."""
    row = rows.get(KEY)
    return absent(KEY) if row is None else compare_mod_revision(KEY, EQUAL, row.mod_revision)


async def change(store: Store, edit: Callable[[ChunkSettings], ChunkSettings]) -> None:
    """Applies `edit` to the settings and commits the result. After a concurrent change it calls
    `edit` again.
    """
    # Rewriting equal settings would make every upload under way start again.
    while (new := edit(read(store))) != read(store):
        if (await store.txn([unchanged(store)], saving(new))).succeeded:
            break
        await store.barrier()
    await store.committed()
