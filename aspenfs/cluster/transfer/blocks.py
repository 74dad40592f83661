"""Cuts a read view of the state into blocks of rows, and computes the digest of a whole state.

Each block is a short piece of work for a thread. Also here: finishing a state that was loaded from blocks.
Not here: the users of blocks (`server.py`, backups), the format of rows (`state_machine/rows.py`).
"""

from collections.abc import Callable
from typing import NamedTuple

from blake3 import blake3

from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.read_view import CONFIGURATION, TERM, ReadView
from aspenfs.errors import Corrupt
from aspenfs.limits import KIB, TRANSFER_BLOCK_BYTES
from aspenfs.state_machine import rows

_HASHED_BYTES = 64 * KIB  # that `digest_of` hashes between two pauses: some 0.2 ms


class RowBlock(NamedTuple):
    """Consecutive packed rows, possibly none. `last` is the key of the last one; `end` means that none
    follow.
    """

    rows: bytes
    row_count: int
    last: bytes
    end: bool


def next_block(read_view: ReadView, after: bytes, bytes_max: int = TRANSFER_BLOCK_BYTES) -> RowBlock:
    """Returns the rows above the key `after`: at most `bytes_max` bytes, or a single row that is larger."""
    parts: list[bytes] = []
    size = 0
    last = after
    for key, record in read_view.rows(after):
        size += len(key) + len(record) + rows.FRAMING_BYTES
        if size > bytes_max and parts:
            return RowBlock(b"".join(parts), len(parts), last, end=False)
        parts.append(rows.pack(key, record))
        last = key
    return RowBlock(b"".join(parts), len(parts), last, end=True)


class StateDigest(NamedTuple):
    """The digest (`kv.apply.state_hash`) and row count of the state after entry `index`."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    digest: bytes
    rows: int


def digest_of(read_view: ReadView, pause: Callable[[], object] | None = None) -> StateDigest:
    """Hashes all rows of a read view, in any thread. Calls `pause` every few hundred µs."""
    hasher = blake3()
    after = b""
    count = 0
    end = False
    while not end:
        block = next_block(read_view, after, _HASHED_BYTES)
        hasher.update(block.rows)
        after = block.last
        count = count + block.row_count
        end = block.end
        if pause is not None:
            pause()
    return StateDigest(read_view.applied_index, hasher.digest(), count)


def finish_load(state: StateDb, index: int, term: int, configuration: bytes | None, digest: bytes) -> None:
    """Stamps a loaded state with its index, term and configuration, verifies it, and makes it durable.

    Raises Corrupt if its rows do not read back with `digest`.
    """
    meta = {TERM: term.to_bytes(8, "big")}
    if configuration is not None:
        meta[CONFIGURATION] = configuration
    state.apply([], index, meta)
    with state.read_view() as read_view:
        read_back = digest_of(read_view)
    if read_back.digest != digest:
        raise Corrupt(
            "the newly created state",
            0,
            "digest mismatch after reading the state back",
            "check the disk and try again",
        )
    state.sync()
