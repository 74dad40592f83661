"""Cuts the rows into blocks, at places that depend only on the rows.

A change therefore alters its own block, and rarely a neighbour. All others keep their digests, on
every member. `KnownBlocks` remembers the last cut, so that a run reads only the blocks that have changed.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from blake3 import blake3
from crc32c import crc32c

from aspenfs.backup.format import DIGEST_BYTES
from aspenfs.backup.verification import is_carried
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.cluster.state import longkeys
from aspenfs.cluster.state.read_view import ReadView
from aspenfs.limits import KIB
from aspenfs.state_machine import rows
from aspenfs.state_machine.history import snapshots
from aspenfs.state_machine.types import prefix_end

NO_END: Final = b""  # the `end` of the last block
_BLOCK_BYTES_MEAN: Final = 64 * KIB  # a change uploads its whole block, and a restore pays for each request
# The rows of chunks and the kept rows come and go one at a time and all over their range, so each such change
# costs a block of its own.
_SCATTERED: Final = CHUNK_PREFIX, snapshots.KEYSPACE
_SCATTERED_BYTES_MEAN: Final = 16 * KIB
_MEANS_MAX: Final = 4  # the row with which a block reaches so many times the mean size ends it


class Block(NamedTuple):
    """Describes the rows with keys in [start, end), of which there may be none."""

    start: bytes
    end: bytes
    first_key: bytes
    digest: bytes
    row_count: int
    size: int
    chunks: bytes  # the joined digests of the chunks whose references these rows count

    @property
    def chunk_count(self) -> int:
        return len(self.chunks) // DIGEST_BYTES

    def chunk_digests(self) -> Iterator[bytes]:
        return (self.chunks[at : at + DIGEST_BYTES] for at in range(0, len(self.chunks), DIGEST_BYTES))


def read_block(view: ReadView, start: bytes) -> tuple[bytes, bytes]:
    """Returns the packed rows of the block that begins at the key `start`, and the start of the next block.

    The result depends only on the rows between these two keys. It runs in any thread.
    """
    packed_rows: list[bytes] = []
    size = 0
    end = NO_END
    for key, record in longkeys.forward(view.txn, view.databases, start, None):
        if not packed_rows:
            # No block spans two keyspaces, or a counter that changes all day would drag files along.
            end = prefix_end(key[:1])
        elif end != NO_END and key >= end:
            break
        row = rows.pack(key, record)
        packed_rows.append(row)
        size += len(row)
        mean_bytes = _SCATTERED_BYTES_MEAN if key.startswith(_SCATTERED) else _BLOCK_BYTES_MEAN
        # A row ends its block with a chance in proportion to its size, which gives blocks the mean size.
        is_boundary = crc32c(key) % mean_bytes < len(row)
        if is_boundary or size >= _MEANS_MAX * mean_bytes:
            end = key + b"\0"  # the first possible key after this one
            break
    return b"".join(packed_rows), end


def describe(start: bytes, end: bytes, content: bytes) -> Block:
    """Describes a block that `read_block` has returned. Raises Corrupt if a row does not decode."""
    first_key = b""
    row_count = 0
    chunks = []
    for key, record in rows.unpack(content):
        first_key = first_key or key
        row_count += 1
        if key.startswith(CHUNK_PREFIX) and is_carried(record, is_thin=False):
            chunks.append(key.removeprefix(CHUNK_PREFIX))
    return Block(start, end, first_key, blake3(content).digest(), row_count, len(content), b"".join(chunks))


class KnownBlocks:
    """The blocks whose rows are unchanged since they were read."""

    def __init__(self) -> None:
        # By their start. A block comes when it is read, and goes when a key in it is written, or when a cut
        # has passed it by.
        self._blocks: dict[bytes, Block] = {}

    def get(self, start: bytes) -> Block | None:
        return self._blocks.get(start)

    def add(self, block: Block) -> None:
        self._blocks[block.start] = block

    def keep_only(self, blocks: Iterable[Block]) -> None:
        self._blocks = {block.start: block for block in blocks}

    def forget(self, written_keys: Iterable[bytes]) -> None:
        """Forgets each block in whose range a key was written or deleted."""
        keys = sorted(written_keys)
        for block in list(self._blocks.values()):
            position = bisect_left(keys, block.start)
            if position < len(keys) and (block.end == NO_END or keys[position] < block.end):
                del self._blocks[block.start]
