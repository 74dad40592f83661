"""A chunk's location in an object store, which is stored after the reference count in its row `f/b`.

Count and location share a row, so one lookup reads both and one compare covers both. A chunk with a location
need not be on any disk. `chunks/objects/` writes and removes locations.
"""

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX, named_digests
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.types import Record

LOCATION_AT: Final = 8  # the offset in the row, after the count
LOCATION: Final = struct.Struct("<16sQII")  # the fields of `Location`

GetRow = Callable[[bytes], Record | None]


class Location(NamedTuple):
    """Where a chunk lies in an object store. `place` identifies the store, `offset` is within the object, and
    `length` is the chunk's.
    """

    object: bytes
    place: int
    offset: int
    length: int


def location_in(row: Record | None) -> Location | None:
    if row is None or len(row.value) < LOCATION_AT + LOCATION.size:
        return None
    return Location._make(LOCATION.unpack_from(row.value, LOCATION_AT))


def needs_disks(row: Record | None) -> bool:
    """Whether every node must keep this row's chunk on disk: it is referenced, and in no object store."""
    return count_in(row) > 0 and location_in(row) is None


def has_chunks_of(is_on_disk: Callable[[bytes], bool], command: Command, get: GetRow) -> bool:
    """Whether each chunk that a logged transaction newly references is on this disk or in an object store.

    Chunks that are already referenced are exempt: one may be lost for good, and a write that splits its
    extent references it again.
    """
    absent = (digest for digest in named_digests(command) if not is_on_disk(digest))
    return all(
        count_in(get(CHUNK_PREFIX + digest)) > 0 or location_in(get(CHUNK_PREFIX + digest))
        for digest in absent
    )
