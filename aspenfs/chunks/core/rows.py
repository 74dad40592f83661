"""The rows of the store that name chunks, byte by byte.

    f/b digest          a chunk's reference count, i64; then its location, if it has one (`locations.py`)
    f/e <id> <offset>   an extent; of kind 1: kind u8, length u32, offset in the chunk u32, digest

Every feature counts its references in `f/b`. Extents belong to files/, but are read here too: cutting an
extent names its chunk again without changing the count.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final

from aspenfs.state_machine.commands import Command, operations_of
from aspenfs.state_machine.types import ADD, MERGE, PUT, Edit, Operation

CHUNK_PREFIX: Final = b"f/b"
EXTENT_PREFIX: Final = b"f/e"

CHUNK_EXTENT: Final = struct.Struct("<BII32s")  # kind, length, offset in the chunk, digest
EXTENT_CHUNK: Final = 1  # the kind of such an extent, in its first byte
I64: Final = struct.Struct("<q").pack


def named_digests(command: Command) -> Iterator[bytes]:
    """Yields the digests of the chunks that a logged transaction references. Its replay needs these
    chunks.
    """
    return named_by(operations_of(command))


def named_by(operations: Sequence[Operation]) -> Iterator[bytes]:
    """Yields the digests of the chunks that these operations reference, possibly repeated: those in extents
    that they put, and, for any tree, those whose reference count they increase.
    """
    for operation in operations:
        code, key = operation[:2]
        if code == PUT and key.startswith(EXTENT_PREFIX):
            value = operation[2]
            if value[0] == EXTENT_CHUNK:
                _, _, _, digest = CHUNK_EXTENT.unpack(value)
                yield digest
        elif code == MERGE and key.startswith(CHUNK_PREFIX) and _increments(operation[2]):
            yield key[len(CHUNK_PREFIX) :]


def _increments(edits: Sequence[Edit]) -> bool:
    """Whether a merge raises a count. An edit that adds is (ADD, offset, amount)."""
    return any(edit[0] == ADD and edit[2] > 0 for edit in edits)


def extent_bytes(operations: Sequence[Operation]) -> int:
    """Returns how many bytes of chunks lie in the extents that these operations put."""
    # A put begins with (PUT, key, value), and an extent's second field is its length.
    extents = (
        operation[2]
        for operation in operations
        if operation[0] == PUT and operation[1].startswith(EXTENT_PREFIX)
    )
    return sum(CHUNK_EXTENT.unpack(extent)[1] for extent in extents if extent[0] == EXTENT_CHUNK)
