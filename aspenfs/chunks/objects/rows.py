"""The rows that describe objects, in the keyspace o/.

    o/o <place> id   manifest   digest and length u32 of each chunk, in the object's order; never changed
    o/d <place> id   deferral   the object is empty, and kept for a backup until this time, i64 ns
    o/u <place>      totals     objects i64, their bytes i64
    o/g <place>      generation i64, see `generations.py`
    o/s              settings   a copy of c/chunks
    o/f              fence      no value: an upload that began before its last change cannot be registered
    o/h <lease>      hold       no value: a backup is running; attached to the lease

<x> is u64 big-endian, numbers in values are little-endian. Not here: the location of a chunk
(`chunks/core/locations.py`).
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from aspenfs.chunks.core.locations import LOCATION, LOCATION_AT, Location
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import (
    Operation,
    Record,
    RowReader,
    add,
    delete,
    merge,
    patch,
    prefix_end,
    put,
)

KEYSPACE: Final = b"o/"
MANIFESTS: Final = b"o/o"
DEFERRALS: Final = b"o/d"
TOTALS: Final = b"o/u"
GENERATIONS: Final = b"o/g"
FENCE: Final = b"o/f"
HOLDS: Final = b"o/h"

NAMES: Final = "objects/"
ID_BYTES: Final = 16
HEAD_BYTES: Final = 12
TAG_BYTES: Final = 16
ENTRY: Final = struct.Struct("<32sI")  # a chunk's digest and length
_TOTALS: Final = struct.Struct("<qq")  # objects and their bytes; `add` changes them at the offsets 0 and 8


class Manifest(NamedTuple):
    """The list of the chunks in one object. `table` is a sequence of ENTRY."""

    place: int
    id: bytes
    table: bytes

    @classmethod
    def of_chunks(cls, place: int, object_id: bytes, chunks: Iterable[tuple[bytes, bytes]]) -> Manifest:
        return cls(place, object_id, b"".join(ENTRY.pack(digest, len(data)) for digest, data in chunks))

    @classmethod
    def of_row(cls, key: bytes, row: Record) -> Manifest:
        return cls(int.from_bytes(key[len(MANIFESTS) : -ID_BYTES], "big"), key[-ID_BYTES:], row.value)

    @property
    def key(self) -> bytes:
        return manifest_key(self.place, self.id)

    @property
    def deferral_key(self) -> bytes:
        return DEFERRALS + pack_u64(self.place) + self.id

    @property
    def name(self) -> str:
        return name_of(self.id)

    @property
    def size(self) -> int:
        """The size of the object in bytes."""
        chunk_bytes: int = sum(length + TAG_BYTES for _, length in ENTRY.iter_unpack(self.table))
        return HEAD_BYTES + len(self.table) + TAG_BYTES + chunk_bytes

    def locations(self) -> dict[bytes, Location]:
        """Returns each chunk's location in this object, by digest, in order. Its row may point elsewhere by
        now.
        """
        locations = {}
        offset = HEAD_BYTES + len(self.table) + TAG_BYTES
        for digest, length in ENTRY.iter_unpack(self.table):
            locations[digest] = Location(self.id, self.place, offset, length)
            offset += length + TAG_BYTES
        return locations


def name_of(object_id: bytes) -> str:
    """Returns an object's name in the bucket. There are 256 prefixes, as some servers keep a directory for
    each.
    """
    return f"{NAMES}{object_id[:1].hex()}/{object_id.hex()}"


def id_of(name: str) -> bytes | None:
    """Returns the object id in a name made by `name_of`, or None for any other name."""
    try:
        object_id = bytes.fromhex(name[-2 * ID_BYTES :])
    except ValueError:
        return None
    return object_id if name_of(object_id) == name else None


def manifest_key(place: int, object_id: bytes = b"") -> bytes:
    return MANIFESTS + pack_u64(place) + object_id


def objects(state: RowReader) -> Iterator[Manifest]:
    return (Manifest.of_row(*row) for row in state.scan(MANIFESTS, prefix_end(MANIFESTS)))


def totals(state: RowReader, place: int) -> tuple[int, int]:
    """Returns the number of objects at a place, and their total size in bytes."""
    row = state.get(TOTALS + pack_u64(place))
    return (0, 0) if row is None else _TOTALS.unpack(row.value)


def registration(manifest: Manifest) -> list[Operation]:
    """Returns the operations that record an uploaded object and point its chunks at it.

    A chunk without a row gets the reference count 0.
    """
    return [
        put(manifest.key, manifest.table),
        merge(TOTALS + pack_u64(manifest.place), add(0, 1), add(8, manifest.size)),
        *(
            merge(CHUNK_PREFIX + digest, patch(LOCATION_AT, LOCATION.pack(*location)))
            for digest, location in manifest.locations().items()
        ),
    ]


def removal(manifest: Manifest) -> list[Operation]:
    """Returns the operations that delete the rows of an object at which no chunk points."""
    return [
        delete(manifest.key),
        delete(manifest.deferral_key),
        merge(TOTALS + pack_u64(manifest.place), add(0, -1), add(8, -manifest.size)),
    ]
