"""What a store must know about the rows of its users. To the store, a row is otherwise only bytes.

The daemon passes in the schema of files/ and chunks (`features/files/core/schema.py`).
"""

from collections.abc import Callable, Iterable, Sequence, Set
from dataclasses import dataclass
from typing import Final

from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.types import Operation


@dataclass(frozen=True, slots=True)
class RowSchema:
    """Describes the rows that name chunks, the rows that are counters, and which reads a command affects."""

    # The key of a chunk's reference count is this prefix and its digest.
    reference_prefix: bytes
    # The prefixes of the keys that all nodes add to, `reference_prefix` among them.
    counter_prefixes: tuple[bytes, ...]
    # Yields the digests of the chunks that operations reference.
    named_chunks: Callable[[Sequence[Operation]], Iterable[bytes]]
    # Returns the number of bytes that operations reference in chunks.
    chunk_bytes: Callable[[Sequence[Operation]], int]
    # Returns the digests of the chunks that a majority must store before a command is proposed.
    unguarded_chunks: Callable[[Command], Sequence[bytes]]
    # Returns the scope of a command: a `Store.barrier` waits for it if their scopes meet. None meets all.
    scope_of: Callable[[Command], Set[int] | None]


# For a store whose rows name no chunks. Each of its barriers waits for every command.
PLAIN_ROWS: Final = RowSchema(b"", (), lambda _: (), lambda _: 0, lambda _: (), lambda _: None)
