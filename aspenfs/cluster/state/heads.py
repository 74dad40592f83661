"""Lists the rows of the state database without copying their large values out of LMDB's map.

A row has one checksum, which covers its value. So only the key of a large row is verified here; other damage
is found when the row is read, or by the scrubber. Rows with long keys (`longkeys.py`) are read whole.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from crc32c import crc32c

from aspenfs.cluster.state.checksums import HEAD, RESIDUE, TAIL, has_its_key, is_sealed
from aspenfs.cluster.state.longkeys import KEY_PART_BYTES, seek_before
from aspenfs.errors import Corrupt
from aspenfs.limits import KIB
from aspenfs.state_machine import records
from aspenfs.state_machine.types import Record, prefix_end

_LOADED_BYTES_MAX: Final = 8 * KIB  # copying and verifying so much costs less than decoding a record

Items = Iterator[tuple[bytes, Record]]


def walk(cursor: Any, items: Callable[..., Items], start: bytes, end: bytes, *, reverse: bool) -> Items:
    """Iterates like `Listable.heads`, by a `cursor` of the root database that returns buffers.

    `items` is `StateDb.items`. It reads the rows that have a long key, no checksums, or damage.
    """
    low = start[:KEY_PART_BYTES]
    if not (seek_before(cursor, b"", end or None) if reverse else cursor.set_range(low)):
        return
    for view, stored in cursor.iterprev() if reverse else cursor.iternext():
        key = bytes(view)
        if key < low or (end and key >= end):
            return
        if len(key) == KEY_PART_BYTES:
            # A link to long keys: read all keys that begin with it, within the range.
            stop = min(filter(None, (end, prefix_end(key))), default=b"")
            yield from items(max(start, key), stop, reverse=reverse)
        elif record := _head(key, stored):
            yield key, record
        else:
            yield from items(key, key + b"\0")


def _head(key: bytes, stored: memoryview) -> Record | None:
    """Decodes a row, a large one without its value. Returns None if it is damaged or lacks checksums."""
    if len(stored) <= _LOADED_BYTES_MAX:
        whole = key + stored
        return records.unpack(whole, len(key) + HEAD, TAIL) if crc32c(whole) == RESIDUE else None
    with suppress(Corrupt):
        if is_sealed(mark := bytes(stored[:HEAD])) and has_its_key(key, mark):
            return records.unpack_head(stored[HEAD:TAIL])
    return None
