"""Where a chunk lies in an object store: the bytes that follow the count in its row `f/b`.

Count and location share a row, so one lookup reads both and one compare covers both. A chunk with a location
need not be on any disk. Not here: who writes and removes locations (`runtime/objects/`).
"""

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs.filesystem.layout import BLOB_PREFIX, named_digests
from aspenfs.filesystem.references import count_in
from aspenfs.kv.commands import Command
from aspenfs.kv.types import Record

LOCATION_AT: Final = 8
LOCATION: Final = struct.Struct("<16sQII")

GetRow = Callable[[bytes], Record | None]


class Location(NamedTuple):
    """`place` identifies the object store. `offset` is within the object; `length` is that of the chunk."""

    object: bytes
    place: int
    offset: int
    length: int


def location_in(row: Record | None) -> Location | None:
    if row is None or len(row.value) < LOCATION_AT + LOCATION.size:
        return None
    return Location._make(LOCATION.unpack_from(row.value, LOCATION_AT))


def needs_disks(row: Record | None) -> bool:
    """Whether every node must keep the chunk of this row: it is named, and in no object store."""
    return count_in(row) > 0 and location_in(row) is None


def has_chunks_of(is_on_disk: Callable[[bytes], bool], command: Command, get: GetRow) -> bool:
    """Whether each chunk that a logged transaction brings in is on this disk or in an object store.

    A chunk that was named before may be lost for good, and a write that splits its extent names it again.
    """
    absent = (digest for digest in named_digests(command) if not is_on_disk(digest))
    return all(
        count_in(get(BLOB_PREFIX + digest)) > 0 or location_in(get(BLOB_PREFIX + digest)) for digest in absent
    )
