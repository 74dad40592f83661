"""Adds up the space of all repositories, for the status of a disk that is running out of it."""

from typing import Final

from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.lfs.objects import read_object
from aspenfs.state_machine.types import prefix_end

_PAGE_ROWS: Final = 500


async def stored_bytes(chunks: RefcountedChunks) -> int:
    """Returns the size of all packs, loose objects and LFS objects. Copies count in full."""
    total_bytes = 0
    for kind in (rows.PACK, rows.LOOSE, rows.LFS_OBJECT):
        start = kind
        while page := chunks.store.range(start, prefix_end(kind), limit=_PAGE_ROWS):
            total_bytes += sum(_size_of(kind, record.value) for _, record in page)
            start = page[-1][0] + b"\0"
            await chunks.yield_to_loop()
    return total_bytes


def _size_of(kind: bytes, value: bytes) -> int:
    if kind == rows.LFS_OBJECT:
        return read_object(value).size
    stored = rows.read_storage_record(value)
    return stored.size + stored.index_size
